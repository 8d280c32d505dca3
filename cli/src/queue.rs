//! `einmal queue`: lists the entries of job queues and outbox destinations, cancels them, and runs them early.

use std::num::NonZeroUsize;

use anyhow::Result;
use einmal::operator::{EntryChange, EntryState, QueueEntry};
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
    /// Cancel a job or an outbox message.
    Cancel(EntryArgs),
    /// Make a scheduled job or outbox message due now.
    RunNow(EntryArgs),
}

#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    /// jobs:NAME, or an outbox destination.
    queue: Option<String>,
    /// List only the entries in this state.
    #[arg(long, value_enum, requires = "queue")]
    state: Option<StateArg>,
    /// The maximum number of entries to list.
    #[arg(long, value_name = "N", default_value = "100")]
    limit: NonZeroUsize,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum StateArg {
    /// The entry is due.
    Waiting,
    /// The entry is delayed, or waits for its next attempt.
    Scheduled,
    /// The job's handler is running, or the message is being delivered.
    Running,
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

#[derive(Clone, Copy, PartialEq, Eq)]
enum Action {
    Cancel,
    RunNow,
}

pub(crate) async fn run(global: &GlobalArgs, command: Option<&Command>) -> Result<Exit> {
    let work = async |store: &mut Store| {
        dead_letters::check_queue(store)?;
        match command {
            Some(Command::List(args @ ListArgs { queue: Some(queue), .. })) => {
                list_entries(global, store, queue, args).await
            }
            Some(Command::List(_)) | None => list_queues(global, store).await,
            Some(Command::Cancel(args)) => change(global, store, args, Action::Cancel).await,
            Some(Command::RunNow(args)) => change(global, store, args, Action::RunNow).await,
        }
    };
    store::with_store(global, work).await
}

async fn list_queues(global: &GlobalArgs, store: &Store) -> Result<Exit> {
    let queues = store.operator.overview().await?.queues;
    if global.json {
        json(&queues)?;
    } else if queues.is_empty() {
        errln!("All queues of {} are empty.", store.name);
    } else {
        stats::queue_table(&queues).print()?;
        errln!("\nList a queue's entries:  einmal queue list QUEUE");
    }
    Ok(Exit::Success)
}

async fn list_entries(global: &GlobalArgs, store: &Store, queue: &str, args: &ListArgs) -> Result<Exit> {
    let state = args.state.map(|state| match state {
        StateArg::Waiting => EntryState::Waiting,
        StateArg::Scheduled => EntryState::Scheduled,
        StateArg::Running => EntryState::Running,
    });
    store.operator.watch_deliveries(queue).await?;
    let (limit, mut entries, mut after) = (args.limit.get(), Vec::new(), None::<String>);
    loop {
        let page =
            store.operator.entries(queue, state, after.as_deref(), (limit - entries.len()).min(500)).await?;
        entries.extend(page.entries);
        after = page.next;
        if after.is_none() || entries.len() >= limit {
            break;
        }
        progress::update(format!("Reading the queue: {} found", entries.len()));
    }
    if global.json { json(&entries) } else { table(&entries).print() }?;
    if after.is_some() {
        errln!("Showing the first {limit}. Raise --limit to see more.");
    } else if entries.is_empty() {
        explain_no_match(store, queue).await?;
    }
    Ok(Exit::Success)
}

fn table(entries: &[QueueEntry]) -> Table<6> {
    let cells = |entry: &QueueEntry| {
        [
            entry.id.clone(),
            if entry.cancel_requested { "cancelling" } else { entry.state.as_str() }.to_owned(),
            entry.due_at.or(entry.since).map(local_time).unwrap_or_default(),
            entry.bytes.to_string(),
            text::blank_if_zero(entry.failed_attempts),
            entry.last_error.clone().unwrap_or_default(),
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

async fn change(global: &GlobalArgs, store: &mut Store, args: &EntryArgs, action: Action) -> Result<Exit> {
    let EntryArgs { queue, id, confirmation } = args;
    let name = format!("\"{}\" in the queue \"{}\"", sanitize(id), sanitize(queue));
    let mut change = EntryChange::NotFound;
    let entry = store.operator.entry(queue, id).await?;
    if let Some(entry) = &entry {
        let verb = if action == Action::Cancel { "cancel" } else { "run" };
        errln!("Store: {}\nAbout to {verb} {name} (state: {}).", store.name, entry.state.as_str());
        entry.last_error.iter().for_each(|error| errln!("Its last error: {}", sanitize(error)));
        errln!("{}", effect(entry, action));
        if !store.confirm(global, confirmation, "Continue?").await? {
            return Ok(Exit::NotDone);
        }
        let actor = confirmation.audit.actor();
        change = match action {
            Action::Cancel => store.operator.cancel_entry(queue, &entry.handle, &actor).await?,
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
        let action = if action == Action::Cancel { "cancel" } else { "run-now" };
        json(&json!({ "action": action, "queue": queue, "id": id, "result": result, "refusal": refusal }))?;
    }
    match change {
        EntryChange::NotFound => explain_no_match(store, queue).await?,
        EntryChange::Refused(reason) => errln!("Nothing was changed: {reason}."),
        _ if global.json => {}
        EntryChange::Requested if entry.is_some_and(|entry| entry.key.is_none()) => {
            outln!("{name} is now a dead letter. A delivery in flight may still arrive.");
        }
        EntryChange::Requested => outln!("Asked the handler of {name} to stop."),
        EntryChange::Applied if action == Action::Cancel => outln!("Cancelled {name}."),
        EntryChange::Applied => {
            outln!("{name} is due now.");
            if let Some(pause) = store.operator.pauses().await?.iter().find(|pause| pause.holds_queue(queue))
            {
                errln!("Its workers are paused, so it waits for `{}`.", pause::resume_command(&pause.scope));
            }
        }
    }
    Ok(exit)
}

const fn effect(entry: &QueueEntry, action: Action) -> &'static str {
    match (action, entry.state) {
        (Action::RunNow, _) => "It skips the rest of its delay.",
        (Action::Cancel, EntryState::Running) if entry.key.is_some() => {
            "Its handler is asked to stop, and may still complete the job."
        }
        (Action::Cancel, _) if entry.key.is_some() => {
            "The job is removed without running. This can't be undone."
        }
        (Action::Cancel, _) => {
            "It becomes a dead letter, which you can redrive. A delivery in flight may still arrive."
        }
    }
}
