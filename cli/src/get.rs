//! `einmal get`: finds one message, and shows its state, steps, dead letters and audit log entries.

use std::collections::BTreeSet;
use std::ffi::OsString;

use anyhow::Result;
use einmal::operator::{Filter, Key, KeyHistory, Operator, PastRedrive, error_heading};
use einmal::store::{RecordQuery, State};
use einmal::{DedupKey, MessageId, Scope, StepState, Timestamp};
use serde::Serialize;

use crate::args::GlobalArgs;
use crate::exit::Exit;
use crate::inspect::{audit_table, format_next_run, reason, state_label};
use crate::output::{errln, json, outln};
use crate::store::{self, Store};
use crate::text::{self, local_time, relative_time, sanitize, shell_word};
use crate::{dead_letters, filter, progress, redrive, scope};

/// The number of pages of records that are scanned before the search is limited to the known scopes.
const MIN_SCANNED_PAGES: usize = 4;
/// The longest queue that is read to find out which message another is held behind.
const MAX_SCANNED_ENTRIES: u64 = 10_000;

#[derive(Debug, clap::Args)]
#[command(override_usage = "einmal get [OPTIONS] [SCOPE] <ID>")]
pub(crate) struct GetArgs {
    /// The scope. If it is omitted, all scopes are searched.
    #[arg(value_name = "SCOPE", allow_hyphen_values = true)]
    first: OsString,
    /// The message ID.
    #[arg(allow_hyphen_values = true)]
    id: Option<OsString>,
    /// In a large store, scan every record, so that small and idle scopes are searched too.
    #[arg(long, conflicts_with = "id")]
    all_scopes: bool,
}

#[derive(Serialize)]
struct MessageHistory {
    #[serde(flatten)]
    dedup_key: DedupKey,
    #[serde(flatten)]
    history: KeyHistory,
    past_redrives: Vec<PastRedrive>,
}

impl MessageHistory {
    fn exists(&self) -> bool {
        self.history.key.is_some() || !self.history.letters.is_empty() || !self.history.steps.is_empty()
    }
}

pub(crate) async fn run(global: &GlobalArgs, args: &GetArgs) -> Result<Exit> {
    let scope = args.id.as_ref().map(|_| filter::scope(&args.first)).transpose()?;
    let id = filter::id(args.id.as_ref().unwrap_or(&args.first))?;
    let work = async |store: &mut Store| {
        let operator = store.operator.snapshot();
        let (keys, is_complete) = match &scope {
            Some(scope) => (
                [scope::resolve_key(&operator, DedupKey::new(scope.clone(), id.clone())).await?].into(),
                true,
            ),
            None => find(&operator, &id, args.all_scopes).await?,
        };
        let mut found = Vec::new();
        for dedup_key in keys {
            let past_redrives = operator.past_redrives(&dedup_key).await?;
            found.push(MessageHistory {
                past_redrives,
                history: operator.history(&dedup_key).await?,
                dedup_key,
            });
        }
        found.retain(|found| {
            found.exists() || !found.history.audit.is_empty() || !found.past_redrives.is_empty()
        });
        if global.json {
            json(&found)?;
        } else {
            for (index, message) in found.iter().enumerate() {
                outln!("{}{}", if index == 0 { "" } else { "\n" }, text::describe_key(&message.dedup_key));
                print(&store.operator, message).await?;
            }
        }
        let exists = found.iter().any(MessageHistory::exists);
        let hint = if exists { None } else { suggest_full_id(&operator, scope.as_ref(), &id).await? };
        Ok((exists, is_complete, store.name.clone(), hint))
    };
    let (false, is_complete, name, hint) = store::with_store(global, work).await? else {
        return Ok(Exit::Success);
    };
    if let Some(hint) = hint {
        errln!("Found no record with the exact ID \"{}\" in {name}.\n{hint}", sanitize(id.as_str()));
        return Ok(Exit::NotDone);
    }
    if !is_complete {
        errln!("Those scopes have no record of \"{}\" in {name}.", sanitize(id.as_str()));
        return Ok(Exit::NotDone);
    }
    let in_scope =
        scope.map(|scope| format!(" in the scope \"{}\"", sanitize(scope.as_str()))).unwrap_or_default();
    errln!(
        "There is no record of \"{}\"{in_scope} in {name}: it was never delivered, or its record has expired or was deleted.",
        sanitize(id.as_str())
    );
    if !in_scope.is_empty() {
        errln!("If the scope may be wrong, leave it out to search all scopes.");
    }
    Ok(Exit::NotDone)
}

/// Returns a hint if `id` may be one part of a webhook's ID. Only the first records of each webhook are searched.
pub(crate) async fn suggest_full_id(
    operator: &Operator,
    scope: Option<&Scope>,
    id: &MessageId,
) -> Result<Option<String>> {
    let scopes = match scope {
        Some(scope) => [scope.clone()].into(),
        None => scope::with_records(operator).await?,
    };
    let mut hint = None;
    for scope in scopes.into_iter().filter(|scope| scope.as_str().starts_with("webhook:")) {
        let mut query = RecordQuery { scope: Some(scope), limit: 1_000, ..RecordQuery::default() };
        let mut example = None;
        for _ in 0..MIN_SCANNED_PAGES {
            let page = operator.keys(query.clone()).await?;
            for Key { key, .. } in page.keys {
                let Some((first, last)) = key.id().as_str().rsplit_once('/') else { continue };
                if [first, last].contains(&id.as_str()) {
                    let [scope, id] = [key.scope().as_str(), key.id().as_str()].map(shell_word);
                    return Ok(Some(format!("It is part of a webhook's ID:\n  einmal get {scope} {id}")));
                }
                example = Some(key);
            }
            query.after = page.next;
            if query.after.is_none() {
                break;
            }
        }
        if let Some(key) = example.filter(|_| query.after.is_some()) {
            let example = text::describe_key(&key);
            hint = Some(format!("Some webhooks' IDs have two parts, such as {example}. Pass both."));
        }
    }
    Ok(hint)
}

/// Describes the state of a message that is, or may be, held behind an earlier message of its ordering key.
async fn held_state(operator: &Operator, history: &KeyHistory) -> Result<Option<String>> {
    let (Some(key), Some(stored)) = (&history.key, &history.stored) else { return Ok(None) };
    if key.state != State::Released || stored.entry.is_some() {
        return Ok(None);
    }
    let queues = operator.overview().await?.queues;
    if queues.iter().any(|queue| queue.name == stored.queue && queue.waiting > MAX_SCANNED_ENTRIES) {
        return Ok(Some("waiting to run, or held behind an earlier message of its key".to_owned()));
    }
    // The lookup fails if jobs of several scopes have this ID, and the record's own state will do then.
    let entry = operator.entry(&stored.queue, key.key.id().as_str()).await.ok().flatten();
    Ok(entry.and_then(|entry| entry.held_by).map(|first| format!("held by {first}")))
}

/// Returns the keys with `id` in any scope. Dead letters and the audit log are searched too, because they can outlive
/// the key's record. The flag says whether every scope was searched.
async fn find(
    operator: &Operator,
    id: &MessageId,
    scans_everything: bool,
) -> Result<(BTreeSet<DedupKey>, bool)> {
    let mut found = BTreeSet::new();
    let mut is_complete = true;
    for archived in [false, true] {
        let filter = Filter { ids: vec![id.as_str().to_owned()], archived, ..Filter::default() };
        let dead_letters = operator.dead_letters(&filter, 1_000).await?;
        found.extend(dead_letters.into_iter().filter_map(|dead_letter| dead_letter.key));
    }
    let mut query = RecordQuery { id: Some(id.clone()), limit: 1_000, ..RecordQuery::default() };
    for pages in 1.. {
        let page = operator.keys(query.clone()).await?;
        found.extend(page.keys.into_iter().map(|key| key.key));
        query.after = page.next;
        if query.after.is_none() {
            break;
        }
        // Some stores can find an ID without its scope only by reading every record.
        if pages == MIN_SCANNED_PAGES && !scans_everything {
            found.extend(operator.keys_in_known_scopes(id).await?.into_iter().map(|key| key.key));
            errln!(
                "This store is large, so only recently active scopes and those with many records were searched. \
                 Name the scope, or pass --all-scopes to scan every record."
            );
            is_complete = false;
            break;
        }
        progress::update(format!("Searching all scopes (name the scope for a direct lookup): page {pages}"));
    }
    found.extend(operator.audit(usize::MAX).await?.into_iter().filter_map(|entry| entry.key));
    found.retain(|key| key.id() == id);
    Ok((found, is_complete))
}

async fn print(
    operator: &Operator,
    MessageHistory { dedup_key, history, past_redrives }: &MessageHistory,
) -> Result<()> {
    let held = held_state(operator, history).await?;
    for (name, value) in
        history.key.as_ref().map_or(vec![("state", "no record".to_owned())], |key| fields(key, held))
    {
        outln!("  {name:<17}{}", sanitize(value));
    }
    if let Some(stored) = &history.stored {
        outln!("  waits in         the queue {}", sanitize(&stored.queue));
        if let Some(error) = stored.entry.as_ref().and_then(|entry| entry.last_error.as_ref()) {
            outln!("  last error       {}", sanitize(&*error_heading(error)));
        }
    }
    for step in &history.steps {
        outln!("  step             {}: {} ({})", sanitize(&step.name), step.label(), local_time(step.at));
    }
    for PastRedrive { id, at, actor, failed_at, cause, .. } in past_redrives {
        let failed_at = failed_at.map(|at| format!("{}, ", local_time(at))).unwrap_or_default();
        let why = if actor.why.is_empty() { String::new() } else { format!(": {}", sanitize(&actor.why)) };
        outln!("  failed earlier   {failed_at}{}", sanitize(&*error_heading(cause)));
        outln!(
            "  redriven         {} (redrive {}) by {}{why}",
            local_time(*at),
            sanitize(id),
            sanitize(&actor.who)
        );
    }
    for dead_letter in &history.letters {
        outln!("");
        dead_letters::print_details(dead_letter)?;
        if history.redrivable.as_ref() != Some(&dead_letter.id) {
            outln!("  {}", operator.redrivability(dead_letter).await?.explanation());
        }
    }
    if !history.audit.is_empty() {
        outln!("\nAudit log");
        audit_table(&history.audit).print()?;
    }
    if let Some(command) = redrive::suggest_command(dedup_key, history) {
        if history.steps.iter().any(|step| step.state == Some(StepState::Started)) {
            let [scope, id] = [dedup_key.scope().as_str(), dedup_key.id().as_str()].map(shell_word);
            errln!(
                "\nIf the started step had no effect, first allow it to run again:\n  einmal force {scope} {id}"
            );
        }
        errln!("\nTo run it again once the cause is fixed:\n  {command}");
    }
    Ok(())
}

/// Returns the labelled values of a key.
fn fields(key: &Key, held: Option<String>) -> Vec<(&'static str, String)> {
    let at =
        |at: Option<Timestamp>| at.map(|at| format!("{} ({})", local_time(at), relative_time(at, key.now)));
    let count = |count: u32| (count > 0).then(|| count.to_string());
    let fields = [
        ("state", held.or_else(|| Some(state_label(key.state).to_owned()))),
        ("reason", reason(key)),
        ("worker", key.owner.clone()),
        ("lease expires", at(key.lease_until)),
        ("next attempt", format_next_run(key)),
        ("result", key.result_bytes.map(|bytes| text::count(bytes, "byte", "bytes"))),
        ("failed attempts", count(key.counters.failures)),
        ("interruptions", count(key.counters.interruptions)),
        ("crashes", count(key.counters.crashes)),
        ("first seen", at(Some(key.first_at))),
        ("finished", at(key.ended_at)),
        ("remembered until", at(key.expires_at)),
    ];
    fields.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
}
