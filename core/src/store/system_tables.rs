//! Einmal's own records, such as the audit log, stored in queues whose names start with `einmal:`. Also has the names
//! of other queues that Einmal creates, and a cursor over any queue's entries.
//!
//! A queue's dead-letter list is used as a table, because rows can be appended, listed in order and removed, and no
//! consumer takes them. This way, stores need no extra code for these records. Existing stores contain these names and
//! encodings, so they must not change.
//!
//! | queue | one row is | encoding |
//! |---|---|---|
//! | `einmal:audit` | an operator's action | JSON |
//! | `einmal:logouts` | the hash of a session of the admin page that a logout has ended | JSON |
//! | `einmal:watchers` | a request for worker reports | JSON `null` |
//! | `einmal:reports` | the status of one worker | JSON |
//! | `einmal:endpoints` | the status of the webhooks in wait mode, the HTTP routes and the stopped consumers of one process | JSON |
//! | `einmal:deliveries` | the messages that one relay is delivering to one destination | JSON |
//! | `einmal:held-jobs` | the consumers for which the due jobs of one worker wait | JSON |
//! | `einmal:checkpoints` | a broker's counters, from which a worker derives the discarded messages | JSON |
//! | `einmal:history` | what one worker did in about a minute, or the sum of older rows | JSON |
//! | `einmal:growth` | the numbers of IDs that one process has stored during a few hours | JSON |
//! | `einmal:paused:<scope>` | an operator's pause of the scope | JSON |
//! | `einmal:releases:<queue>` | a request to release the held messages that are older than it | JSON `null` |
//! | `einmal:readers:<scope>:<hash>` | none, because the one reader of a broker's queue only leases its first shard | none |
//! | `einmal:samples:<scope>:<hash>` | a request that the one reader of a broker's queue removes when it has settled the earlier messages | JSON `null` |
//! | `einmal:origins` | a topic or queue that feeds a scope | JSON |
//! | `einmal:id-rules` | where a scope finds the message IDs of a topic or queue | JSON |
//! | `einmal:offsets` | a topic for which the consumer group of a scope has had a committed offset | JSON |
//! | `einmal:consumers` | the first start of a consumer of a log or a RabbitMQ queue | JSON |
//! | `einmal:no-volume` | the confirmation that the store has no persistent volume | JSON `null` |
//! | `einmal:positions` | the offsets that a scope has committed in a topic or stream | JSON |
//! | `einmal:first-messages` | the publish time of the earliest message that a scope has received from a stream | JSON |
//! | `einmal:gaps` | a consumer whose position was past the end of its stream | JSON |
//! | `einmal:targets` | the hash of a target that a destination's name has had | JSON |
//! | `einmal:database` | the identity of the database in which the store was last used | JSON |
//! | `einmal:unsubscribed` | stored messages whose topics no worker of their scope consumes | JSON |
//! | `einmal:rebuilds` | the position at which a scope took over from another | JSON |
//! | `einmal:reruns` | an operator's request to repeat the transactional steps of a message | JSON |
//! | `einmal:store-id` | a random ID for the store; only the first row counts | JSON |
//! | `einmal:forced` | an operator's `force` of a message, which gives its outbox messages new IDs | JSON |
//! | `einmal:archive` | an archived dead letter, with its queue and time | postcard |
//! | `einmal:redriven` | a batch of redriven messages, with their earlier errors | JSON |
//! | `einmal:index:<queue>` | a segment of the index of a queue's dead letters | see `operator/index/segment.rs` |
//! | `einmal:originals:<queue>` | the payload that several events share, as a blocked entry | see `originals.rs` |
//! | `einmal:redrives:<queue>` | a redrive: one that has ended. A running redrive is a queue entry instead. | JSON; the entry's note holds the progress |
//!
//! [`QueueStore::look`](super::queue::QueueStore::look) hides these queues, except within [`with_internal_queues`],
//! which [`TimedStore::all_counts`] uses.

use std::collections::VecDeque;
use std::marker::PhantomData;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use xxhash_rust::xxh3::xxh3_128;

use super::queue::{Counts, Entry, EntryId, History, ListKind, Listed, QueueName};
use super::timed::TimedStore;
use crate::error::{StoreError, StoreErrorKind};
use crate::message::id::{MAX_LEN, Scope};

const INTERNAL_PREFIX: &str = "einmal:";
const CONSUMER_PREFIX: &str = "consumer:";
pub(crate) const INDEX_PREFIX: &str = "einmal:index:";
pub(crate) const ORIGINALS_PREFIX: &str = "einmal:originals:";
pub(crate) const PAUSE_PREFIX: &str = "einmal:paused:";
pub(crate) const REDRIVES_PREFIX: &str = "einmal:redrives:";

const PAGE_SIZE: usize = 512;

/// Each row is a request for reports.
pub(crate) const WATCHERS: Table<()> = Table::new("watchers");
/// How long workers keep reporting after one request. A watching operator renews its request after half of this time.
pub(crate) const REQUEST_LIFETIME: Duration = Duration::from_secs(30);
/// A worker whose last report is older than this is considered gone.
pub(crate) const MAX_REPORT_AGE: Duration = Duration::from_secs(5);

tokio::task_local! {
    /// Set while Einmal itself reads queue statistics, so that `look` includes the internal queues. A separate trait
    /// method would not work: a store wrapper that forwards only the required methods would not pass it on, and
    /// redrives through that wrapper would stop working.
    static SHOWS_INTERNAL: ();
}

/// Awaits `future`. Calls of `look` within it also return the internal queues.
pub(crate) async fn with_internal_queues<T>(future: impl Future<Output = T>) -> T {
    SHOWS_INTERNAL.scope((), future).await
}

/// Returns whether `look` must leave out `queue` in the current task.
pub(super) fn is_hidden(queue: &QueueName) -> bool {
    is_internal(queue) && SHOWS_INTERNAL.try_get().is_err()
}

/// Returns whether `queue` holds Einmal's own records instead of users' messages.
pub(crate) fn is_internal(queue: &QueueName) -> bool {
    queue.as_str().starts_with(INTERNAL_PREFIX)
}

/// Returns the queue in which a Kafka or RabbitMQ worker stores its dead letters. The worker also takes redriven
/// messages from this queue.
pub(crate) fn consumer_queue(scope: &Scope) -> QueueName {
    prefixed(CONSUMER_PREFIX, scope.as_str())
}

pub(crate) fn is_consumer_queue(queue: &QueueName) -> bool {
    queue.as_str().starts_with(CONSUMER_PREFIX)
}

/// Returns whether `queue` has the default prefix of a job queue.
pub(crate) fn is_job_queue(queue: &QueueName) -> bool {
    queue.as_str().starts_with("jobs:")
}

/// Returns whether the workers of `scope` read `queue`.
pub(crate) fn is_queue_of(queue: &str, scope: &Scope) -> bool {
    [queue, queue_scope(queue)].contains(&scope.as_str()) || queue == consumer_queue(scope).as_str()
}

/// Returns the scope of a worker's queue, unless the scope was too long for the queue's name.
pub(crate) fn queue_scope(queue: &str) -> &str {
    [CONSUMER_PREFIX, "mqtt:"].into_iter().find_map(|prefix| queue.strip_prefix(prefix)).unwrap_or(queue)
}

/// Returns the queue that holds the redrives of the dead letters in `queue`.
pub(crate) fn redrive_queue(queue: &QueueName) -> QueueName {
    prefixed(REDRIVES_PREFIX, queue.as_str())
}

/// Returns the queue that holds the index of the dead letters in `queue`.
pub(crate) fn index_queue(queue: &QueueName) -> QueueName {
    prefixed(INDEX_PREFIX, queue.as_str())
}

/// Returns the table of the payloads that the events in `queue` share.
pub(crate) fn originals_queue(queue: &QueueName) -> QueueName {
    prefixed(ORIGINALS_PREFIX, queue.as_str())
}

pub(crate) fn pause_queue(scope: &Scope) -> QueueName {
    prefixed(PAUSE_PREFIX, scope.as_str())
}

/// Returns the queue whose first shard is leased by the one reader of a broker's queue. It never has entries.
pub(crate) fn reader_queue(scope: &Scope, source: &str) -> QueueName {
    prefixed("einmal:readers:", &format!("{}:{:032x}", scope.as_str(), xxh3_128(source.as_bytes())))
}

/// Returns the table of the requests to the one reader of a broker's queue.
pub(crate) fn samples_queue(scope: &Scope, source: &str) -> QueueName {
    prefixed("einmal:samples:", &format!("{}:{:032x}", scope.as_str(), xxh3_128(source.as_bytes())))
}

pub(crate) fn release_queue(queue: &QueueName) -> QueueName {
    prefixed("einmal:releases:", queue.as_str())
}

pub(crate) fn archive_queue() -> QueueName {
    prefixed(INTERNAL_PREFIX, "archive")
}

/// Joins `prefix` and `name`. If the result is too long, its end is replaced by a hash.
fn prefixed(prefix: &str, name: &str) -> QueueName {
    let mut joined = format!("{prefix}{name}");
    if joined.len() > MAX_LEN {
        let hash = format!("{:032x}", xxh3_128(joined.as_bytes()));
        joined.truncate(joined.floor_char_boundary(MAX_LEN - hash.len()));
        joined.push_str(&hash);
    }
    QueueName::checked(joined)
}

/// Returns the statistics of `queue` from the statistics of `all` queues.
pub(crate) fn find<'a>(all: &'a [Counts], queue: &QueueName) -> Option<&'a Counts> {
    all.iter().find(|counts| counts.queue == *queue)
}

/// Returns an entry with a random ID.
pub(crate) fn new_row(queue: QueueName, body: Bytes) -> Entry {
    Entry { queue, id: EntryId::from_bytes(rand::random()), order: 0, delay: Duration::ZERO, body }
}

pub(crate) fn encoding_error() -> StoreError {
    StoreError::new(StoreErrorKind::Misuse, "a record could not be encoded for the store")
}

/// A system table whose rows are values of `T`, encoded as JSON.
pub(crate) struct Table<T> {
    name: &'static str,
    row: PhantomData<fn() -> T>,
}

pub(crate) struct Row<T> {
    pub(crate) number: u64,
    pub(crate) age: Duration,
    /// `None` if the row can't be decoded, for example because a newer version wrote it.
    pub(crate) value: Option<T>,
}

impl<T: Serialize + DeserializeOwned + Sync> Table<T> {
    /// Returns the table that is stored in the queue `einmal:<name>`.
    pub(crate) const fn new(name: &'static str) -> Self {
        Self { name, row: PhantomData }
    }

    pub(crate) fn queue(&self) -> QueueName {
        prefixed(INTERNAL_PREFIX, self.name)
    }

    pub(crate) async fn append(&self, store: &TimedStore, value: &T) -> Result<(), StoreError> {
        let row = new_row(self.queue(), serde_json::to_vec(value).map_err(|_| encoding_error())?.into());
        store.call(store.queue_store()?.bury(row, "row".to_owned(), History::default())).await
    }

    /// Reads all rows, oldest first.
    pub(crate) async fn read(&self, store: &TimedStore) -> Result<Vec<Row<T>>, StoreError> {
        let decode =
            |Listed { number, age, body, .. }| Row { number, age, value: serde_json::from_slice(&body).ok() };
        Ok(store.rows(self.queue(), ListKind::Dead).all().await?.into_iter().map(decode).collect())
    }

    pub(crate) async fn remove(&self, store: &TimedStore, numbers: &[u64]) -> Result<(), StoreError> {
        store.remove_rows(&self.queue(), numbers).await.map(drop)
    }

    /// Replaces the row `number` with a new last row. A crash can leave both.
    pub(crate) async fn replace(&self, store: &TimedStore, number: u64, value: &T) -> Result<(), StoreError> {
        self.append(store, value).await?;
        self.remove(store, &[number]).await
    }

    /// Removes the oldest rows until at most `max` remain, and returns those of them that can be decoded.
    pub(crate) async fn trim(&self, store: &TimedStore, max: u64) -> Result<Vec<T>, StoreError> {
        let mut values = Vec::new();
        store
            .trim_with(self.queue(), max, |row| values.extend(serde_json::from_slice(&row.body).ok()))
            .await?;
        Ok(values)
    }

    /// Removes those of `rows` that have reached `max_age`.
    pub(crate) async fn remove_expired(
        &self,
        store: &TimedStore,
        rows: &[Row<T>],
        max_age: Duration,
    ) -> Result<(), StoreError> {
        let expired: Vec<_> = rows.iter().filter(|row| row.age >= max_age).map(|row| row.number).collect();
        self.remove(store, &expired).await
    }
}

/// A cursor over a queue's waiting entries or dead letters, which reads one page at a time.
pub(crate) struct Rows<'a> {
    store: &'a TimedStore,
    queue: QueueName,
    list_kind: ListKind,
    buffer: VecDeque<Listed>,
    /// The start of the next page; `None` after the last page.
    after: Option<Option<Bytes>>,
}

impl Rows<'_> {
    pub(crate) async fn next(&mut self) -> Result<Option<Listed>, StoreError> {
        while let Some(after) = self.after.clone().filter(|_| self.buffer.is_empty()) {
            let page = self.store.queue_store()?.list(&self.queue, self.list_kind, after, PAGE_SIZE);
            let page = self.store.call(page).await?;
            (self.buffer, self.after) = (page.entries.into(), page.next.map(Some));
        }
        Ok(self.buffer.pop_front())
    }

    pub(crate) async fn all(mut self) -> Result<Vec<Listed>, StoreError> {
        let mut all = Vec::new();
        while let Some(row) = self.next().await? {
            all.push(row);
        }
        Ok(all)
    }
}

impl TimedStore {
    /// Returns the statistics of all queues, including the internal ones.
    pub(crate) async fn all_counts(&self) -> Result<Vec<Counts>, StoreError> {
        let Some(queue) = self.queue() else { return Ok(Vec::new()) };
        self.call(with_internal_queues(async { queue.look().await })).await
    }

    /// Returns a cursor over one list of `queue`. The cursor is empty if the store has no queues.
    pub(crate) fn rows(&self, queue: QueueName, list_kind: ListKind) -> Rows<'_> {
        Rows { store: self, queue, list_kind, buffer: VecDeque::new(), after: self.queue().map(|_| None) }
    }

    /// Removes dead letters or rows by number, and returns how many existed.
    pub(crate) async fn remove_rows(&self, queue: &QueueName, numbers: &[u64]) -> Result<u64, StoreError> {
        let mut removed = 0;
        for numbers in numbers.chunks(PAGE_SIZE) {
            removed += self.call(self.queue_store()?.discard(queue, numbers.to_vec())).await?;
        }
        Ok(removed)
    }

    /// Removes the oldest rows until at most `max` remain.
    pub(crate) async fn trim(&self, queue: QueueName, max: u64) -> Result<(), StoreError> {
        self.trim_with(queue, max, |_| {}).await
    }

    async fn trim_with(
        &self,
        queue: QueueName,
        max: u64,
        mut inspect: impl FnMut(&Listed),
    ) -> Result<(), StoreError> {
        let count = find(&self.all_counts().await?, &queue).map_or(0, Counts::dead_letters);
        let mut rows = self.rows(queue.clone(), ListKind::Dead);
        let mut oldest = Vec::new();
        for _ in max..count {
            oldest.extend(rows.next().await?.inspect(&mut inspect).map(|row| row.number));
        }
        self.remove_rows(&queue, &oldest).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_scopes_get_distinct_queue_names() {
        let queue = |last| consumer_queue(&Scope::new(format!("{}{last}", "ä".repeat(127))).unwrap());
        assert_ne!(queue('a'), queue('b'));
        assert_ne!(redrive_queue(&queue('a')), redrive_queue(&queue('b')));
        assert!(QueueName::new(redrive_queue(&queue('a')).as_str()).is_ok());
    }
}
