//! `einmal collect rabbitmq`: moves dead letters from a queue into the store. This can't be undone, so the command
//! refuses queues that may hold live messages, and asks for confirmation.

use std::sync::{Mutex, PoisonError};

use anyhow::{Result, bail};
use einmal::operator::OperatorError;
use einmal_amqp::{AmqpCollector, AmqpConfig, AmqpConfigBuilder as Builder, CollectError, Moved, OrderKey};
use serde_json::json;

use super::{RabbitmqArgs, check_name, remove_copies, scope};
use crate::args::GlobalArgs;
use crate::credentials::from_environment;
use crate::exit::Exit;
use crate::output::{self, errln, outln};
use crate::rabbitmq::VARIABLES;
use crate::store;
use crate::text::{count_dead_letters, sanitize};

pub(super) async fn run(global: &GlobalArgs, args: &RabbitmqArgs) -> Result<Exit> {
    let RabbitmqArgs { queue, any_queue, confirmation, .. } = args;
    check_name(queue, "queue")?;
    let (config, scope) = (config(args)?, scope(args.scope.as_deref())?);
    store::with_store(global, async |store| {
        store.require_write("this command")?;
        let collector = AmqpCollector::open(config).await.map_err(|error| broker_error(args, error))?;
        if collector.count() == 0 {
            return print_result(global, Moved::default());
        }
        if !any_queue && (collector.consumers() > 0 || !looks_like_dead_letter_queue(queue)) {
            let reason = if collector.consumers() > 0 {
                "has consumers"
            } else {
                "is not named like a dead-letter queue"
            };
            bail!(
                "the queue {queue} {reason}, and may hold live messages: name the dead-letter queue instead, \
                or pass --any-queue"
            );
        }
        let has_worker = !store.holds_files()
            && store.operator.workers().await?.iter().any(|worker| {
                scope
                    .as_ref()
                    .map_or_else(|| queue.starts_with(worker.scope.as_str()), |scope| *scope == worker.scope)
            });
        if !has_worker {
            errln!(
                "No worker for this queue is using this store. Check that it is the right store, because \
                dead letters can't be moved back."
            );
        }
        let description = format!(
            "{} from the queue {queue} at {}",
            count_dead_letters(collector.count()),
            collector.broker()
        );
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
        match collector
            .collect(&store.operator, scope.as_ref(), |error| report_if_changed(&last_message, error))
            .await
        {
            // Unwrap the store's error, because its type determines the exit code.
            Err(CollectError::Store(error)) => Err(error.into()),
            Err(error) => Err(broker_error(args, error)),
            Ok(moved) => {
                remove_copies(store).await?;
                print_result(global, moved)
            }
        }
    })
    .await
}

fn config(args: &RabbitmqArgs) -> Result<AmqpConfig> {
    let url = args.url.clone().or(from_environment("EINMAL_AMQP_URL")?);
    let order_key = args.order_header.clone().map(OrderKey::Header).unwrap_or_default();
    let config = crate::rabbitmq::config(url, &args.queue, &args.login)?.order_key(order_key);
    let config = args.vhost.iter().fold(config, Builder::vhost);
    let config = args.connect_timeout.into_iter().fold(config, Builder::connect_timeout);
    let config = args.connection_name.iter().fold(config, Builder::connection_name);
    config.build().map_err(|error| broker_error(args, error))
}

fn broker_error(args: &RabbitmqArgs, error: impl Into<anyhow::Error>) -> anyhow::Error {
    let remedies =
        [("vhost", "--vhost"), ("connect_timeout", "--connect-timeout"), (" within ", "--connect-timeout")];
    args.login.credentials(VARIABLES).explain(error, "failed to read from RabbitMQ", &remedies)
}

fn looks_like_dead_letter_queue(queue: &str) -> bool {
    ["dead", "dlq", "dlx", "error", "fail", "park"].iter().any(|word| queue.to_lowercase().contains(word))
}

/// Prints `error` unless it is the same as the previous error, so that retries don't flood the terminal.
fn report_if_changed(last_message: &Mutex<String>, error: &OperatorError) {
    let (mut last_message, message) =
        (last_message.lock().unwrap_or_else(PoisonError::into_inner), sanitize(error.to_string()));
    if *last_message != message {
        errln!("Retrying after a store error; the dead letters stay unacknowledged: {message}");
        *last_message = message;
    }
}

fn print_result(global: &GlobalArgs, Moved { stored, missed, .. }: Moved) -> Result<Exit> {
    if global.json {
        output::json(&json!({ "stored": stored, "missed": missed }))?;
    } else {
        outln!("Stored {}.", count_dead_letters(stored));
    }
    if missed == 0 {
        return Ok(Exit::Success);
    }
    errln!("Did not receive {}: expired, or taken by another consumer.", count_dead_letters(missed));
    Ok(Exit::Partial)
}
