//! `einmal get`, `list` and `audit`: read-only commands that show the state of keys and the audit log.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::num::NonZeroUsize;

use anyhow::Result;
use einmal::operator::{AuditEntry, Filter, Key, KeyHistory, Operator, Report};
use einmal::store::{RecordQuery, State};
use einmal::{DedupKey, MessageId, Timestamp};
use serde::Serialize;

use crate::args::GlobalArgs;
use crate::exit::Exit;
use crate::output::{errln, json, outln};
use crate::store::{self, Store};
use crate::table::Table;
use crate::text::{self, relative_time, sanitize, short_duration};
use crate::{dead_letters, filter, stats};

#[derive(Debug, clap::Args)]
#[command(override_usage = "einmal get [OPTIONS] [SCOPE] <ID>")]
pub(crate) struct GetArgs {
    /// The scope. If it is omitted, all scopes are searched.
    #[arg(value_name = "SCOPE", allow_hyphen_values = true)]
    first: OsString,
    /// The message ID.
    #[arg(allow_hyphen_values = true)]
    id: Option<OsString>,
}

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
    Released,
    /// The message has failed permanently, and its dead letter is not published yet.
    #[value(alias = "owed")]
    DeadLetterPending,
    /// The message has been dead-lettered.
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
        State::Released => "released",
        State::Owed => "dead letter pending",
        State::Failed => "failed",
        State::Completed => "completed",
    }
}

/// Returns the first `limit` keys that match `query`.
async fn keys(operator: &Operator, mut query: RecordQuery, limit: usize) -> Result<Vec<Key>> {
    // A scan can return a key twice.
    let (mut keys, mut seen) = (Vec::new(), BTreeSet::new());
    loop {
        query.limit = (limit - keys.len()).min(1_000);
        let page = operator.keys(query.clone()).await?;
        keys.extend(page.keys.into_iter().filter(|key| seen.insert(key.key.clone())));
        query.after = page.next;
        if query.after.is_none() || keys.len() >= limit {
            keys.truncate(limit);
            return Ok(keys);
        }
    }
}

/// Returns the keys with `id` in any scope. Dead letters and the audit log are searched too, because they can outlive
/// the key's record.
async fn find_in_all_scopes(operator: &Operator, id: MessageId) -> Result<BTreeSet<DedupKey>> {
    let query = RecordQuery { id: Some(id.clone()), ..RecordQuery::default() };
    let mut found: BTreeSet<_> =
        keys(operator, query, usize::MAX).await?.into_iter().map(|key| key.key).collect();
    for archived in [false, true] {
        let filter = Filter { ids: vec![id.as_str().to_owned()], archived, ..Filter::default() };
        found.extend(
            operator
                .dead_letters(&filter, 1_000)
                .await?
                .into_iter()
                .filter_map(|dead_letter| dead_letter.key),
        );
    }
    found.extend(operator.audit(usize::MAX).await?.into_iter().filter_map(|entry| entry.key));
    found.retain(|key| *key.id() == id);
    Ok(found)
}

pub(crate) async fn get(global: &GlobalArgs, args: &GetArgs) -> Result<Exit> {
    #[derive(Serialize)]
    struct MessageHistory {
        #[serde(flatten)]
        dedup_key: DedupKey,
        #[serde(flatten)]
        history: KeyHistory,
    }
    let scope = args.id.as_ref().map(|_| filter::scope(&args.first)).transpose()?;
    let id = filter::id(args.id.as_ref().unwrap_or(&args.first))?;
    let in_scope = scope
        .as_ref()
        .map(|scope| format!(" in the scope \"{}\"", sanitize(scope.as_str())))
        .unwrap_or_default();
    let work = async |store: &mut Store| {
        let keys = match scope {
            Some(scope) => [DedupKey::new(scope, id.clone())].into(),
            None => find_in_all_scopes(&store.operator, id.clone()).await?,
        };
        let mut found = Vec::new();
        for dedup_key in keys {
            found.push(MessageHistory { history: store.operator.history(&dedup_key).await?, dedup_key });
        }
        Ok((found, store.name.clone(), store.operator.now()))
    };
    let (mut found, name, now) = store::with_store(global, work).await?;
    let exists = |found: &MessageHistory| found.history.key.is_some() || !found.history.letters.is_empty();
    found.retain(|found| exists(found) || !found.history.audit.is_empty());
    if global.json {
        json(&found)?;
    }
    for (index, MessageHistory { dedup_key, history }) in found.iter().enumerate().filter(|_| !global.json) {
        outln!("{}{}", if index == 0 { "" } else { "\n" }, text::describe_key(dedup_key));
        for (name, value) in history.key.as_ref().map_or(vec![("state", "no record".to_owned())], fields) {
            outln!("  {name:<15}{}", sanitize(value));
        }
        if !history.letters.is_empty() {
            outln!("\nDead letters");
            dead_letters::table(&history.letters, now).print()?;
        }
        if !history.audit.is_empty() {
            outln!("\nAudit log");
            audit_table(&history.audit, now).print()?;
        }
    }
    if found.iter().any(exists) {
        return Ok(Exit::Success);
    }
    errln!(
        "There is no record of \"{}\"{in_scope} in {name}: it was never delivered, or its record has expired or was deleted.",
        sanitize(id.as_str())
    );
    if !in_scope.is_empty() {
        errln!("If the scope may be wrong, leave it out to search all scopes.");
    }
    Ok(Exit::NotDone)
}

/// Returns the labelled values that `get` prints for a key.
fn fields(key: &Key) -> Vec<(&'static str, String)> {
    let at = |at: Option<Timestamp>| at.map(|at| relative_time(at, key.now));
    let count = |count: u32| (count > 0).then(|| count.to_string());
    let fields = [
        ("state", Some(state_label(key.state).to_owned())),
        ("reason", reason(key)),
        ("owner", key.owner.clone()),
        ("lease expires", at(key.lease_until)),
        ("may run", format_next_run(key)),
        ("result", key.result_bytes.map(|bytes| format!("{bytes} bytes"))),
        ("failures", count(key.counters.failures)),
        ("interruptions", count(key.counters.interruptions)),
        ("crashes", count(key.counters.crashes)),
        ("generation", Some(key.generation.clone())),
        ("first claimed", at(Some(key.first_at))),
        ("ended", at(key.ended_at)),
        ("expires", at(key.expires_at)),
    ];
    fields.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
}

fn reason(key: &Key) -> Option<String> {
    key.reason.map(|code| key.detail.as_ref().map_or(code.to_owned(), |detail| format!("{code}: {detail}")))
}

/// Formats the time from which the key may run again, if it has such a time.
fn format_next_run(key: &Key) -> Option<String> {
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
    let (scope, limit) = (args.scope.as_deref().map(filter::scope).transpose()?, args.limit.get());
    let work = async |store: &mut Store| {
        let query = RecordQuery { scope, state: Some(state), ..RecordQuery::default() };
        let keys = keys(&store.operator, query, limit.saturating_add(1)).await?;
        // Collecting worker reports takes two seconds, so it is skipped unless a key has a live claim.
        let has_owner = keys.iter().any(|key| key.lease_until.is_some_and(|until| until > key.now));
        let workers = if has_owner { stats::workers(store).await } else { Ok(Vec::new()) };
        let workers = workers.inspect_err(|message| errln!("{message}")).unwrap_or_default();
        Ok((keys, workers, store.name.clone()))
    };
    let (mut keys, workers, name) = store::with_store(global, work).await?;
    let (has_more, is_empty) = (keys.len() > limit, keys.is_empty());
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
            [
                Some(key.key.scope().as_str().to_owned()),
                Some(key.key.id().as_str().to_owned()),
                Some(short_duration(key.now.since(key.first_at))),
                worker.or_else(|| key.owner.clone()),
                lease,
                format_next_run(&key),
                key.ended_at.map(|at| relative_time(at, key.now)),
                Some(key.counters.failures.to_string()),
                reason(&key),
            ]
            .map(Option::unwrap_or_default)
        };
        let headings =
            ["SCOPE", "ID", "AGE", "OWNER", "LEASE LEFT", "MAY RUN", "ENDED", "FAILURES", "REASON"];
        Table::new(headings, rows.map(cells)).print()?;
    }
    if has_more {
        errln!("Showing only {limit} IDs. Raise --limit to see more.");
    } else if is_empty && !global.json {
        errln!("No message in {name} has the state \"{}\".", state_label(state));
    }
    Ok(Exit::Success)
}

pub(crate) async fn audit(global: &GlobalArgs, args: &AuditArgs) -> Result<Exit> {
    let work = async |store: &mut Store| {
        dead_letters::check_queue(store)?;
        Ok((store.operator.audit(args.limit.get()).await?, store.name.clone(), store.operator.now()))
    };
    let (entries, name, now) = store::with_store(global, work).await?;
    if global.json {
        json(&entries)?;
    } else if entries.is_empty() {
        errln!("The audit log of {name} is empty.");
    } else {
        audit_table(&entries, now).print()?;
    }
    Ok(Exit::Success)
}

fn audit_table(entries: &[AuditEntry], now: Timestamp) -> Table<7> {
    let cells = |AuditEntry { at, actor, action, what, key, .. }: &AuditEntry| {
        let (scope, id) =
            key.as_ref().map(|key| (key.scope().as_str(), key.id().as_str())).unwrap_or_default();
        [&*relative_time(*at, now), &actor.who, action, scope, id, what, &actor.why].map(str::to_owned)
    };
    Table::new(["WHEN", "WHO", "ACTION", "SCOPE", "ID", "WHAT", "WHY"], entries.iter().map(cells))
}
