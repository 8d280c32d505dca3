//! `einmal get`: finds one message, and shows its state, steps, dead letters and audit log entries.

mod log_form;

use std::collections::BTreeSet;
use std::ffi::OsString;

use anyhow::Result;
use einmal::__private::{WaitingMessages, entry_of, find_waiting, group_actions, is_cancelled, reveal_entry};
use einmal::operator::{
    DeadLetterInfo, Filter, Key, KeyHistory, Operator, PastRedrive, QueueEntry, StepInfo, error_heading,
};
use einmal::store::{RecordQuery, State};
use einmal::{DedupKey, Delivery, MessageId, Scope, Timestamp};
use serde::Serialize;

use crate::args::GlobalArgs;
use crate::confirm::ActorArgs;
use crate::exit::Exit;
use crate::inspect::{audit_table, format_next_run, reason, state_label};
use crate::message::{self, MessageJson};
use crate::output::{errln, json, outln};
use crate::store::{self, Store};
use crate::text::{self, local_time, relative_time, sanitize, shell_word};
use crate::{dead_letters, filter, progress, queue, redrive, scope};

/// The number of pages of records that are scanned before the search is limited to the known scopes.
const MIN_SCANNED_PAGES: usize = 4;
/// The length of an outbox message's ID.
const UUID_LEN: usize = 36;

#[derive(Debug, clap::Args)]
#[command(override_usage = "einmal get [OPTIONS] [SCOPE] <ID>")]
pub(crate) struct GetArgs {
    /// The scope. If it is omitted, all scopes are searched.
    #[arg(value_name = "SCOPE", allow_hyphen_values = true)]
    first: OsString,
    /// The message ID. Without a scope, it may also be the SCOPE/ID that a log line shows as `key`.
    #[arg(allow_hyphen_values = true)]
    id: Option<OsString>,
    /// In a large store, scan every record and every queue, so that small and idle scopes are searched too.
    #[arg(long, conflicts_with = "id")]
    all_scopes: bool,
    /// Also show the record key, headers and payload of a waiting message or a dead letter. The access is recorded in
    /// the audit log.
    #[arg(long)]
    payload: bool,
    #[command(flatten)]
    audit: ActorArgs,
}

#[derive(Serialize)]
struct MessageHistory {
    #[serde(flatten)]
    dedup_key: DedupKey,
    #[serde(flatten)]
    history: KeyHistory,
    past_redrives: Vec<PastRedrive>,
    /// Its entry, if it waits in a queue for any reason.
    queue_entry: Option<QueueEntry>,
}

impl MessageHistory {
    fn exists(&self) -> bool {
        let KeyHistory { key, letters, steps, stored, .. } = &self.history;
        key.is_some() || !letters.is_empty() || !steps.is_empty() || stored.is_some()
    }
}

#[derive(Serialize)]
struct HistoryWithMessage<'a> {
    #[serde(flatten)]
    history: &'a MessageHistory,
    #[serde(flatten)]
    message: Option<MessageJson<'a>>,
}

/// The messages that a search has found, and where it has not searched.
#[derive(Default)]
struct Search {
    found: Vec<MessageHistory>,
    skipped_scopes: bool,
    unread_queues: BTreeSet<String>,
}

impl Search {
    fn has_match(&self) -> bool {
        self.found.iter().any(MessageHistory::exists)
    }
}

pub(crate) async fn run(global: &GlobalArgs, args: &GetArgs) -> Result<Exit> {
    let scope = args.id.as_ref().map(|_| filter::scope(&args.first)).transpose()?;
    let text = args.first.to_string_lossy();
    let logged_keys = if scope.is_none() { log_form::keys(&text) } else { Vec::new() };
    let logged_id = log_form::id(&text).filter(|_| scope.is_none());
    // A scope and an ID together can be too long for an ID.
    let id = match (filter::id(args.id.as_ref().unwrap_or(&args.first)), logged_keys.first()) {
        (Err(_), Some(key)) => key.id().clone(),
        (id, _) => id?,
    };
    let work = async |store: &mut Store| {
        if args.payload {
            store.require_write("showing payloads, which is audited,")?;
        }
        let operator = store.operator.snapshot();
        let mut search = search(&operator, scope.as_ref(), &id, args.all_scopes).await?;
        let keys = logged_keys.iter().map(|key| (Some(key.scope()), key.id()));
        for (scope, id) in keys.chain(logged_id.iter().map(|id| (None, id))) {
            if search.has_match() {
                break;
            }
            let logged = self::search(&operator, scope, id, args.all_scopes).await?;
            if logged.has_match() {
                search = logged;
            } else {
                search.unread_queues.extend(logged.unread_queues);
            }
        }
        show(global, args, store, &search.found).await?;
        if search.has_match() {
            return Ok(Exit::Success);
        }
        explain_absence(&operator, &store.name, scope.as_ref(), &id, &search).await?;
        Ok(Exit::NotDone)
    };
    store::with_store(global, work).await
}

async fn search(
    operator: &Operator,
    scope: Option<&Scope>,
    id: &MessageId,
    reads_everything: bool,
) -> Result<Search> {
    let (mut keys, is_complete) = match scope {
        Some(scope) => {
            ([scope::resolve_key(operator, DedupKey::new(scope.clone(), id.clone())).await?].into(), true)
        }
        None => find(operator, id, reads_everything).await?,
    };
    // A record says whether its message still waits, and its history then finds the queue.
    let has_record = match keys.first() {
        Some(key) if scope.is_some() && !reads_everything => operator.key(key).await?.is_some(),
        _ => false,
    };
    let waiting = match has_record {
        true => WaitingMessages::default(),
        false => find_waiting(operator, scope, id, reads_everything).await?,
    };
    keys.extend(waiting.found.iter().map(|(key, _)| key.clone()));
    let mut found = Vec::new();
    for dedup_key in keys {
        let past_redrives = operator.past_redrives(&dedup_key).await?;
        let history = waiting.history(operator, &dedup_key).await?;
        let queue_entry = history.stored.as_ref().and_then(entry_of).cloned();
        found.push(MessageHistory { dedup_key, history, past_redrives, queue_entry });
    }
    found
        .retain(|found| found.exists() || !found.history.audit.is_empty() || !found.past_redrives.is_empty());
    let unread_queues = waiting.unread_queues.into_iter().collect();
    Ok(Search { found, skipped_scopes: !is_complete, unread_queues })
}

async fn show(global: &GlobalArgs, args: &GetArgs, store: &Store, found: &[MessageHistory]) -> Result<()> {
    let mut messages = Vec::new();
    for one in found {
        messages.push(if args.payload { reveal(args, store, one).await? } else { None });
    }
    let both = found.iter().zip(&messages);
    if global.json {
        let with_messages = both.map(|(history, message)| HistoryWithMessage {
            history,
            message: message.as_ref().map(|message| MessageJson::new(Some(message))),
        });
        return Ok(json(&with_messages.collect::<Vec<_>>())?);
    }
    for (index, (one, message)) in both.enumerate() {
        outln!("{}{}", if index == 0 { "" } else { "\n" }, text::describe_key(&one.dedup_key));
        print(&store.operator, one, message.as_ref()).await?;
    }
    Ok(())
}

/// Returns the dead letter that a redrive would run, or else the newest.
fn current_dead_letter(history: &KeyHistory) -> Option<&DeadLetterInfo> {
    history.letters.iter().max_by_key(|dead_letter| {
        let is_redrivable = history.redrivable.as_ref() == Some(&dead_letter.id);
        (is_redrivable, !dead_letter.is_archived, dead_letter.at)
    })
}

/// Returns the content of a waiting message or a dead letter, or says why there is none.
async fn reveal(args: &GetArgs, store: &Store, found: &MessageHistory) -> Result<Option<Delivery>> {
    let mut message = None;
    if let (Some(stored), Some(entry)) = (&found.history.stored, &found.queue_entry) {
        message =
            reveal_entry(&store.operator, &stored.queue, &entry.handle, &args.audit.actor(), "view").await?;
    }
    if message.is_none()
        && let Some(dead_letter) = current_dead_letter(&found.history)
    {
        let what = format!("payload and headers of dead letter {}", dead_letter.id);
        store.operator.record(&args.audit.actor(), "view", what, Some(&found.dedup_key)).await?;
        message.clone_from(&dead_letter.delivery);
    }
    let name = text::describe_key(&found.dedup_key);
    let id = shell_word(found.dedup_key.id().as_str());
    match (&message, &found.history.stored, &found.queue_entry) {
        (Some(_), ..) => {}
        (None, Some(_), None) => {
            errln!(
                "The queue of {name} is too long to search. To read all of it:\n  einmal get --all-scopes --payload {id}"
            );
        }
        (None, ..) if !found.history.letters.is_empty() => errln!("The dead letter of {name} can't be read."),
        (None, ..) => errln!("{name} does not wait in the store, so the store has no payload of it."),
    }
    Ok(message)
}

async fn explain_absence(
    operator: &Operator,
    name: &str,
    scope: Option<&Scope>,
    id: &MessageId,
    search: &Search,
) -> Result<()> {
    let shown = sanitize(id.as_str());
    let in_scope =
        scope.map(|scope| format!(" in the scope \"{}\"", sanitize(scope.as_str()))).unwrap_or_default();
    if let Some(hint) = suggest_full_id(operator, scope, id).await? {
        errln!("Found no record with the exact ID \"{shown}\" in {name}.\n{hint}");
    } else if !search.unread_queues.is_empty() {
        errln!(
            "Found no record of \"{shown}\"{in_scope} in {name}, but these queues are too long to search: {}. To read \
             all of them:\n  einmal get --all-scopes {}",
            sanitize(Vec::from_iter(search.unread_queues.iter().map(String::as_str)).join(", ")),
            shell_word(id.as_str())
        );
    } else if search.skipped_scopes {
        errln!("Those scopes have no record of \"{shown}\" in {name}.");
    } else {
        errln!(
            "There is no record of \"{shown}\"{in_scope} in {name}: it was never delivered, or its record has expired or was deleted."
        );
        if id.as_str().len() == UUID_LEN {
            errln!("An outbox message leaves no record once its destination has confirmed it.");
        }
        if scope.is_some() {
            errln!("If the scope may be wrong, leave it out to search all scopes.");
        }
    }
    Ok(())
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
fn held_state(key: &Key, history: &KeyHistory) -> Option<String> {
    let stored = history.stored.as_ref().filter(|_| key.state == State::Released)?;
    match entry_of(stored) {
        Some(entry) => entry.held_by.as_ref().map(|first| format!("held by {first}")),
        None => Some("waiting to run, or held behind an earlier message of its key".to_owned()),
    }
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
        // The dead letter of an outbox message has no key, and its scope is its destination.
        let in_scope = |scope: &str| Some(DedupKey::new(Scope::stored(scope)?, id.clone()));
        found.extend(
            dead_letters.into_iter().filter_map(|found| found.key.or_else(|| in_scope(&found.scope))),
        );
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
    MessageHistory { dedup_key, history, past_redrives, queue_entry }: &MessageHistory,
    message: Option<&Delivery>,
) -> Result<()> {
    let is_sent_dead_letter = history.letters.iter().any(|dead_letter| dead_letter.key.is_none());
    let fields = match (&history.key, queue_entry) {
        (Some(key), _) => fields(key, held_state(key, history)),
        (None, Some(entry)) => entry_fields(entry, operator.now()),
        (None, None) if is_sent_dead_letter => vec![("state", "dead letter".to_owned())],
        (None, None) => vec![("state", "no record".to_owned())],
    };
    for (name, value) in fields {
        outln!("  {name:<17}{}", sanitize(value));
    }
    if let Some(stored) = &history.stored {
        outln!("  waits in         the queue {}", sanitize(&stored.queue));
        if let Some(error) = queue_entry.as_ref().and_then(|entry| entry.last_error.as_ref()) {
            outln!("  last error       {}", sanitize(&*error_heading(error)));
        }
    }
    if let Some(message) = message.filter(|_| queue_entry.is_some()) {
        message::print(message)?;
    }
    for step in &history.steps {
        let at = local_time(step.in_doubt_since.unwrap_or(step.at));
        let key = if step.key.is_empty() { String::new() } else { format!(", key {}", step.key) };
        outln!("  step             {}: {} ({at}){key}", sanitize(&step.name), step.label());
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
        let is_revealed = queue_entry.is_none()
            && current_dead_letter(history).is_some_and(|current| std::ptr::eq(current, dead_letter));
        if let Some(message) = message.filter(|_| is_revealed) {
            message::print(message)?;
        }
        if history.redrivable.as_ref() != Some(&dead_letter.id) {
            outln!("  {}", operator.redrivability(dead_letter).await?.explanation());
        }
    }
    if !history.audit.is_empty() {
        outln!("\nAudit log");
        audit_table(&history.audit).print()?;
    }
    let group_actions = group_actions(operator, dedup_key, history).await?;
    if !group_actions.is_empty() {
        outln!("\nActions on groups that may have included this message");
        audit_table(&group_actions).print()?;
    }
    let command = redrive::suggest_command(dedup_key, history, operator.now());
    // An HTTP request has no dead letter, and waits for the operator all the same.
    let is_idle_request = dedup_key.scope().as_str().starts_with("http:")
        && history.stored.is_none()
        && history.key.as_ref().is_none_or(|key| key.state == State::Released);
    if command.is_some() || is_idle_request {
        suggest_for_steps(dedup_key, &history.steps);
    }
    if let Some(command) = command {
        errln!("\nTo run it again once the cause is fixed:\n{command}");
    }
    Ok(())
}

/// Says how to resolve the steps whose effect is unknown, if there are any.
fn suggest_for_steps(key: &DedupKey, steps: &[StepInfo]) {
    let Some(step) = steps.iter().find(|step| step.has_unknown_effect()) else { return };
    let [scope, id, name] = [key.scope().as_str(), key.id().as_str(), step.name.as_str()].map(shell_word);
    errln!(
        "\nIf the step took effect, record its result:\n  einmal complete-step {scope} {id} {name} --result JSON"
    );
    errln!("If it had no effect, first allow it to run again:\n  einmal force {scope} {id}");
}

/// Returns the labelled values of an entry without a record: an outbox message, or a job that has not run yet.
fn entry_fields(entry: &QueueEntry, now: Timestamp) -> Vec<(&'static str, String)> {
    let at = |at: Option<Timestamp>| at.map(|at| format!("{} ({})", local_time(at), relative_time(at, now)));
    let fields = [
        ("state", Some(queue::state_label(entry))),
        ("next attempt", at(entry.due_at)),
        ("failed attempts", (entry.failed_attempts > 0).then(|| entry.failed_attempts.to_string())),
        ("waiting since", at(entry.since)),
    ];
    fields.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
}

/// Returns the labelled values of a key.
fn fields(key: &Key, held: Option<String>) -> Vec<(&'static str, String)> {
    let at =
        |at: Option<Timestamp>| at.map(|at| format!("{} ({})", local_time(at), relative_time(at, key.now)));
    let count = |count: u32| (count > 0).then(|| count.to_string());
    let state = if is_cancelled(key) { "cancelled" } else { state_label(key.state) };
    let fields = [
        ("state", held.or_else(|| Some(state.to_owned()))),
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
