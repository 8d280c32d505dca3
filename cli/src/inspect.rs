//! `einmal list` and `einmal audit`: read-only commands that show the state of keys and the audit log.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::num::NonZeroUsize;

use anyhow::Result;
use einmal::__private::{find_holders, is_cancelled, waits_in_store};
use einmal::operator::{AuditEntry, Key, Operator, Report, error_heading};
use einmal::store::{RecordQuery, State};
use serde::Serialize;

use crate::args::GlobalArgs;
use crate::exit::Exit;
use crate::output::{errln, json};
use crate::store::{self, Store};
use crate::table::Table;
use crate::text::{local_time, relative_time, short_duration};
use crate::{dead_letters, filter, progress, stats};

#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    /// The state to list.
    #[arg(value_enum)]
    state: StateArg,
    /// List only this scope.
    #[arg(long, allow_hyphen_values = true)]
    scope: Option<OsString>,
    /// The maximum number of IDs to list.
    #[arg(long, value_name = "N", default_value = "100")]
    limit: NonZeroUsize,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum StateArg {
    /// A worker holds the claim.
    #[value(alias = "in_progress")]
    InProgress,
    /// The claim has expired, and no worker has taken it over.
    Interrupted,
    /// The message is waiting for its next attempt.
    #[value(alias = "waiting-to-run")]
    Released,
    /// The message has failed permanently, and its dead letter is not published yet.
    // `owed` is the name of this state in the JSON output.
    #[value(aliases = ["owed", "being-dead-lettered"])]
    DeadLetterPending,
    /// The message has been dead-lettered or cancelled.
    Failed,
    /// The message has been processed.
    Completed,
}

#[derive(Debug, clap::Args)]
pub(crate) struct AuditArgs {
    /// The number of entries to show.
    #[arg(long, value_name = "N", default_value = "50")]
    limit: NonZeroUsize,
}

pub(crate) const fn state_label(state: State) -> &'static str {
    match state {
        State::InProgress => "in progress",
        State::Interrupted => "interrupted",
        State::Released => "waiting to run",
        State::Owed => "being dead-lettered",
        State::Failed => "failed",
        State::Completed => "completed",
    }
}

/// Returns the first `limit` keys that match `query`.
async fn keys(operator: &Operator, mut query: RecordQuery, limit: usize) -> Result<Vec<Key>> {
    let mut keys = Vec::new();
    // A scan can return a key twice.
    let mut seen = BTreeSet::new();
    loop {
        query.limit = (limit - keys.len()).min(1_000);
        let page = operator.keys(query.clone()).await?;
        keys.extend(page.keys.into_iter().filter(|key| seen.insert(key.key.clone())));
        query.after = page.next;
        if query.after.is_none() || keys.len() >= limit {
            keys.truncate(limit);
            return Ok(keys);
        }
        progress::update(format!("Searching the store: {} found", keys.len()));
    }
}

pub(crate) fn reason(key: &Key) -> Option<String> {
    if is_cancelled(key) {
        return Some("cancelled".to_owned());
    }
    let detail = key.detail.as_deref().map(error_heading);
    key.reason.map(|code| detail.map_or(code.to_owned(), |detail| format!("{code}: {detail}")))
}

/// Formats the time from which the key may run again, if it has such a time.
pub(crate) fn format_next_run(key: &Key) -> Option<String> {
    key.not_before.map(|at| if at > key.now { relative_time(at, key.now) } else { "now".to_owned() })
}

pub(crate) async fn list(global: &GlobalArgs, args: &ListArgs) -> Result<Exit> {
    #[derive(Serialize)]
    struct Row {
        #[serde(flatten)]
        key: Key,
        /// The `host:pid` of the claim's owner, if that worker has sent a status report.
        worker: Option<String>,
    }
    let state = match args.state {
        StateArg::InProgress => State::InProgress,
        StateArg::Interrupted => State::Interrupted,
        StateArg::Released => State::Released,
        StateArg::DeadLetterPending => State::Owed,
        StateArg::Failed => State::Failed,
        StateArg::Completed => State::Completed,
    };
    let scope = args.scope.as_deref().map(filter::scope).transpose()?;
    let limit = args.limit.get();
    let work = async |store: &mut Store| {
        let scope = match scope {
            Some(given) => Some(crate::scope::resolve_for_listing(&store.operator, given).await?),
            None => None,
        };
        let query = RecordQuery { scope, state: Some(state), ..RecordQuery::default() };
        let keys = keys(&store.operator, query, limit.saturating_add(1)).await?;
        // Collecting worker reports takes two seconds, so it is skipped unless a key has a live claim.
        let has_owner = keys.iter().any(|key| key.lease_until.is_some_and(|until| until > key.now));
        let workers = if has_owner { stats::workers(store).await } else { stats::Workers::default() };
        workers.error.inspect(|message| errln!("{message}"));
        let holders = find_holders(&store.operator, &keys).await?;
        Ok((keys, holders, workers.reports.unwrap_or_default(), store.name.clone()))
    };
    let (mut keys, holders, workers, name) = store::with_store(global, work).await?;
    let has_more = keys.len() > limit;
    let is_empty = keys.is_empty();
    keys.truncate(limit);
    keys.sort_by_key(|key| key.first_at);
    let rows = keys.into_iter().map(|key| {
        let owner = workers.iter().find(|report: &&Report| key.owner.as_ref() == Some(&report.process));
        Row { worker: owner.map(stats::host_and_pid), key }
    });
    if global.json {
        json(&rows.collect::<Vec<_>>())?;
    } else {
        let cells = |Row { key, worker }| {
            let lease = key.lease_until.map(|until| {
                if until > key.now { short_duration(until.since(key.now)) } else { "none".into() }
            });
            let next_attempt = match holders.get(&key.key) {
                Some(holder) => Some(format!("held by {}", holder.id().as_str())),
                None if waits_in_store(&key) && key.not_before <= Some(key.now) => {
                    Some("waits in the store".into())
                }
                None => format_next_run(&key),
            };
            [
                Some(key.key.scope().as_str().to_owned()),
                Some(key.key.id().as_str().to_owned()),
                Some(short_duration(key.now.since(key.first_at))),
                worker.or_else(|| key.owner.clone()),
                lease,
                next_attempt,
                key.ended_at.map(|at| relative_time(at, key.now)),
                Some(key.counters.failures.to_string()),
                reason(&key),
            ]
            .map(Option::unwrap_or_default)
        };
        let headings = [
            "SCOPE",
            "ID",
            "AGE",
            "WORKER",
            "LEASE LEFT",
            "NEXT ATTEMPT",
            "FINISHED",
            "FAILED ATTEMPTS",
            "REASON",
        ];
        Table::new(headings, rows.map(cells)).print()?;
    }
    if has_more {
        errln!("Showing the first {limit}. Raise --limit to see more.");
    } else if is_empty && !global.json {
        errln!("No message in {name} has the state \"{}\".", state_label(state));
    }
    Ok(Exit::Success)
}

pub(crate) async fn audit(global: &GlobalArgs, args: &AuditArgs) -> Result<Exit> {
    let work = async |store: &mut Store| {
        dead_letters::check_queue(store)?;
        Ok((store.operator.audit(args.limit.get()).await?, store.name.clone()))
    };
    let (entries, name) = store::with_store(global, work).await?;
    if global.json {
        json(&entries)?;
    } else if entries.is_empty() {
        errln!("The audit log of {name} is empty.");
    } else {
        audit_table(&entries).print()?;
    }
    Ok(Exit::Success)
}

pub(crate) fn audit_table(entries: &[AuditEntry]) -> Table<7> {
    let cells = |AuditEntry { at, actor, action, what, key, .. }: &AuditEntry| {
        let (scope, id) =
            key.as_ref().map(|key| (key.scope().as_str(), key.id().as_str())).unwrap_or_default();
        [&*local_time(*at), &actor.who, action, scope, id, &actor.why, what].map(str::to_owned)
    };
    Table::new(["WHEN", "WHO", "ACTION", "SCOPE", "ID", "WHY", "WHAT"], entries.iter().map(cells))
}
