//! The durable queue inside a store, which holds outbox messages and accepted work until they are processed.
//!
//! Implement [`QueueStore`] to add a queue to your own store. To use the queue, see [`outbox`](crate::outbox) and
//! [`relay`](crate::relay).
//!
//! An entry moves through these states:
//!
//! ```text
//! push ─▶ delayed ─due─▶ ready ─take─▶ done
//!                         │  └────────▶ dead letter ─resend─▶ ready
//!                         └─key is blocked─▶ blocked ─take─▶ done, dead letter, or blocked again
//! ```
//!
//! An entry is *accepted* if it was stored together with its dedup key, to be run later by a worker, as a job is.
//!
//! An ordering key is *blocked* when its first entry has to be retried later. The later entries of that key wait
//! behind it, while other keys continue.

mod accept;
mod amend;
mod delay;
mod entry;
mod in_order;
mod inspect;
pub(crate) mod ordered;
mod take;

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;

use crate::claim::{Fence, Record, SettleAnswer, SettleRequest, Token};
use crate::error::StoreError;
use crate::message::id::DedupKey;

pub use crate::claim::record::UNTIL_OUTCOME;
pub use accept::{AcceptAnswer, AcceptRequest, MAX_NOTE, NoteRequest, Progress, accept};
pub use amend::{AmendRequest, Amendment, amend};
pub use delay::{DelayEnd, EndDelayRequest};
pub use entry::{Entry, EntryId, History, MAX_BYTES, QueueChanges, QueueName};
pub use in_order::{
    BlockedKeysPage, FirstEntry, Handover, HandoverKind, HandoverResponse, InOrderQueue, Wake,
};
pub use inspect::{Counts, ListKind, Listed, Page};
pub use take::{
    EntryLocation, MAX_RUN, Shard, ShardAssignment, ShardLease, Take, Taken, TakenBatch, Verdict,
};

/// The length at which `__private_read_dead_letter_starts` may cut a body.
pub(crate) const BODY_START_LEN: usize = 14 * 1024;

/// A set of named, durable queues. A store provides it through [`DedupStore::queue`](crate::DedupStore::queue).
///
/// Producers add entries with [`settle_with`](Self::settle_with), [`push`](Self::push) or [`accept`](Self::accept).
/// There are two ways to consume a queue:
///
/// - A relay uses *shards*, which are similar to Kafka partitions. As their *holder*, it leases shards with
///   [`hold`](Self::hold), reads their entries with [`take`](Self::take), and reports the result for each entry with
///   [`finish`](Self::finish).
/// - Workers form a *pool*, in which any member takes the next due entry. They call [`join_pool`](Self::join_pool),
///   [`take_in_order`](InOrderQueue::take_in_order) and [`finish_pooled`](Self::finish_pooled).
///
/// # Contract
///
/// The `queue_conformance!` suite in `einmal-testkit` checks each of these rules.
///
/// - **Durability.** A call MUST NOT return before the change that it reports is durable, and `take` MUST NOT return
///   an entry that is not durable yet. A crash may only lose leases, and state changes that the next `take` would
///   repeat.
/// - **Retries.** An error means that the result is unknown: the call may have been applied. Every call can be
///   retried. Only a retried `push` or `bury` may store an entry twice.
/// - **Capacity.** The store MUST NOT refuse entries because a queue is full. The caller enforces limits, by checking
///   the [queue statistics](QueueStore::look) before it starts work.
/// - **Retention.** An entry MUST remain stored until a [`Verdict`] or an outcome removes it.
/// - **Ordering.** Entries with the same [`order`](Entry::order) MUST be in the same shard. `take` MUST return them
///   in the order in which they were added, both within one call and across sequential calls. It MUST NOT miss an
///   entry whose write started before other writes but committed after them.
/// - **Fencing.** A shard MUST have at most one holder at a time, and each new holder MUST get a higher fencing
///   token. With any other token, `take` returns nothing and `finish` changes nothing.
/// - **Time.** All times are measured by the store's clock.
#[async_trait]
pub trait QueueStore: InOrderQueue {
    /// Works like [`settle_many`](crate::DedupStore::settle_many), and also applies the [`QueueChanges`] that
    /// accompany each request, in the same atomic write.
    ///
    /// The queue changes are applied only if the request changes its record, so not if the request is refused or was
    /// already applied. `Started` and `Renew` requests never have queue changes.
    async fn settle_with(
        &self,
        requests: Vec<(SettleRequest, QueueChanges)>,
    ) -> Vec<Result<SettleAnswer, StoreError>>;

    /// Atomically adds entries that do not belong to an outcome.
    ///
    /// # Errors
    /// Returns an error if the store failed.
    async fn push(&self, entries: Vec<Entry>) -> Result<(), StoreError>;

    /// Works like [`push`](Self::push) for the small job that accompanies a dead letter. A full store must take it, as
    /// it takes the dead letter, or it could not drain.
    #[doc(hidden)]
    async fn __private_push_to_full_store(&self, entry: Entry) -> Result<(), StoreError> {
        self.push(vec![entry]).await
    }

    /// Accepts work for later processing. Decides on each key with the function [`accept`], then stores all accepted
    /// keys and their entries in one atomic write. A key that appears twice behaves like two calls.
    ///
    /// # Errors
    /// Returns [`Full`](crate::StoreErrorKind::Full) if any of the keys would exceed a limit of the store.
    async fn accept(&self, requests: Vec<AcceptRequest>) -> Result<Vec<AcceptAnswer>, StoreError>;

    /// Registers `holder` as a consumer of these queues, and acquires or renews its shard leases. Each queue comes
    /// with the lease duration to use. Returns one [`ShardAssignment`] per queue, in order.
    ///
    /// The holder keeps the shards that it has. It also gets unowned shards and shards with an expired lease, up to
    /// its fair share: the number of shards divided by the number of holders, rounded up. Every returned lease has at
    /// least three quarters of its duration left. This call must be cheap enough to make every second.
    ///
    /// # Errors
    /// Returns an error if the store failed.
    async fn hold(
        &self,
        holder: Token,
        queues: Vec<(QueueName, Duration)>,
    ) -> Result<Vec<ShardAssignment>, StoreError>;

    /// Releases those of the given shards that `holder` holds. If `shards` is `None`, releases all of its shards and
    /// unregisters it from the queue.
    ///
    /// # Errors
    /// Returns an error if the store failed.
    async fn release(
        &self,
        holder: Token,
        queue: &QueueName,
        shards: Option<Vec<u32>>,
    ) -> Result<(), StoreError>;

    /// Returns the next entries of the given shards, without removing them. Until an entry is finished, every call
    /// returns it again, unless it is listed in [`Take::skip`].
    ///
    /// A call has three steps:
    ///
    /// 1. Delayed entries that are due become ready. They join the end of the queue in the order of their due times.
    /// 2. For each blocked key whose delay has passed, the first [`MAX_RUN`] entries are returned, except those to
    ///    skip. If there are also ready entries, this step uses at most half of the limit, rounded up. A key is
    ///    unblocked when it has no blocked entries left.
    /// 3. The first ready entries are returned. A ready entry whose key is blocked is instead moved behind the
    ///    blocked entries of that key.
    ///
    /// An entry is returned only if all earlier entries of its key are also returned or skipped.
    ///
    /// # Errors
    /// Returns an error if the store failed.
    async fn take(&self, take: Take) -> Result<TakenBatch, StoreError>;

    /// Records the result of processing each entry, in order and in one atomic write.
    ///
    /// Returns one flag per entry, which is `false` if the entry's shard has a different fencing token or no holder.
    /// If the entry no longer exists, nothing changes and the flag is `true`.
    ///
    /// # Errors
    /// Returns an error if the store failed.
    async fn finish(
        &self,
        queue: &QueueName,
        verdicts: Vec<(EntryLocation, Verdict)>,
    ) -> Result<Vec<bool>, StoreError>;

    /// Reads or updates the progress note and the cancellation flag of an accepted entry, and returns their new
    /// state. Returns `None` if the entry has left its queue or was not added by [`accept`](QueueStore::accept).
    ///
    /// # Errors
    /// Returns [`Misuse`](crate::StoreErrorKind::Misuse) if the note is longer than [`MAX_NOTE`] bytes.
    #[doc(alias = "progress")]
    async fn note(&self, id: EntryId, note_request: NoteRequest) -> Result<Option<Progress>, StoreError>;

    /// Returns whether cancellation of an accepted entry has been requested. This is called before every job, and MAY
    /// report a request that is not durable yet.
    ///
    /// # Errors
    /// Returns an error if the store failed.
    async fn is_cancelled(&self, id: EntryId) -> Result<bool, StoreError> {
        Ok(self.note(id, NoteRequest::Read).await?.is_some_and(|progress| progress.cancel))
    }

    /// Stores ("buries") a dead letter for a message that was never in the queue, such as a message from a broker.
    ///
    /// # Errors
    /// Returns an error if the store failed.
    #[doc(alias = "dead_letter")]
    async fn bury(&self, entry: Entry, reason: String, history: History) -> Result<(), StoreError>;

    /// Returns the statistics of every queue that has entries or dead letters, sorted by name. This call must be
    /// cheap enough to make every second. It SHOULD pass its result through
    /// [`Counts::without_internal`], which hides Einmal's internal queues.
    ///
    /// # Errors
    /// Returns an error if the store failed.
    #[doc(alias = "stats")]
    async fn look(&self) -> Result<Vec<Counts>, StoreError>;

    /// Returns one page of a queue's waiting entries or dead letters. Dead letters are sorted by number, and waiting
    /// entries are in no particular order.
    ///
    /// A page has at most `limit` entries, and ends early with the entry that takes its total size past
    /// [`MAX_BYTES`]. `after` is the [`next`](Page::next) cursor of the previous page.
    ///
    /// # Errors
    /// Returns an error if the store failed.
    async fn list(
        &self,
        queue: &QueueName,
        list_kind: ListKind,
        after: Option<Bytes>,
        limit: usize,
    ) -> Result<Page, StoreError>;

    /// Returns the lowest numbers of the queue's dead letters that are at least `from`, in ascending order. The store
    /// chooses how many, but returns none only if there are none. Listing a million should take well under a second.
    ///
    /// With this method and [`read_dead_letters`](Self::read_dead_letters), the [operator](crate::operator) indexes
    /// dead letters, so a store MUST NOT reuse a number within a queue.
    ///
    /// # Errors
    /// Returns an error if the store failed.
    async fn dead_letter_numbers(&self, queue: &QueueName, from: u64) -> Result<Vec<u64>, StoreError>;

    /// Returns one item for each of these numbers, in order: its dead letter, or `None` if there is none. The result
    /// ends early with the dead letter that takes its total size past [`MAX_BYTES`].
    ///
    /// # Errors
    /// Returns an error if the store failed.
    async fn read_dead_letters(
        &self,
        queue: &QueueName,
        numbers: Vec<u64>,
    ) -> Result<Vec<Option<Listed>>, StoreError>;

    /// Works like [`read_dead_letters`](Self::read_dead_letters), but may cut each body after 14 KiB. A store that runs
    /// in the worker's process does, so that a listing does not load whole payloads into the worker's memory.
    #[doc(hidden)]
    async fn __private_read_dead_letter_starts(
        &self,
        queue: &QueueName,
        numbers: Vec<u64>,
    ) -> Result<Vec<Option<Listed>>, StoreError> {
        self.read_dead_letters(queue, numbers).await
    }

    /// Works like [`get`](crate::DedupStore::get) for each of `keys`, in one call. Returns `None` if the store does not
    /// support that, which is the default.
    #[doc(hidden)]
    async fn __private_read_records(
        &self,
        _keys: &[&DedupKey],
    ) -> Result<Option<Vec<Option<Record>>>, StoreError> {
        Ok(None)
    }

    /// Works like [`list`](Self::list) for waiting entries, and also returns how much of each entry's
    /// [delay](Entry::delay) remains.
    ///
    /// # Errors
    /// Returns an error if the store failed.
    async fn list_waiting(
        &self,
        queue: &QueueName,
        after: Option<Bytes>,
        limit: usize,
    ) -> Result<(Page, Vec<Duration>), StoreError>;

    /// Requeues ("resends") the dead letters with these numbers, and returns how many were found. They move to the
    /// end of the queue in the given order. They keep their IDs, but their history and age are reset.
    ///
    /// # Errors
    /// Returns an error if the store failed.
    #[doc(alias = "requeue")]
    async fn resend(&self, queue: &QueueName, numbers: Vec<u64>) -> Result<u64, StoreError>;

    /// Permanently deletes the dead letters with these numbers, and returns how many were found.
    ///
    /// # Errors
    /// Returns an error if the store failed.
    async fn discard(&self, queue: &QueueName, numbers: Vec<u64>) -> Result<u64, StoreError>;

    /// Makes `worker` a member of the queue's pool for the duration `lease`, or renews its membership, which then has
    /// at least three quarters of `lease` left. With a `lease` of zero, the worker leaves. This call must be cheap
    /// enough to make every second.
    ///
    /// An entry that a worker has taken is *reserved* for it only while it is a member. Reservations merely spread
    /// the work, because it is the claim that makes an entry run once. Neither they nor memberships need to be durable.
    ///
    /// Returns the statistics of the queue. A queue with a member counts as [held](Counts::is_held).
    ///
    /// # Errors
    /// Returns an error if the store failed.
    async fn join_pool(
        &self,
        worker: Token,
        queue: &QueueName,
        lease: Duration,
    ) -> Result<Counts, StoreError>;

    /// Works like [`finish`](Self::finish) without checking fencing tokens, and ends the reservations of these
    /// entries, whichever worker has them.
    ///
    /// # Errors
    /// Returns an error if the store failed.
    async fn finish_pooled(
        &self,
        queue: &QueueName,
        verdicts: Vec<(EntryLocation, Verdict)>,
    ) -> Result<(), StoreError>;

    /// Makes a delayed entry due, removes it or dead-letters it, in one atomic write. An entry counts as delayed until
    /// a take has made it ready, so `true` means that no consumer has read it.
    ///
    /// Returns `false`, and changes nothing, if no delayed entry has this number or the entry was
    /// [accepted](Self::accept).
    ///
    /// # Errors
    /// Returns an error if the store failed.
    async fn end_delay(&self, request: EndDelayRequest) -> Result<bool, StoreError>;

    /// Cancels or reschedules an accepted entry, whether it is delayed, ready or blocked, and even if it has been
    /// taken. Decides with the function [`amend`], then changes the record and the entry in one atomic write.
    ///
    /// It MUST find the entry even if the request has another order hash, and MUST make a blocked key due when it
    /// removes or reschedules the key's first entry.
    ///
    /// Returns `false`, and changes nothing, if that function refuses or the queue has no accepted entry with this ID.
    ///
    /// # Errors
    /// Returns an error if the store failed.
    async fn amend(&self, request: AmendRequest) -> Result<bool, StoreError>;

    /// Applies [`erase_outcome`](crate::claim::state::erase_outcome) to the record of `key`, atomically and durably,
    /// and returns its response. The key MUST have an outcome at every moment, or a duplicate would run.
    ///
    /// # Errors
    /// Returns an error if the store failed. The call can be repeated.
    async fn erase_outcome(&self, key: &DedupKey, generation: Fence) -> Result<bool, StoreError>;
}
