//! Names the dead letters that hold their keys, because only an operator can end such a wait.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt;
use std::time::Duration;

use super::blocked::BlockedScan;
use super::{Retries, StoredEntry, key_in_queue, shell_word, user_queue};
use crate::claim::{Phase, Record};
use crate::error::StoreError;
use crate::message::id::DedupKey;
use crate::message::stand_in::StandInId;
use crate::operator::exclusions::Exclusions;
use crate::operator::{DeadLetterKind, Filter, Operator, Result};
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

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let id = self.key.id().as_str();
        let scope_word = shell_word(self.key.scope().as_str());
        let id_word = shell_word(id);
        let filter = format!("--scope {scope_word} --id {id_word}");
        let waiting = match self.followers {
            1 => "1 message waits".to_owned(),
            count => format!("{count} messages wait"),
        };
        if self.is_running {
            return write!(
                f,
                "The dead letter {id:?} is running again. It holds its key until it succeeds, and {waiting} behind it. \
                 To skip it, run `einmal fail {scope_word} {id_word}`, and then `einmal archive {filter}`."
            );
        }
        write!(
            f,
            "The dead letter {id:?} holds its key, and {waiting} behind it. Fix the cause and run `einmal redrive \
             {filter}{}`, or skip it with `einmal archive {filter}`.",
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

    /// The payload of an outbox message can't be replaced.
    fn correction_advice(&self) -> Option<&'static str> {
        let has_dead_letter = self.holders.iter().any(|holder| !holder.is_running);
        (has_dead_letter && !self.counts.is_destination).then_some(CORRECTION_ADVICE)
    }
}

/// Describes the dead letters that hold the most messages, and says if there are more.
#[must_use]
pub fn describe_holders(retries: &Retries) -> Vec<String> {
    let others = retries.counts.holding.saturating_sub(retries.holders.len() as u64);
    let queue = shell_word(&retries.counts.queue);
    let more =
        (others > 0).then(|| format!("`einmal queue list {queue} --state holding` shows {others} more."));
    let correction = retries.correction_advice().map(str::to_owned);
    retries.holders.iter().map(Holder::to_string).chain(more).chain(correction).collect()
}

/// Describes the dead letters of `queue` that hold their keys, from a sample that is small enough to read every second.
///
/// # Errors
/// When the store fails, or the queue's name is invalid.
pub async fn sample_holders(operator: &Operator, queue: &str) -> Result<Vec<String>> {
    let all = operator.store.all_counts().await?;
    let mut retries = operator.sample_retries(&all, &user_queue(queue)?).await?;
    operator.inspect_holders(&mut retries).await;
    Ok(describe_holders(&retries))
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
        // A conflict has the same ID.
        found
            .retain(|dead_letter| dead_letter.kind == DeadLetterKind::Operation || dead_letter.key.is_none());
        if let Some(newest) = found.iter().max_by_key(|dead_letter| dead_letter.at) {
            holder.exclusions = Exclusions::new(newest, self.now());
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
