//! Names the dead letters that hold their keys, because only an operator can end such a wait.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt;
use std::time::Duration;

use super::blocked::BlockedScan;
use super::{QueueEntry, Retries, StoredEntry, key_in_queue, shell_word, user_queue};
use crate::claim::{Phase, Record};
use crate::error::StoreError;
use crate::message::id::{DedupKey, MessageId, Scope};
use crate::message::stand_in::StandInId;
use crate::operator::exclusions::Exclusions;
use crate::operator::search::Query;
use crate::operator::{DeadLetterInfo, DeadLetterKind, Filter, Operator, Result};
use crate::queue_format::FOREIGN;
use crate::store::missing_response;
use crate::store::queue::{Counts, Listed, QueueName};
use crate::store::system_tables::find;

/// The most dead letters of one queue that are named.
const MAX_NAMED: usize = 5;
/// How often the log repeats that a dead letter holds its key.
const REMINDER_INTERVAL: Duration = Duration::from_secs(600);
const PAGE_LEN: usize = 256;
/// The most dead letters with the ID of one holder that are read.
const MAX_SAME_ID: usize = 16;
const HOLDER_ADVICE: &str = "a key continues when its dead letter is redriven or archived, and `einmal queue retries` \
    prints the `einmal redrive` and `einmal archive` commands for that";
const CORRECTION_ADVICE: &str = "If a dead letter's data is wrong, add `--replace-payload FILE` to its redrive. A \
    correction with a new ID would run after the held messages.";

/// Returns the advice of a health issue. `holds_new_keys` is the component's setting `dead_letter_holds_key`.
pub(crate) fn holder_advice(holds_new_keys: bool) -> String {
    if holds_new_keys {
        return HOLDER_ADVICE.to_owned();
    }
    format!(
        "`dead_letter_holds_key` is off here, but that releases no key that is already held, so new messages of those \
         keys still wait; {HOLDER_ADVICE}"
    )
}

/// A dead letter that holds its key. `Display` says how to release the key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Holder {
    key: DedupKey,
    /// The number of messages that wait behind it. For jobs, it can be too low.
    pub(super) followers: u64,
    exclusions: Exclusions,
    /// Whether its message is in a queue again, and has no outcome yet.
    is_running: bool,
}

impl Holder {
    fn describe_state(&self) -> String {
        let id = self.key.id().as_str();
        let waiting = match self.followers {
            1 => "1 message waits".to_owned(),
            count => format!("{count} messages wait"),
        };
        let state = match self.is_running {
            true => "is running again. It holds its key until it succeeds",
            false => "holds its key",
        };
        format!("The dead letter {id:?} {state}, and {waiting} behind it.")
    }
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let id = self.key.id().as_str();
        let scope_word = shell_word(self.key.scope().as_str());
        let id_word = shell_word(id);
        let filter = format!("--scope {scope_word} --id {id_word}");
        f.write_str(&self.describe_state())?;
        if self.is_running {
            return write!(
                f,
                " To skip it, run `einmal fail {scope_word} {id_word}`, and then `einmal archive {filter}`."
            );
        }
        write!(
            f,
            " Fix the cause and run `einmal redrive {filter}{}`, or skip it with `einmal archive {filter}`.",
            self.exclusions.flags()
        )?;
        if StandInId::parse(id).is_some() {
            write!(
                f,
                " Its message has no ID, so fix the consumer's ID setting first, or add `--as ID` to the redrive."
            )?;
        }
        self.exclusions.warning().map_or(Ok(()), |warning| write!(f, " {warning}"))
    }
}

fn is_running(record: &Record) -> bool {
    record.is_accepted() && matches!(record.phase, Phase::Released { .. } | Phase::InProgress { .. })
}

/// Returns the key of the placeholder that stands for `dead_letter`, if that can hold an ordering key.
#[must_use]
pub fn holder_key(dead_letter: &DeadLetterInfo) -> Option<DedupKey> {
    match &dead_letter.key {
        _ if dead_letter.is_archived => None,
        // A conflict has the key of another message.
        Some(key) => (dead_letter.kind == DeadLetterKind::Operation).then(|| key.clone()),
        None => {
            Some(DedupKey::new(Scope::stored(&dead_letter.scope)?, MessageId::new(&dead_letter.id).ok()?))
        }
    }
}

impl StoredEntry {
    /// Returns the key by which operators name the dead letter, if this entry is its placeholder.
    pub(super) fn holder_key(&self, queue: &QueueName) -> Option<DedupKey> {
        self.is_placeholder()
            .then(|| self.claimed_key.clone().or_else(|| key_in_queue(queue, &self.listed)))?
    }
}

/// When the log last named each dead letter that holds its key.
#[derive(Default)]
pub(crate) struct HolderLog(HashMap<DedupKey, Duration>);

impl HolderLog {
    /// `has_hook` is whether the caller's dead letters make jobs. It spares a worker the search of its dead letters.
    pub(crate) fn update(&mut self, retries: &Retries, has_hook: bool, now: Duration) {
        self.0.retain(|_, logged_at| now < *logged_at + REMINDER_INTERVAL);
        let exclusions = Exclusions { is_hooked: has_hook, ..Exclusions::default() };
        let correction = retries.correction_advice().map(|advice| format!(" {advice}")).unwrap_or_default();
        for holder in &retries.holders {
            self.0.entry(holder.key.clone()).or_insert_with(|| {
                let holder = Holder { exclusions, ..holder.clone() };
                tracing::warn!(queue = retries.counts.queue, "{holder}{correction}");
                now
            });
        }
    }
}

impl Retries {
    /// Retains the dead letter of `key` if it is among those with the most followers.
    pub(super) fn add_holder(&mut self, key: DedupKey, followers: u64) {
        self.holders.push(Holder { key, followers, exclusions: Exclusions::default(), is_running: false });
        self.holders.sort_by_key(|holder| Reverse(holder.followers));
        self.holders.truncate(MAX_NAMED);
    }

    fn describe_other_holders(&self) -> Option<String> {
        let others = self.counts.holding.saturating_sub(self.holders.len() as u64);
        let queue = shell_word(&self.counts.queue);
        (others > 0).then(|| format!("`einmal queue list {queue} --state holding` shows {others} more."))
    }

    /// The payload of an outbox message can't be replaced.
    fn correction_advice(&self) -> Option<&'static str> {
        let has_dead_letter = self.holders.iter().any(|holder| !holder.is_running);
        (has_dead_letter && !self.counts.is_destination).then_some(CORRECTION_ADVICE)
    }
}

/// Describes the dead letters that hold the most messages, each with the commands that release its key.
#[must_use]
pub fn describe_holders(retries: &Retries) -> Vec<String> {
    let correction = retries.correction_advice().map(str::to_owned);
    retries
        .holders
        .iter()
        .map(Holder::to_string)
        .chain(retries.describe_other_holders())
        .chain(correction)
        .collect()
}

/// Names the dead letters of `queues` that hold their keys, and says once what to do. Its samples are small enough to
/// read every second.
///
/// # Errors
/// When the store fails.
pub async fn sample_holders(operator: &Operator, queues: &[&str]) -> Result<Vec<String>> {
    let all = operator.store.all_counts().await?;
    let mut lines = Vec::new();
    let mut advice = None;
    let mut correction = None;
    for queue in queues {
        let mut retries = match operator.sample_retries(&all, &user_queue(queue)?).await {
            Ok(retries) => retries,
            Err(error) => {
                lines.push(format!("The held keys of {queue:?} can't be read: {error}."));
                continue;
            }
        };
        operator.inspect_holders(&mut retries).await;
        lines.extend(retries.holders.iter().map(Holder::describe_state));
        lines.extend(retries.describe_other_holders());
        advice = advice.or_else(|| retries.holders.first().map(|_| format!("What to do: {HOLDER_ADVICE}.")));
        correction = correction.or(retries.correction_advice());
    }
    lines.extend(advice.into_iter().chain(correction.map(str::to_owned)));
    Ok(lines)
}

impl Operator {
    /// Finds out which commands work for each named holder. A damaged record must not hide the other holders.
    pub(super) async fn inspect_holders(&self, retries: &mut Retries) {
        // An outbox message has no record, and nothing excludes it from a redrive.
        if retries.counts.is_destination {
            return;
        }
        for holder in &mut retries.holders {
            if let Err(error) = Box::pin(self.inspect_holder(holder)).await {
                tracing::debug!(key = %holder.key, %error, "a holding dead letter can't be read");
            }
        }
    }

    async fn inspect_holder(&self, holder: &mut Holder) -> Result<()> {
        holder.is_running = self.call(self.store.get(&holder.key)).await?.as_ref().is_some_and(is_running);
        let scope = Some(holder.key.scope().as_str().to_owned());
        let ids = vec![holder.key.id().as_str().to_owned()];
        let mut found = self.dead_letters(&Filter { scope, ids, ..Filter::default() }, MAX_SAME_ID).await?;
        found.retain(|dead_letter| holder_key(dead_letter).is_some());
        if let Some(newest) = found.iter().max_by_key(|dead_letter| dead_letter.at) {
            holder.exclusions = Exclusions::new(newest, self.now());
        }
        Ok(())
    }

    /// Gives each placeholder among `entries` the error and the attempts of its dead letter, because its own say nothing.
    pub(super) async fn describe_placeholders(&self, entries: &mut [QueueEntry]) -> Result<(), StoreError> {
        let keys = entries.iter().filter_map(|entry| entry.holder_key.as_ref());
        let ids: Vec<_> = keys.map(|key| key.id().as_str().to_owned()).collect();
        if ids.is_empty() {
            return Ok(());
        }
        let operator = Self { content: None, omits_payloads: true, ..self.clone() };
        let filter = Filter { ids, ..Filter::default() };
        let matches = Box::pin(operator.find_matches(&Query::new(&filter))).await?;
        let mut found = Box::pin(operator.read_list(matches)).await?;
        found.sort_by_key(|dead_letter| dead_letter.at);
        let newest: HashMap<_, _> =
            found.iter().filter_map(|found| Some((holder_key(found)?, found))).collect();
        for entry in entries {
            if let Some(dead_letter) = entry.holder_key.as_ref().and_then(|key| newest.get(key)) {
                entry.last_error =
                    Some(dead_letter.error.clone().unwrap_or_else(|| dead_letter.reason.clone()));
                entry.failed_attempts = dead_letter.attempts;
            }
        }
        Ok(())
    }

    /// Returns the [keys](StoredEntry::holder_key) of all dead letters of `queue` that hold an ordering key.
    pub(in crate::operator) async fn holder_keys(
        &self,
        queue: &QueueName,
    ) -> Result<HashSet<DedupKey>, StoreError> {
        let mut keys = HashSet::new();
        let mut scan = BlockedScan::unlimited(self, queue);
        while let Some(page) = scan.next().await? {
            keys.extend(page.iter().filter_map(|first| first.holder_key(queue)));
        }
        Ok(keys)
    }

    /// Returns how many dead letters of `queue` hold no key. With very many blocked keys, the number can be too low.
    pub(crate) async fn count_non_holders(
        &self,
        all: &[Counts],
        queue: &QueueName,
    ) -> Result<u64, StoreError> {
        let by_reason = find(all, queue).into_iter().flat_map(|counts| &counts.dead);
        // These include the backups of messages that are still being handled.
        let dead: u64 = by_reason.filter(|(reason, _)| *reason != FOREIGN).map(|(_, count)| count).sum();
        if dead == 0 {
            return Ok(0);
        }
        let counts = self.sample_retries(all, queue).await?.counts;
        let holders = match counts.is_estimate {
            true => self.call(self.queue()?.count_blocked_keys(queue)).await?,
            false => counts.holding,
        };
        Ok(dead.saturating_sub(holders))
    }

    /// Updates `known`, which has a summary of each dead letter of `queue` by its number. Only new dead letters
    /// are read.
    pub(crate) async fn refresh_dead_letters<T: Send>(
        &self,
        queue: &QueueName,
        known: &mut BTreeMap<u64, T>,
        summarize: fn(&Listed) -> T,
    ) -> Result<(), StoreError> {
        let mut numbers = self.numbers(queue).await?;
        known.retain(|number, _| numbers.binary_search(number).is_ok());
        numbers.retain(|number| !known.contains_key(number));
        let mut done = 0;
        while done < numbers.len() {
            let page = numbers.iter().skip(done).take(PAGE_LEN).copied().collect();
            let rows = self.call(self.queue()?.read_dead_letters(queue, page)).await?;
            if rows.is_empty() {
                return Err(missing_response());
            }
            done += rows.len();
            known.extend(rows.into_iter().flatten().map(|row| (row.number, summarize(&row))));
        }
        Ok(())
    }
}
