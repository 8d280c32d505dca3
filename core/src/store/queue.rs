//! The queue in the store: entries that are kept until they are delivered.
//!
//! [`QueueStore`] is for those who write a store. To use the queue, see [`outbox`](crate::outbox) and
//! [`relay`](crate::relay).
//!
//! ```text
//! push ─▶ delayed ─due─▶ ready ─take─▶ done
//!                         │  └────────▶ dead letter ─resend─▶ ready
//!                         └─its key waits─▶ aside ─take─▶ done, dead letter, or aside again
//! ```

mod accept;
mod entry;
mod look;
pub(crate) mod ordered;
mod take;

use std::fmt;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;

use crate::claim::{SettleAnswer, SettleRequest, Token};
use crate::error::StoreError;

pub use accept::{AcceptAnswer, AcceptRequest, MAX_NOTE, Noting, Progress, UNTIL_OUTCOME, accept};
pub use entry::{Attached, Entry, EntryId, History, MAX_BYTES, QueueName};
pub use look::{Counts, Listed, Page, Which};
pub use take::{Holding, MAX_RUN, Place, Shard, ShardLease, Take, Taken, Takings, Verdict};

/// Keeps entries until they are delivered. A store gives it out by [`DedupStore::queue`](crate::DedupStore::queue).
///
/// # Contract
///
/// The suite `queue_conformance!` of `einmal-testkit` checks each sentence.
///
/// - An answer MUST NOT be given before what it says is durable, and no entry MUST be taken before it is. Only leases, and
///   moves that a `take` would make again, may be lost with the process.
/// - An error means "not known". Each call can be sent again, and only `push` and `bury` then store anything twice.
/// - Entries MUST NOT be refused for want of room. Bounds are the caller's, who [looks](QueueStore::look) before it begins.
/// - An entry MUST stay until a verdict or an outcome removes it.
/// - Entries with the same [`order`](Entry::order) MUST be in one shard. They MUST be taken in the order of their place in
///   one call, and of calls that came one after the other. An entry whose write began early and ended late MUST be taken too.
/// - A shard MUST have one holder at a time, and each new holder a higher fence. Under another fence, `take` gives nothing and
///   `finish` changes nothing.
/// - All times are the store's.
#[async_trait]
pub trait QueueStore: fmt::Debug + Send + Sync + 'static {
    /// As [`settle_many`](crate::DedupStore::settle_many), with what is attached to each request in the same atomic write.
    ///
    /// That is written only if its request changes the record: not when it is refused, and not when it was applied before.
    /// Nothing is attached to `Started` and `Renew`.
    async fn settle_with(
        &self,
        requests: Vec<(SettleRequest, Attached)>,
    ) -> Vec<Result<SettleAnswer, StoreError>>;

    /// Stores entries without an outcome: all, or none.
    ///
    /// # Errors
    /// When the store failed, here and below.
    async fn push(&self, entries: Vec<Entry>) -> Result<(), StoreError>;

    /// Decides each key as [`accept`] says, and writes those that are accepted with their entries: all, or none. The same key
    /// twice is answered as two calls would be.
    ///
    /// # Errors
    /// [`Full`](crate::StoreErrorKind::Full) when one of the keys has no room.
    async fn accept(&self, requests: Vec<AcceptRequest>) -> Result<Vec<AcceptAnswer>, StoreError>;

    /// Makes `holder` one of those who work on these queues, each for its lease. One answer for each, in their order.
    ///
    /// It keeps its shards, and gets free ones and lapsed ones up to its share: the number of shards over the number of
    /// holders, rounded up. Each lease has at least three quarters left. Cheap enough to be called each second.
    ///
    /// # Errors
    /// When the store failed.
    async fn hold(
        &self,
        holder: Token,
        queues: Vec<(QueueName, Duration)>,
    ) -> Result<Vec<Holding>, StoreError>;

    /// Frees these shards, if `holder` has them. With `None` it frees all, and is no holder of the queue any more.
    ///
    /// # Errors
    /// When the store failed.
    async fn release(
        &self,
        holder: Token,
        queue: &QueueName,
        shards: Option<Vec<u32>>,
    ) -> Result<(), StoreError>;

    /// The next entries of some shards. It removes nothing: what is not finished is taken again, unless it is skipped.
    ///
    /// 1. Delayed entries that are due become ready, behind all others, in the order of their times.
    /// 2. Of each key that is aside and has waited its time, it gives the first [`MAX_RUN`] entries, but for those to skip.
    ///    While others are ready, these are at most half of the limit, rounded up. A key without entries is not aside any more.
    /// 3. It gives the first ready entries. One whose key is aside goes aside too, behind the others.
    ///
    /// No entry is given while an earlier one of its key is neither given nor skipped.
    ///
    /// # Errors
    /// When the store failed.
    async fn take(&self, take: Take) -> Result<Takings, StoreError>;

    /// Applies verdicts in their order, in one atomic write. `false` for each whose shard has another fence, or no holder.
    /// A verdict on an entry that is gone changes nothing, and is answered `true`.
    ///
    /// # Errors
    /// When the store failed.
    async fn finish(
        &self,
        queue: &QueueName,
        verdicts: Vec<(Place, Verdict)>,
    ) -> Result<Vec<bool>, StoreError>;

    /// Reads or changes what is noted of an accepted entry, and answers with what holds then. `None` when it has left its
    /// queue, or was not [accepted](QueueStore::accept).
    ///
    /// # Errors
    /// [`Misuse`](crate::StoreErrorKind::Misuse) for a note of more than [`MAX_NOTE`] bytes.
    async fn note(&self, id: EntryId, noting: Noting) -> Result<Option<Progress>, StoreError>;

    /// Whether somebody has asked to cancel an accepted entry. It is asked before each job, and MAY answer ahead of the disk.
    ///
    /// # Errors
    /// When the store failed.
    async fn is_cancelled(&self, id: EntryId) -> Result<bool, StoreError> {
        Ok(self.note(id, Noting::Read).await?.is_some_and(|progress| progress.cancel))
    }

    /// Stores as a dead letter what has not been in the queue, such as a broker's message.
    ///
    /// # Errors
    /// When the store failed.
    async fn bury(&self, entry: Entry, reason: String, history: History) -> Result<(), StoreError>;

    /// The counts of each queue that has entries or dead letters, by name. Cheap enough to be asked each second. It SHOULD
    /// leave out [Einmal's record of origins](Counts::without_origins).
    ///
    /// # Errors
    /// When the store failed.
    async fn look(&self) -> Result<Vec<Counts>, StoreError>;

    /// A page of at most `limit`, which ends with the one that passes [`MAX_BYTES`]. `after` is the [`next`](Page::next) of
    /// the page before. Dead letters come by their numbers, waiting entries in any order.
    ///
    /// # Errors
    /// When the store failed.
    async fn list(
        &self,
        queue: &QueueName,
        which: Which,
        after: Option<Bytes>,
        limit: usize,
    ) -> Result<Page, StoreError>;

    /// Makes these dead letters ready again, in this order, behind all others: with their ids, no history and an age of zero.
    /// Says how many there were.
    ///
    /// # Errors
    /// When the store failed.
    async fn resend(&self, queue: &QueueName, numbers: Vec<u64>) -> Result<u64, StoreError>;

    /// Removes these dead letters for good. Says how many there were.
    ///
    /// # Errors
    /// When the store failed.
    async fn discard(&self, queue: &QueueName, numbers: Vec<u64>) -> Result<u64, StoreError>;
}
