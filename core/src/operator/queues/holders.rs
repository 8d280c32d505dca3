//! Names the dead letters that hold their keys, because only an operator can end such a wait.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt;
use std::time::Duration;

use super::blocked::BlockedScan;
use super::{Retries, StoredEntry, key_in_queue, shell_word, user_queue};
use crate::error::StoreError;
use crate::message::id::DedupKey;
use crate::operator::{Operator, Result};
use crate::store::missing_response;
use crate::store::queue::{ListKind, Listed, QueueName};

/// The most dead letters of one queue that are named.
const MAX_NAMED: usize = 5;
/// How often the log repeats that a dead letter holds its key.
const REMINDER_INTERVAL: Duration = Duration::from_secs(600);
const PAGE_LEN: usize = 256;
pub(crate) const HOLDER_ADVICE: &str =
    "a key continues when its dead letter is redriven or archived, and `einmal stats` names that dead letter";

/// A dead letter that holds its key. `Display` says how to release the key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Holder {
    pub(crate) key: DedupKey,
    /// The number of messages that wait behind it. For jobs, it can be too low.
    pub(crate) followers: u64,
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (scope, id) = (self.key.scope().as_str(), self.key.id().as_str());
        let filter = format!("--scope {} --id {}", shell_word(scope), shell_word(id));
        let waiting = match self.followers {
            1 => "1 message waits".to_owned(),
            count => format!("{count} messages wait"),
        };
        write!(
            f,
            "The dead letter {id:?} holds its key, and {waiting} behind it. Fix the cause and run `einmal redrive \
             {filter}`, or skip it with `einmal archive {filter}`."
        )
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
    pub(crate) fn update(&mut self, retries: &Retries, now: Duration) {
        self.0.retain(|_, logged_at| now < *logged_at + REMINDER_INTERVAL);
        for holder in &retries.holders {
            self.0.entry(holder.key.clone()).or_insert_with(|| {
                tracing::warn!(queue = retries.counts.queue, "{holder}");
                now
            });
        }
    }
}

impl Retries {
    /// Counts `holder`, and retains it if it is among those with the most followers.
    pub(super) fn add_holder(&mut self, holder: Holder) {
        self.counts.dead_letters += 1;
        self.holders.push(holder);
        self.holders.sort_by_key(|holder| Reverse(holder.followers));
        self.holders.truncate(MAX_NAMED);
    }
}

/// Describes the dead letters that hold the most messages, and says if there are more.
#[must_use]
pub fn describe_holders(retries: &Retries) -> Vec<String> {
    let others = retries.counts.dead_letters.saturating_sub(retries.holders.len() as u64);
    let queue = shell_word(&retries.counts.queue);
    let more =
        (others > 0).then(|| format!("`einmal queue list {queue}` shows {others} more that hold a key."));
    retries.holders.iter().map(Holder::to_string).chain(more).collect()
}

/// Describes the dead letters of `queue` that hold their keys, from a sample that is small enough to read every second.
///
/// # Errors
/// When the store fails, or the queue's name is invalid.
pub async fn sample_holders(operator: &Operator, queue: &str) -> Result<Vec<String>> {
    let all = operator.store.all_counts().await?;
    Ok(describe_holders(&operator.sample_retries(&all, &user_queue(queue)?).await?))
}

impl Operator {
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

    /// Updates `known`, which has a summary of each dead letter of `queue` by its number. If the store can list numbers,
    /// only new dead letters are read.
    pub(crate) async fn refresh_dead_letters<T: Send>(
        &self,
        queue: &QueueName,
        known: &mut BTreeMap<u64, T>,
        summarize: fn(&Listed) -> T,
    ) -> Result<(), StoreError> {
        let Some(mut numbers) = self.numbers(queue).await? else {
            let mut rows = self.store.rows(queue.clone(), ListKind::Dead);
            known.clear();
            while let Some(row) = rows.next().await? {
                known.insert(row.number, summarize(&row));
            }
            return Ok(());
        };
        known.retain(|number, _| numbers.binary_search(number).is_ok());
        numbers.retain(|number| !known.contains_key(number));
        let mut done = 0;
        while done < numbers.len() {
            let page = numbers.iter().skip(done).take(PAGE_LEN).copied().collect();
            let rows = self.call(self.queue()?.read_dead_letters(queue, page)).await?;
            let rows = rows.filter(|rows| !rows.is_empty()).ok_or_else(missing_response)?;
            done += rows.len();
            known.extend(rows.into_iter().flatten().map(|row| (row.number, summarize(&row))));
        }
        Ok(())
    }
}
