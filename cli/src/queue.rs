//! `einmal queue`: lists the entries of the store's queues, and cancels, dead-letters or runs them early.

mod release;
mod retries;

use std::num::NonZeroUsize;

use anyhow::Result;
use einmal::__private::{
    ONLY_COPY_WARNING, describe_held_jobs, describe_release_by_entry, is_destination, is_only_copy,
    warning_to_run_now,
};
use einmal::operator::{ContentFilter, EntryChange, EntryState, QueueEntry, RetryAction, error_heading};
use serde_json::json;

use crate::args::GlobalArgs;
use crate::confirm::ConfirmArgs;
use crate::exit::Exit;
use crate::output::{errln, json, outln};
use crate::store::{self, Store};
use crate::table::Table;
use crate::text::{self, local_time, sanitize};
use crate::{dead_letters, pause, progress, stats};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// List the queues, or the entries of one queue.
    List(ListArgs),
    /// Group the messages and jobs that wait for a retry by error.
    #[command(alias = "retrying")]
    Retries {
        /// A consumer's scope, jobs:NAME, or an outbox destination. The default is all queues.
        queue: Option<String>,
    },
    /// Cancel a job or an outbox message. This destroys an accepted webhook or an MQTT message.
    Cancel(EntryArgs),
    /// Make scheduled or retrying messages and jobs due now.
    #[command(visible_alias = "retry-now", alias = "retry")]
    RunNow(RetryArgs),
    /// Stop retrying messages or jobs, and turn them into dead letters.
    #[command(alias = "dead-letter-now")]
    DeadLetter(DeadLetterArgs),
    /// Let held messages overtake the retrying messages of their keys.
    Release(release::ReleaseArgs),
}

#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    /// A consumer's scope, jobs:NAME, or an outbox destination.
    queue: Option<String>,
    /// List only this group, as shown by queue retries.
    #[arg(long, requires = "queue", conflicts_with = "state")]
    group: Option<String>,
    /// List only the entries in this state.
    #[arg(long, value_enum, requires = "queue")]
    state: Option<StateArg>,
    /// List only the entries with this ordering key or record key, with its case.
    #[arg(long, aliases = ["key", "record-key"], value_name = "KEY", requires = "queue")]
    #[arg(allow_hyphen_values = true, value_parser = crate::filter::not_blank)]
    ordering_key: Option<String>,
    /// The maximum number of entries to list.
    #[arg(long, value_name = "N", default_value = "100")]
    limit: NonZeroUsize,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum StateArg {
    /// The entry is due, or held behind an earlier message of its key.
    Waiting,
    /// The entry is delayed, or waits for its next attempt.
    Scheduled,
    /// The job's handler is running, or the message is being delivered.
    Running,
    /// The entry stands for a dead letter that holds its key.
    Holding,
}

#[derive(Debug, clap::Args)]
pub(crate) struct EntryArgs {
    /// jobs:NAME, or an outbox destination.
    queue: String,
    /// The ID of the job or message, as shown by queue list.
    #[arg(allow_hyphen_values = true)]
    id: String,
    #[command(flatten)]
    confirmation: ConfirmArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct RetryArgs {
    /// A consumer's scope, jobs:NAME, or an outbox destination.
    queue: String,
    /// The ID of the job or message, as shown by queue list.
    #[arg(allow_hyphen_values = true, required_unless_present_any = ["group", "all"])]
    id: Option<String>,
    /// Select this group instead, as shown by queue retries.
    #[arg(long, conflicts_with = "id")]
    group: Option<String>,
    /// Select all retrying messages of the queue instead.
    #[arg(long, conflicts_with_all = ["id", "group"])]
    all: bool,
    #[command(flatten)]
    confirmation: ConfirmArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct DeadLetterArgs {
    #[command(flatten)]
    selection: RetryArgs,
    /// With --all, for a consumer that is gone: dead-letter all of its messages now, even those that have not failed.
    #[arg(long, requires = "all", conflicts_with_all = ["id", "group"])]
    without_worker: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Action {
    Cancel,
    RunNow,
    DeadLetter,
}

pub(crate) async fn run(global: &GlobalArgs, command: Option<&Command>) -> Result<Exit> {
    let work = async |store: &mut Store| {
        dead_letters::check_queue(store)?;
        match command {
            Some(Command::List(args @ ListArgs { queue: Some(queue), .. })) => {
                list_entries(global, store, &resolve_for_listing(store, queue).await?, args).await
            }
            Some(Command::List(_)) | None => list_queues(global, store).await,
            Some(Command::Retries { queue }) => retries::list(global, store, queue.as_deref()).await,
            Some(Command::Cancel(EntryArgs { queue, id, confirmation })) => {
                change(global, store, queue, id, confirmation, Action::Cancel).await
            }
            Some(Command::RunNow(RetryArgs { queue, id: Some(id), confirmation, .. })) => {
                change(global, store, queue, id, confirmation, Action::RunNow).await
            }
            Some(Command::DeadLetter(DeadLetterArgs {
                selection: RetryArgs { queue, id: Some(id), confirmation, .. },
                ..
            })) => change(global, store, queue, id, confirmation, Action::DeadLetter).await,
            Some(Command::Release(args)) => release::run(global, store, args).await,
            Some(Command::RunNow(args)) => retries::change(global, store, args, RetryAction::RetryNow).await,
            Some(Command::DeadLetter(args)) if args.without_worker => {
                retries::dead_letter_without_worker(global, store, &args.selection).await
            }
            Some(Command::DeadLetter(args)) => {
                retries::change(global, store, &args.selection, RetryAction::DeadLetter).await
            }
        }
    };
    store::with_store(global, work).await
}

/// Returns the queue of the scope `name`, unless a queue has that name itself.
async fn resolve(store: &Store, name: &str) -> Result<String> {
    let Ok(scope) = einmal::Scope::new(name) else { return Ok(name.to_owned()) };
    let queues = store.operator.overview().await?.queues.into_iter().filter(|queue| queue.belongs_to(&scope));
    Ok(queues.min_by_key(|queue| queue.name != name).map_or_else(|| name.to_owned(), |queue| queue.name))
}

/// Works like [`resolve`], and also trims the name and finds a job queue without its prefix.
async fn resolve_for_listing(store: &Store, name: &str) -> Result<String> {
    let queue = resolve(store, name).await?;
    if store.operator.overview().await?.queues.iter().any(|known| known.name == queue) {
        return Ok(queue);
    }
    resolve(store, &einmal::__private::find_scope(&store.operator, name).await?).await
}

/// Says why no worker acts on an entry that was made due.
async fn explain_wait(store: &Store, queue: &str) -> Result<()> {
    let pause = store.operator.pauses().await?.into_iter().find(|pause| pause.holds_queue(queue));
    if let Some(pause) = pause
        && !is_destination(&store.operator, queue).await?
    {
        errln!("Its workers are paused, so it waits for `{}`.", pause::resume_command(&pause.scope));
    } else if store
        .operator
        .overview()
        .await?
        .queues
        .iter()
        .any(|one| one.name == queue && one.waiting > 0 && !one.is_held)
    {
        errln!("No worker or relay reads this queue, so this takes effect when one starts.");
    }
    Ok(())
}

async fn explain_held_jobs(store: &Store, queue: Option<&str>) -> Result<()> {
    let lines = describe_held_jobs(&store.operator, queue).await?;
    for line in &lines {
        errln!("The {}.", text::sanitize_with_limit(line.as_bytes(), usize::MAX));
    }
    if !lines.is_empty() {
        errln!("Run one without waiting: einmal queue run-now QUEUE ID");
    }
    Ok(())
}

/// Says what `run-now` can't end, because a relay has it only in its own memory.
fn explain_relay_pause() {
    errln!(
        "If the receiver has responded with Retry-After or 410, the relay's pause continues until the time that its \
         health issue or its log names, or until it restarts."
    );
}

async fn list_queues(global: &GlobalArgs, store: &Store) -> Result<Exit> {
    let queues = store.operator.overview().await?.queues;
    if global.json {
        json(&queues)?;
    } else if queues.is_empty() {
        errln!("All queues of {} are empty.", store.name);
    } else {
        stats::queue_table(&queues).print()?;
        for queue in queues.iter().filter(|queue| queue.is_held && queue.waiting > 0) {
            store.operator.watch_deliveries(&queue.name).await?;
        }
        for (name, error) in store.operator.destination_outages().await? {
            errln!("{}", stats::describe_outage(&name, &error));
        }
        explain_held_jobs(store, None).await?;
        errln!("\nList a queue's entries:  einmal queue list QUEUE");
        errln!("Group retries by error:  einmal queue retries");
    }
    Ok(Exit::Success)
}

async fn list_entries(global: &GlobalArgs, store: &Store, queue: &str, args: &ListArgs) -> Result<Exit> {
    let state = args.state.map(|state| match state {
        StateArg::Waiting => EntryState::Waiting,
        StateArg::Scheduled => EntryState::Scheduled,
        StateArg::Running => EntryState::Running,
        StateArg::Holding => EntryState::Holding,
    });
    store.operator.watch_deliveries(queue).await?;
    let content = args.ordering_key.as_deref().map(|key| ContentFilter::default().record_key(key));
    let operator = store.operator.matching(content.unwrap_or_default());
    let limit = args.limit.get();
    let mut entries = Vec::new();
    let mut after = None::<String>;
    loop {
        let page_size = (limit - entries.len()).min(500);
        let page = match &args.group {
            Some(group) => operator.group_entries(queue, group, after.as_deref(), page_size).await?,
            None => operator.entries(queue, state, after.as_deref(), page_size).await?,
        };
        entries.extend(page.entries);
        after = page.next;
        if after.is_none() || entries.len() >= limit {
            break;
        }
        progress::update(format!("Reading the queue: {} found", entries.len()));
    }
    if global.json { json(&entries) } else { table(&entries).print() }?;
    if let Some(error) = store.operator.destination_outages().await?.get(queue) {
        errln!("{}", stats::describe_outage(queue, error));
    }
    explain_held_jobs(store, Some(queue)).await?;
    if after.is_some() {
        errln!("Showing the first {limit}. Raise --limit to see more.");
    } else if entries.is_empty() {
        explain_no_match(store, queue).await?;
    }
    Ok(Exit::Success)
}

pub(crate) fn state_label(entry: &QueueEntry) -> String {
    match &entry.held_by {
        _ if entry.state == EntryState::Holding => "holding dead letter".to_owned(),
        _ if entry.cancel_requested => "cancelling".to_owned(),
        _ if entry.dead_letter_pending => "dead letter pending".to_owned(),
        Some(first) if entry.state == EntryState::Waiting => format!("held by {first}"),
        _ => entry.state.as_str().to_owned(),
    }
}

fn table(entries: &[QueueEntry]) -> Table<6> {
    let cells = |entry: &QueueEntry| {
        [
            entry.id.clone(),
            state_label(entry),
            entry
                .due_at
                .or(entry.since)
                .filter(|_| entry.state != EntryState::Holding)
                .map(local_time)
                .unwrap_or_default(),
            entry.bytes.to_string(),
            text::blank_if_zero(entry.failed_attempts),
            error_heading(entry.last_error.as_deref().unwrap_or_default()).into_owned(),
        ]
    };
    Table::new(["ID", "STATE", "DUE", "BYTES", "FAILED ATTEMPTS", "LAST ERROR"], entries.iter().map(cells))
}

async fn explain_no_match(store: &Store, queue: &str) -> Result<()> {
    errln!("The queue \"{}\" in {} has no matching entry.", sanitize(queue), store.name);
    let queues = store.operator.overview().await?.queues;
    let names: Vec<_> = queues.iter().filter(|queue| queue.waiting > 0).map(|queue| &*queue.name).collect();
    if !names.is_empty() && !names.contains(&queue) {
        errln!("These queues have entries: {}.", sanitize(names.join(", ")));
    }
    Ok(())
}

async fn change(
    global: &GlobalArgs,
    store: &mut Store,
    queue: &str,
    id: &str,
    confirmation: &ConfirmArgs,
    action: Action,
) -> Result<Exit> {
    let queue = &resolve(store, queue).await?;
    let (verb, action_name) = match action {
        Action::Cancel => ("cancel", "cancel"),
        Action::RunNow => ("run", "run-now"),
        Action::DeadLetter => ("dead-letter", "dead-letter"),
    };
    let name = format!("\"{}\" in the queue \"{}\"", sanitize(id), sanitize(queue));
    let mut change = EntryChange::NotFound;
    let entry = store.operator.entry(queue, id).await?;
    let is_for_destination =
        entry.as_ref().is_some_and(|entry| entry.key.is_none()) && !queue.starts_with("jobs:");
    if let Some(entry) = &entry {
        errln!("Store: {}\nAbout to {verb} {name} (state: {}).", store.name, sanitize(state_label(entry)));
        if let Some(error) = &entry.last_error {
            errln!("Its last error: {}", sanitize(&*error_heading(error)));
        }
        if entry.state != EntryState::Holding && (action != Action::Cancel || entry.can_cancel) {
            if action == Action::Cancel && is_only_copy(queue, entry) {
                let [queue, id] = [queue.as_str(), id].map(text::shell_word);
                errln!(
                    "{ONLY_COPY_WARNING} To keep it, dead-letter it instead:\n  einmal queue dead-letter {queue} {id}"
                );
            } else {
                errln!("{}", effect(entry, action, is_for_destination));
            }
            if action != Action::RunNow {
                let release = describe_release_by_entry(&store.operator, queue, &entry.handle).await?;
                errln!("{release}");
            }
            if action == Action::Cancel
                && let Some(steps) = store.operator.steps_before_cancel(entry.key.as_ref()).await?
            {
                errln!("{}", sanitize(steps));
            }
        }
        if !store.confirm(global, confirmation, "Continue?").await? {
            return Ok(Exit::NotDone);
        }
        let actor = confirmation.audit.actor();
        change = match action {
            Action::Cancel => store.operator.cancel_entry(queue, &entry.handle, &actor).await?,
            Action::DeadLetter => store.operator.dead_letter_entry(queue, &entry.handle, &actor).await?,
            Action::RunNow => store.operator.run_entry_now(queue, &entry.handle, &actor).await?,
        };
    }
    let (result, refusal, exit) = match change {
        EntryChange::Applied => ("done", None, Exit::Success),
        EntryChange::Requested => ("requested", None, Exit::Success),
        EntryChange::NotFound => ("absent", None, Exit::NotDone),
        EntryChange::Refused(reason) => ("refused", Some(reason), Exit::NotDone),
    };
    if global.json {
        json(
            &json!({ "action": action_name, "queue": queue, "id": id, "result": result, "refusal": refusal }),
        )?;
    }
    match change {
        EntryChange::NotFound => {
            explain_no_match(store, queue).await?;
            errln!(
                "It may have ended, or be a dead letter. To find it:\n  einmal get {}",
                text::shell_word(id)
            );
        }
        EntryChange::Refused(reason) => errln!("Nothing was changed: {reason}."),
        _ if global.json => {}
        EntryChange::Requested if entry.is_some_and(|entry| entry.key.is_none()) => {
            outln!("{name} is now a dead letter. A delivery in flight may still arrive.");
        }
        EntryChange::Requested => outln!(
            "Asked the handler of {name} to stop. It keeps running unless it awaits `Context::cancel_requested`."
        ),
        EntryChange::Applied if action == Action::Cancel => outln!("Cancelled {name}."),
        EntryChange::Applied if action == Action::DeadLetter && is_for_destination => {
            outln!("{name} is now a dead letter.");
        }
        EntryChange::Applied => {
            outln!(
                "{name} {}.",
                if action == Action::RunNow { "is due now" } else { "is being dead-lettered" }
            );
            explain_wait(store, queue).await?;
        }
    }
    if action == Action::RunNow && is_for_destination {
        explain_relay_pause();
    }
    Ok(exit)
}

fn effect(entry: &QueueEntry, action: Action, is_for_destination: bool) -> &'static str {
    const OUTGOING: &str = "It becomes a dead letter, which you can redrive. The messages behind it then leave before \
         it. A delivery in flight may still arrive.";
    match (action, entry.state) {
        (Action::DeadLetter, _) if is_for_destination => OUTGOING,
        (Action::DeadLetter, _) if entry.held_by.is_some() => {
            "It does not run, and becomes a dead letter when the earlier messages of its key have ended."
        }
        (Action::DeadLetter, _) => RetryAction::DeadLetter.effect(),
        (Action::RunNow, _) if entry.held_by.is_some() => {
            "It can't run before the earlier messages of its key."
        }
        (Action::RunNow, _) => warning_to_run_now(entry).unwrap_or("It skips the rest of its delay."),
        (Action::Cancel, EntryState::Running) if entry.key.is_some() => {
            "Its handler is asked to stop, and may still complete the job. Only a handler that awaits \
             `Context::cancel_requested` notices the request."
        }
        (Action::Cancel, _) if entry.key.is_some() => {
            "The job is removed, and no further attempt starts. This can't be undone."
        }
        (Action::Cancel, _) => OUTGOING,
    }
}
