//! Resolves an ID to its queue and its entry, for every kind of waiting message.
//!
//! No store indexes entries by ID. The first entries of blocked keys are searched first, because only they can have
//! failed. Any other entry is found by reading its queue.

use std::collections::HashSet;

use serde::Serialize;
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_64;

use super::blocked::BlockedScan;
use super::{Inspected, MAX_PAGE_SIZE, QueueEntry, StoredEntry, from_hex, key_in_queue};
use crate::claim::{Phase, Record};
use crate::error::{InvalidSetting, StoreError};
use crate::message::id::{DedupKey, MessageId, Scope};
use crate::operator::{KeyHistory, Operator, Result};
use crate::queue_format::{entry_id, sent_entry_id};
use crate::store::queue::{NoteRequest, QueueName};
use crate::store::system_tables::{is_consumer_queue, is_internal, is_job_queue, is_queue_of};

pub(in crate::operator) const NOT_RUN_YET: &str =
    "it has not run yet, so it has no backoff; `einmal queue run-now` skips a job's delay";
const HELD: &str = "it is held behind an earlier message of its ordering key; resolve that message first";

/// A message or job that waits in the store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct StoredMessage {
    /// The name of its queue.
    pub queue: String,
    /// Its entry, if it waits for a retry. A message with an ordering key is searched among 10,000 blocked keys.
    pub entry: Option<QueueEntry>,
    /// Its entry, whatever it waits for.
    #[serde(skip)]
    any_entry: Option<QueueEntry>,
}

/// Returns the entry of a message, whatever it waits for. It is `None` if the queue was too long to search.
#[must_use]
pub const fn entry_of(message: &StoredMessage) -> Option<&QueueEntry> {
    message.any_entry.as_ref()
}

/// Returns whether `message` is a job that is scheduled for later, and has not failed.
pub(in crate::operator) fn is_delayed(message: &StoredMessage) -> bool {
    entry_of(message).is_some_and(|entry| entry.since.is_none() && entry.last_error.is_none())
}

/// Returns why a message with this `history` can't be [released](crate::operator::Decision::Release), if it is held or
/// delayed.
#[must_use]
pub fn refusal_to_release(history: &KeyHistory) -> Option<String> {
    let stored = history.stored.as_ref()?;
    match &entry_of(stored)?.held_by {
        Some(holder) => Some(format!(
            "it is held by {holder:?}, an earlier message of its ordering key; resolve that message first"
        )),
        None => is_delayed(stored).then(|| NOT_RUN_YET.to_owned()),
    }
}

/// The result of [`find_waiting`].
#[derive(Debug, Default)]
pub struct WaitingMessages {
    /// The matches. The key of an outbox message has its destination as the scope.
    pub found: Vec<(DedupKey, StoredMessage)>,
    /// The queues that may have a match, but were too long to read.
    pub unread_queues: Vec<String>,
    /// The queues that were read to their end, and have no match.
    without_match: Vec<QueueName>,
}

impl WaitingMessages {
    /// Returns the [history](Operator::history) of `key`, which has the ID that this search was for. It searches a
    /// queue again only if that has a match in another scope.
    ///
    /// # Errors
    /// When the store fails.
    pub async fn history(&self, operator: &Operator, key: &DedupKey) -> Result<KeyHistory> {
        operator.history_after(self, key).await
    }
}

/// A waiting message that was sent through the outbox, and has no record.
pub(in crate::operator) enum Sent {
    ToDestination,
    ToWorker { refusal_to_fail: Option<&'static str> },
}

/// How much one search may still read of the queues, beyond the first entries of their blocked keys.
struct ReadLimit {
    entries: usize,
    bytes: usize,
}

impl ReadLimit {
    const NOTHING: Self = Self { entries: 0, bytes: 0 };
    const DEFAULT: Self = Self { entries: 10_000, bytes: 64 << 20 };
    const EVERYTHING: Self = Self { entries: usize::MAX, bytes: usize::MAX };
}

enum Search {
    Found(Box<StoredEntry>),
    Absent,
    LimitReached,
}

/// Finds the waiting messages with `id` that have no record to lead to them: outbox messages, and jobs that were sent
/// through the outbox. With `reads_everything`, it reads all queues to their end, and so finds every kind.
///
/// # Errors
/// When the store fails.
pub async fn find_waiting(
    operator: &Operator,
    scope: Option<&Scope>,
    id: &MessageId,
    reads_everything: bool,
) -> Result<WaitingMessages> {
    let mut limit = if reads_everything { ReadLimit::EVERYTHING } else { ReadLimit::DEFAULT };
    let mut waiting = WaitingMessages::default();
    for queue in operator.queues_with_entries().await? {
        if !reads_everything && !may_hold_sent(&queue, scope, id) {
            continue;
        }
        match operator.search_queue(&queue, scope, id, &mut limit).await? {
            Search::Found(stored) => {
                let key = stored.lookup_key(&queue);
                let message = operator.describe(&queue, Some(*stored)).await?;
                waiting.found.extend(key.map(|key| (key, message)));
            }
            Search::Absent => waiting.without_match.push(queue),
            Search::LimitReached => waiting.unread_queues.push(queue.to_string()),
        }
    }
    Ok(waiting)
}

/// Returns whether `queue` can hold a message or job with this ID that was sent through the outbox.
fn may_hold_sent(queue: &QueueName, scope: Option<&Scope>, id: &MessageId) -> bool {
    // A job can have a scope of its own, and an outbox message always has a UUID.
    let is_named = scope.is_none_or(|scope| scope.as_str() == queue.as_str());
    is_job_queue(queue) || is_named && !is_consumer_queue(queue) && Uuid::try_parse(id.as_str()).is_ok()
}

impl StoredEntry {
    /// Returns the key by which an operator asks for the entry.
    pub(super) fn lookup_key(&self, queue: &QueueName) -> Option<DedupKey> {
        self.key.clone().or_else(|| key_in_queue(queue, &self.listed))
    }
}

impl Operator {
    /// Returns where `key` waits, if it does. `record` is the key's record, and `earlier` is a search for its ID.
    pub(in crate::operator) async fn stored_message(
        &self,
        key: &DedupKey,
        record: Option<&Record>,
        earlier: &WaitingMessages,
    ) -> Result<Option<StoredMessage>> {
        if let Some((_, message)) = earlier.found.iter().find(|(found, _)| found == key) {
            return Ok(Some(message.clone()));
        }
        let Some((queue, stored)) = self.locate(key, record, ReadLimit::DEFAULT, earlier).await? else {
            return Ok(None);
        };
        Ok(Some(self.describe(&queue, stored).await?))
    }

    /// Returns what waits under `key`, which has no record.
    pub(in crate::operator) async fn find_sent(&self, key: &DedupKey) -> Result<Option<Sent>, StoreError> {
        // A change must not miss its message, so it reads on where a query would stop.
        let located = self.locate(key, None, ReadLimit::EVERYTHING, &WaitingMessages::default()).await?;
        let Some((_, Some(stored))) = located else { return Ok(None) };
        Ok(Some(match stored.is_for_destination() {
            true => Sent::ToDestination,
            false => Sent::ToWorker { refusal_to_fail: stored.refusal_to_fail(None) },
        }))
    }

    /// Like [`refusal_to_release`] for a key with this `record`, but it reads a queue of any length.
    pub(in crate::operator) async fn check_release(
        &self,
        key: &DedupKey,
        record: &Record,
    ) -> Result<Option<&'static str>, StoreError> {
        if !record.is_accepted() {
            return Ok(None);
        }
        let located =
            self.locate(key, Some(record), ReadLimit::EVERYTHING, &WaitingMessages::default()).await?;
        let Some((queue, Some(stored))) = located else { return Ok(None) };
        if !stored.delay.is_zero() && !stored.awaits_retry() {
            return Ok(Some(NOT_RUN_YET));
        }
        Ok(self.place_in_order(&queue, stored).await?.1.map(|_| HELD))
    }

    /// Makes `key` due if it is the first entry of a blocked key, so that a worker sees a change to its record.
    pub(in crate::operator) async fn wake_message(
        &self,
        key: &DedupKey,
        record: Option<&Record>,
    ) -> Result<(), StoreError> {
        let located = self.locate(key, record, ReadLimit::NOTHING, &WaitingMessages::default()).await?;
        let Some((queue, Some(first))) = located else { return Ok(()) };
        self.wake_keys(&queue, vec![first.order()]).await
    }

    /// Returns the queue in which `key` waits, and its entry unless `limit` was reached first.
    async fn locate(
        &self,
        key: &DedupKey,
        record: Option<&Record>,
        mut limit: ReadLimit,
        earlier: &WaitingMessages,
    ) -> Result<Option<(QueueName, Option<StoredEntry>)>, StoreError> {
        if record.is_some_and(|record| matches!(record.phase, Phase::Completed(_) | Phase::Failed(_))) {
            return Ok(None);
        }
        // Only an entry that was stored together with its key has a note.
        let has_note = record.is_some_and(Record::is_accepted)
            && self.has_queue()
            && self.call(self.queue()?.note(entry_id(key), NoteRequest::Read)).await?.is_some();
        let is_own = |queue: &QueueName| has_note && is_queue_of(queue.as_str(), key.scope());
        let mut queues = self.queues_with_entries().await?;
        queues.retain(|queue| is_own(queue) || may_hold_sent(queue, Some(key.scope()), key.id()));
        queues.retain(|queue| !earlier.without_match.contains(queue));
        queues.sort_by_key(|queue| !is_queue_of(queue.as_str(), key.scope()));
        for queue in queues {
            let scope = Some(key.scope());
            let search = if earlier.unread_queues.iter().any(|unread| unread == queue.as_str()) {
                // The earlier search may have had no scope, which this direct lookup needs.
                let is_wanted = |stored: &StoredEntry| stored.lookup_key(&queue).as_ref() == Some(key);
                let first = self.find_unordered(&queue, scope, key.id().as_str(), is_wanted).await?;
                first.map_or(Search::LimitReached, |first| Search::Found(Box::new(first)))
            } else {
                self.search_queue(&queue, scope, key.id(), &mut limit).await?
            };
            match search {
                Search::Found(stored) => return Ok(Some((queue, Some(*stored)))),
                Search::LimitReached if is_own(&queue) => return Ok(Some((queue, None))),
                _ => {}
            }
        }
        Ok(None)
    }

    /// Returns the queues that have waiting entries, the shortest first.
    pub(super) async fn queues_with_entries(&self) -> Result<Vec<QueueName>, StoreError> {
        let mut all = self.store.all_counts().await?;
        all.retain(|counts| counts.waiting > 0 && !is_internal(&counts.queue));
        all.sort_by_key(|counts| counts.waiting);
        Ok(all.into_iter().map(|counts| counts.queue).collect())
    }

    async fn search_queue(
        &self,
        queue: &QueueName,
        scope: Option<&Scope>,
        id: &MessageId,
        limit: &mut ReadLimit,
    ) -> Result<Search, StoreError> {
        let is_wanted = |stored: &StoredEntry| {
            let key = stored.lookup_key(queue);
            key.is_some_and(|key| key.id() == id && scope.is_none_or(|scope| scope == key.scope()))
        };
        if let Some(first) = self.find_first(queue, scope, id.as_str(), is_wanted).await? {
            // A redriven message has the ID of its placeholder, and the operator means the message.
            let is_message = |stored: &StoredEntry| is_wanted(stored) && !stored.is_placeholder();
            let redriven = match first.is_placeholder() {
                true => self.find_first(queue, scope, id.as_str(), is_message).await?,
                false => None,
            };
            return Ok(Search::Found(Box::new(redriven.unwrap_or(first))));
        }
        let mut cursor = None;
        while limit.entries > 0 && limit.bytes > 0 {
            let page = self.read_entries(queue, &mut cursor, limit.entries).await?;
            let bytes = page.iter().map(|stored| stored.listed.body.len()).sum();
            limit.entries = limit.entries.saturating_sub(page.len().max(1));
            limit.bytes = limit.bytes.saturating_sub(bytes);
            if let Some(stored) = page.into_iter().find(is_wanted) {
                return Ok(Search::Found(Box::new(stored)));
            }
            if cursor.is_none() {
                return Ok(Search::Absent);
            }
        }
        Ok(Search::LimitReached)
    }

    /// Searches the first entries of the blocked keys.
    async fn find_first(
        &self,
        queue: &QueueName,
        scope: Option<&Scope>,
        id: &str,
        is_wanted: impl Fn(&StoredEntry) -> bool + Copy + Send,
    ) -> Result<Option<StoredEntry>, StoreError> {
        match self.find_unordered(queue, scope, id, is_wanted).await? {
            None => BlockedScan::for_query(self, queue, None).find(is_wanted).await,
            found => Ok(found),
        }
    }

    /// Finds a failed entry without an ordering key. It blocks the hash of its own ID, so it needs no scan.
    async fn find_unordered(
        &self,
        queue: &QueueName,
        scope: Option<&Scope>,
        id: &str,
        is_wanted: impl Fn(&StoredEntry) -> bool + Send,
    ) -> Result<Option<StoredEntry>, StoreError> {
        let key = scope.zip(MessageId::new(id).ok()).map(|(scope, id)| DedupKey::new(scope.clone(), id));
        let as_job =
            key.iter().flat_map(|key| [entry_id(key), sent_entry_id(key)]).map(|id| xxh3_64(id.as_bytes()));
        let as_message = Uuid::try_parse(id).ok().map(|id| xxh3_64(id.as_bytes()));
        let orders: Vec<_> = as_job.chain(as_message).collect();
        let firsts = self.first_entries(queue, &orders).await?;
        Ok(firsts.into_iter().flatten().find(is_wanted))
    }

    async fn describe(&self, queue: &QueueName, stored: Option<StoredEntry>) -> Result<StoredMessage> {
        let mut message = StoredMessage { queue: queue.to_string(), entry: None, any_entry: None };
        if let Some(stored) = stored {
            let store_time = self.call(self.store.store_time()).await?;
            let Inspected { stored, mut entry, .. } =
                self.inspect_entry(queue, stored, store_time, &HashSet::new()).await?;
            self.describe_placeholders(std::slice::from_mut(&mut entry)).await?;
            message.entry = (stored.block.is_some() && stored.awaits_retry()).then(|| entry.clone());
            message.any_entry = Some(entry);
        }
        Ok(message)
    }

    /// Finds an entry of `queue` by its handle, or by its ID, which may read the whole queue.
    pub(super) async fn find_entry(&self, queue: &QueueName, name: &str) -> Result<Option<Inspected>> {
        let handle = name.split_once('.').and_then(|(id, hint)| Some((Uuid::try_parse(id).ok()?, hint)));
        let (id, hint) = handle.unzip();
        let has_handle =
            |stored: &StoredEntry| id.is_some_and(|id| id.as_bytes() == stored.listed.id.as_bytes());
        // Only a queue of jobs has several scopes, which can use the same ID.
        let has_unique_id = |stored: &StoredEntry| is_consumer_queue(queue) || stored.key.is_none();
        // A redriven message has the ID of its placeholder, and the operator means the message.
        let is_certain = |stored: &StoredEntry| {
            has_handle(stored) && !stored.is_outbox_placeholder()
                || has_unique_id(stored) && stored.id() == name && !stored.is_placeholder()
        };
        let mut found = None;
        if let Some(order) = hint.and_then(|hint| hint.strip_prefix('k')?.parse().ok()) {
            found = self.first_entry(queue, order).await?.filter(has_handle);
        } else if id.is_none() && !is_job_queue(queue) {
            found = self.find_first(queue, None, name, is_certain).await?;
        } else if let Some(start) = hint.and_then(from_hex).filter(|start| !start.is_empty()) {
            // The cursor is only a hint. If the store fails, the search below reports that.
            let page = self.read_entries(queue, &mut Some(start), MAX_PAGE_SIZE).await;
            found = page.unwrap_or_default().into_iter().find(has_handle);
        }
        let mut cursor = None;
        while !found.as_ref().is_some_and(is_certain) {
            let page = self.read_entries(queue, &mut cursor, MAX_PAGE_SIZE).await?;
            for stored in page.into_iter().filter(|stored| has_handle(stored) || stored.id() == name) {
                if found.as_ref().is_some_and(|first| first.key != stored.key) {
                    let problem = "matches jobs of several scopes; pass its handle";
                    return Err(InvalidSetting::new("entry", problem).into());
                }
                // A job can be sent through the outbox twice, and the operator means the one that is retrying.
                let is_better = |first: &StoredEntry| {
                    !stored.is_placeholder() && (first.is_placeholder() || !first.awaits_retry())
                };
                if found.as_ref().is_none_or(is_better) {
                    found = Some(stored);
                }
            }
            if cursor.is_none() {
                break;
            }
        }
        let Some(stored) = found else { return Ok(None) };
        let in_flight = self.deliveries_in_flight(queue).await?;
        let store_time = self.call(self.store.store_time()).await?;
        Ok(Some(self.inspect_entry(queue, stored, store_time, &in_flight).await?))
    }
}
