//! The calls with which a pool of workers runs a queue's entries in the order of their keys. Durable retries and
//! ordered jobs need them.

use std::fmt;
use std::time::Duration;

use async_trait::async_trait;
use serde::{Deserialize, Serialize};

use super::{AcceptRequest, EntryId, History, Listed, QueueName, Take, TakenBatch};
use crate::claim::Token;
use crate::error::StoreError;

/// The part of a [`QueueStore`](super::QueueStore) with which a pool keeps the order of each key. The contract of that
/// trait applies.
#[async_trait]
pub trait InOrderQueue: fmt::Debug + Send + Sync + 'static {
    /// Stores messages from a broker behind the blocked entries of their keys, in one atomic write. All entries are for
    /// one queue, and no dedup key appears twice. Each request, in order, gets the first response that applies:
    ///
    /// 1. `Behind`, if an earlier request with its order hash got `NotBlocked`, `Busy` or `Behind`.
    /// 2. `Known`, if an accepted entry with its ID is waiting, and its fingerprint does not conflict.
    /// 3. `NotBlocked`, if it is a [`Follower`](HandoverKind::Follower) and its ordering key is not blocked.
    /// 4. `Stored`, if it is a [`Placeholder`](HandoverKind::Placeholder). Its record is not changed.
    /// 5. What the function [`accept`](super::accept) decides: `Stored` if it accepts the key, `Finished` for a conflict
    ///    or a completed or failed record, and otherwise `Busy`.
    ///
    /// A stored entry counts as accepted, and its [`delay`](super::Entry::delay) is ignored. If its key is blocked
    /// already, the key's time does not change.
    ///
    /// # Errors
    /// Returns [`Full`](crate::StoreErrorKind::Full) if any of the keys would exceed a limit of the store.
    async fn hand_over(&self, requests: Vec<Handover>) -> Result<Vec<HandoverResponse>, StoreError>;

    /// Works like [`take`](super::QueueStore::take) on all shards, whoever holds them, so [`Take::shards`] is ignored
    /// and the fencing tokens in the returned locations have no meaning. In addition:
    ///
    /// 1. It first ends the reservations of `worker` that are not in [`Take::skip`]. That is how entries are handed
    ///    back, and a limit of zero does nothing else. Listing an entry in `skip` does not reserve it.
    /// 2. It leaves out the entries that are reserved for other members of the [pool](super::QueueStore::join_pool).
    /// 3. It reserves the returned entries for `worker`. Concurrent calls by members MUST NOT return the same entry.
    ///
    /// It chooses entries by these rules:
    ///
    /// - Ready entries are returned oldest first across all shards, even with a limit of one.
    /// - It returns *runs*. A run begins with the first entry of a key, and has up to [`MAX_RUN`](super::MAX_RUN)
    ///   consecutive entries of it, which are adjacent in the response. It ends before an entry that is skipped or
    ///   reserved. If the first entry has a history, the run has no others. A ready entry MAY be a run by itself.
    /// - A key MAY be left out while any of its entries is skipped or reserved.
    /// - [`Take::limit`] counts runs.
    /// - A ready entry that has an earlier entry of its key moves to the key's blocked entries, together with those
    ///   before it, so that one key's backlog delays no other key. A key that is blocked this way is due immediately.
    /// - Such keys alternate with the due keys whose first entry has a history, because a worker may hand those back.
    ///
    /// # Errors
    /// Returns an error if the store failed.
    async fn take_in_order(&self, worker: Token, take: Take) -> Result<TakenBatch, StoreError>;

    /// Returns the order hashes of up to `limit` blocked keys, due or not, in an order of the store's choice. `after` is
    /// the cursor of the previous page. A key that is blocked during all calls MUST be on some page.
    ///
    /// # Errors
    /// Returns an error if the store failed.
    async fn blocked_keys(
        &self,
        queue: &QueueName,
        after: Option<u64>,
        limit: usize,
    ) -> Result<BlockedKeysPage, StoreError>;

    /// Returns the number of blocked keys. This call must be cheap enough to make every ten seconds, so a number above
    /// 100,000 MAY be an estimate.
    ///
    /// # Errors
    /// Returns an error if the store failed.
    async fn count_blocked_keys(&self, queue: &QueueName) -> Result<u64, StoreError>;

    /// Returns one item for each of these order hashes, in order: the key's first entry, or `None` if the key is not
    /// blocked. The result ends early with the entry that takes its total size past [`MAX_BYTES`](super::MAX_BYTES).
    /// This call changes nothing, and its cost must not depend on the length of the queue.
    ///
    /// # Errors
    /// Returns an error if the store failed.
    async fn first_entries(
        &self,
        queue: &QueueName,
        orders: Vec<u64>,
    ) -> Result<Vec<Option<FirstEntry>>, StoreError>;

    /// Makes blocked keys due that are not due yet, and returns their number.
    ///
    /// # Errors
    /// Returns an error if the store failed.
    async fn wake(&self, queue: &QueueName, keys: Wake) -> Result<u64, StoreError>;

    /// Moves those of these keys that are due ahead of the other due retries, until they are next delayed. It makes no
    /// key due, and need not be durable.
    ///
    /// # Errors
    /// Returns an error if the store failed.
    async fn prioritize(&self, queue: &QueueName, orders: Vec<u64>) -> Result<(), StoreError>;

    /// Returns for each queue, in order, the time until its next entry is due. That is zero if an entry is ready or
    /// due, even a reserved one, and [`Duration::MAX`] if the queue has no entries. This call must be cheap enough to
    /// make every second.
    ///
    /// The default returns no times, so that each consumer finds out by taking.
    #[doc(hidden)]
    async fn __private_next_due(&self, _queues: &[QueueName]) -> Result<Vec<Duration>, StoreError> {
        Ok(Vec::new())
    }

    /// Returns the waiting entry with `id` that has the lowest number above `after`, and its remaining delay. The ID
    /// ends with the bytes `job`, and the entry was not accepted. The cost must not depend on the length of the queue.
    ///
    /// The default finds nothing, so that only an operator can cancel a job that was stored with a transaction.
    #[doc(hidden)]
    async fn __private_next_with_id(
        &self,
        _queue: &QueueName,
        _id: EntryId,
        _after: u64,
    ) -> Result<Option<(Listed, Duration)>, StoreError> {
        Ok(None)
    }
}

/// A request to [store a message](InOrderQueue::hand_over) that must wait.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Handover {
    /// The message's dedup key and entry.
    pub request: AcceptRequest,
    /// Why the message must wait.
    pub kind: HandoverKind,
    /// How long the ordering key is blocked, unless it is blocked already.
    pub delay: Duration,
    /// The history of the new entry.
    pub history: History,
}

/// Why a message must wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HandoverKind {
    /// It failed or was postponed.
    Retry,
    /// An earlier message of its ordering key may still be waiting.
    Follower,
    /// It is a dead letter, and its entry only keeps its ordering key blocked.
    Placeholder,
}

/// The response to a [`Handover`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HandoverResponse {
    /// The message was stored, and may be settled.
    Stored,
    /// The message was stored earlier, and may be settled.
    Known,
    /// Nothing was stored, because a claim decides this message without running its handler.
    Finished,
    /// Nothing was stored, because no earlier message of the ordering key is waiting.
    NotBlocked,
    /// Nothing was stored, because the dedup key is claimed, or its dead letter is pending.
    Busy,
    /// Nothing was stored, because that would have overtaken an earlier request.
    Behind,
}

/// One page of [`InOrderQueue::blocked_keys`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockedKeysPage {
    /// The order hashes of the keys.
    pub orders: Vec<u64>,
    /// The cursor of the next page, or `None` on the last page.
    pub next: Option<u64>,
}

/// The [first entry](InOrderQueue::first_entries) of a blocked key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FirstEntry {
    /// The entry.
    pub listed: Listed,
    /// How long the key remains blocked.
    pub delay: Duration,
    /// The number of blocked entries behind it. A store MAY stop counting at 100.
    pub followers: u64,
}

/// The keys to [wake](InOrderQueue::wake).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Wake {
    /// Up to this many keys, those that are due soonest first. It leaves out keys whose first entry is
    /// [postponed](History::postponed), and MAY stop after it has left out 10,000.
    Soonest(usize),
    /// The keys with these order hashes, except those whose first entry is postponed.
    Failed(Vec<u64>),
    /// The keys with these order hashes.
    Keys(Vec<u64>),
}
