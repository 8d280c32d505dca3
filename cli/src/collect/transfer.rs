//! The steps of moving dead letters from RabbitMQ, NATS or SQS into the store. A move can't be undone, so the command
//! refuses a source that may hold live messages, and asks for confirmation.

use std::sync::{Mutex, PoisonError};

use anyhow::{Result, bail};
use einmal::Scope;
use einmal::operator::{Operator, OperatorError};
use einmal::worker::pull::{CollectError, PullCollector, PullError};
use serde_json::json;

use super::{describe_result, remove_copies};
use crate::args::GlobalArgs;
use crate::confirm::ConfirmArgs;
use crate::exit::Exit;
use crate::output::{self, errln, outln};
use crate::store::{self, Store};
use crate::text::{count_dead_letters, sanitize};

type OnError<'a> = &'a (dyn Fn(&OperatorError) + Sync);

pub(super) struct Transfer<'a> {
    pub(super) global: &'a GlobalArgs,
    pub(super) confirmation: &'a ConfirmArgs,
    /// `queue` or `subject`.
    pub(super) kind: &'static str,
    pub(super) name: &'a str,
    /// The broker's address or region, without secrets.
    pub(super) broker: String,
    pub(super) scope: Option<Scope>,
    /// Whether `--any-queue` or `--any-subject` was given.
    pub(super) is_forced: bool,
}

impl Transfer<'_> {
    pub(super) fn refuse_live_messages(&self, has_consumers: bool) -> Result<()> {
        let Self { kind, name, .. } = self;
        let words = ["dead", "dlq", "dlx", "error", "fail", "park"];
        if self.is_forced || !has_consumers && words.iter().any(|word| name.to_lowercase().contains(word)) {
            return Ok(());
        }
        let reason =
            if has_consumers { "has consumers" } else { &format!("is not named like a dead-letter {kind}") };
        bail!(
            "the {kind} {name} {reason}, and may hold live messages: name the dead-letter {kind} instead, \
            or pass --any-{kind}"
        )
    }

    /// Moves the dead letters of NATS or SQS.
    pub(super) async fn pull(
        &self,
        open: impl AsyncFnOnce() -> Result<PullCollector, PullError>,
    ) -> Result<Exit> {
        self.refuse_live_messages(false)?;
        store::with_store(self.global, async |store| {
            store.require_write("this command")?;
            let collector = Box::pin(open()).await?;
            self.run(store, collector.count(), async |operator, on_error| {
                match collector.collect(operator, self.scope.as_ref(), on_error).await {
                    Ok(moved) => Ok((moved.stored, moved.known, moved.missed)),
                    // Unwrap the store's error, because its type determines the exit code.
                    Err(CollectError::Store(error)) => Err(error.into()),
                    Err(CollectError::NoScope) => {
                        bail!("a dead letter names no scope, and stays at the broker: pass the worker's with --scope. \
                            If it calls `subscribe`, that is its group")
                    }
                    Err(error) => Err(error.into()),
                }
            })
            .await
        })
        .await
    }

    /// Asks whether to move `count` dead letters. `collect` moves them, and returns how many it stored, skipped and missed.
    pub(super) async fn run(
        &self,
        store: &mut Store,
        count: u64,
        collect: impl AsyncFnOnce(&Operator, OnError<'_>) -> Result<(u64, u64, u64)>,
    ) -> Result<Exit> {
        let Self { global, confirmation, kind, name, broker, .. } = self;
        if count == 0 {
            return print_result(global, 0, 0, 0);
        }
        if !self.has_worker(store).await? {
            errln!(
                "No worker for this {kind} is using this store. Check that it is the right store, because \
                dead letters can't be moved back. If the worker sets its own scope, pass --scope."
            );
        }
        let description = format!("{} from the {kind} {name} at {broker}", count_dead_letters(count));
        errln!("This moves {} into {}.", sanitize(&description), store.name);
        if !store.confirm(global, confirmation, "Move them?").await? {
            return Ok(Exit::NotDone);
        }
        // Writing the audit entry also proves that the store is writable before any dead letter is consumed.
        store
            .operator
            .record(&confirmation.audit.actor(), "collect", format!("move {description}"), None)
            .await?;
        let last_message = Mutex::default();
        let (stored, known, missed) =
            Box::pin(collect(&store.operator, &|error| report_if_changed(&last_message, error))).await?;
        let (stored, known) = remove_copies(store, stored, known).await?;
        print_result(global, stored, known, missed)
    }

    async fn has_worker(&self, store: &Store) -> Result<bool> {
        let matches = |scope: &Scope| match &self.scope {
            Some(given) => given == scope,
            // The default names are `orders.dead-letter`, `orders-dead-letter.fifo` and `dead-letter.orders.billing`.
            None => {
                self.name.starts_with(scope.as_str().trim_end_matches(".fifo"))
                    || self.name.ends_with(scope.as_str())
            }
        };
        Ok(!store.holds_files()
            && store.operator.workers().await?.iter().any(|worker| matches(&worker.scope)))
    }
}

/// Prints `error` unless it is the same as the previous error, so that retries don't flood the terminal.
fn report_if_changed(last_message: &Mutex<String>, error: &OperatorError) {
    let mut last_message = last_message.lock().unwrap_or_else(PoisonError::into_inner);
    let message = sanitize(error.to_string());
    if *last_message != message {
        errln!("Retrying after a store error; the dead letters stay unacknowledged: {message}");
        *last_message = message;
    }
}

fn print_result(global: &GlobalArgs, stored: u64, known: u64, missed: u64) -> Result<Exit> {
    if global.json {
        output::json(&json!({ "stored": stored, "known": known, "missed": missed }))?;
    } else {
        outln!("{}", describe_result(stored, known));
    }
    if missed == 0 {
        return Ok(Exit::Success);
    }
    errln!(
        "Did not receive {}: expired, taken by another consumer, counted approximately, or still hidden after an \
        interrupted collect. Run this command again later, after any visibility timeout or AckWait has passed.",
        count_dead_letters(missed)
    );
    Ok(Exit::Partial)
}
