//! The contract for an inbox that writes each record once. See [`InboxMode`](crate::InboxMode).
//!
//! A key without a record gets a *provisional claim*, which the store does not know about. Its outcome is inserted when
//! the handler's transaction begins, and the lock on that uncommitted record keeps other workers out. If anything
//! goes wrong, Einmal rolls the transaction back and continues with an ordinary claim.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;

use crate::claim::{Claim, ClaimAnswer, ClaimRequest, Fence, SettleRequest, Token};
use crate::clock::Timestamp;
use crate::error::StoreError;
use crate::message::fingerprint::Fingerprint;
use crate::message::id::Scope;

/// The offsets of one partition whose handlers a worker may have started. A crash leaves no record of a provisional
/// claim, so the partition's next owner treats these messages as suspects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Marker {
    /// The topic.
    pub source: Arc<str>,
    /// The partition.
    pub partition: i32,
    /// The offsets.
    pub offsets: RangeInclusive<i64>,
}

/// The arguments of [`SingleWriteStore::look_up`].
#[derive(Clone, Copy, Debug)]
pub struct Lookup<'a> {
    /// The keys to read, which are all different. Their groups are ignored.
    pub requests: &'a [ClaimRequest],
    /// The scope of the markers.
    pub scope: &'a Scope,
    /// Identifies the worker that the markers belong to.
    pub worker: Token,
    /// Increases with each of the worker's lookups, which can reach the store in another order.
    pub sequence: u64,
    /// The markers to store, at most one for each partition.
    pub markers: &'a [Marker],
}

/// What a lookup found for one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Found {
    /// The key has no record, and the store has capacity for one.
    Absent,
    /// The key has a durable outcome with a matching fingerprint, and a claim would get this response.
    Outcome(ClaimAnswer),
    /// An ordinary claim must decide. This response is always allowed.
    Other,
}

/// The result of [`SingleWriteStore::look_up`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LookupResponse {
    /// One result for each request, in order.
    pub found: Vec<Found>,
    /// The fencing token for the absent keys. A later claim of such a key gets a higher one.
    pub fence: Fence,
    /// The store's time.
    pub now: Timestamp,
    /// The markers of other workers on the same partitions.
    pub markers: Vec<Marker>,
}

/// A provisional claim, with the fingerprint for its record.
#[derive(Clone, Copy, Debug)]
pub struct NewKey<'a> {
    /// The claim.
    pub claim: &'a Claim,
    /// The fingerprint of the message.
    pub fingerprint: Option<&'a Fingerprint>,
}

/// The arguments of [`SingleWriteStore::begin_with_outcomes`].
#[derive(Clone, Copy, Debug)]
pub struct Begin<'a> {
    /// At least one key. They come from one lookup, so they share their fencing token, time and rules.
    pub keys: &'a [NewKey<'a>],
    /// The time after which the handler is cancelled.
    pub time_limit: Duration,
}

/// The arguments of [`SingleWriteStore::commit_outcomes`].
#[derive(Clone, Copy, Debug)]
pub struct Finish<'a> {
    /// The completions; at least one. Only those with a result change their records.
    pub completed: &'a [SettleRequest],
    /// The transaction's other keys, whose handlers failed or did not run. Their records are deleted.
    pub unused: &'a [&'a Claim],
    /// The transaction that follows immediately. The store may begin it in the same round trip.
    pub next: Option<Begin<'a>>,
}

/// The result of [`SingleWriteStore::commit_outcomes`].
#[derive(Debug)]
pub enum Finished<Tx> {
    /// The transaction was committed. This holds the [next](Finish::next) transaction if that was begun, which MUST
    /// be in the same server session.
    Committed(Option<Tx>),
    /// Nothing was written, because of a conflict with another transaction.
    Conflict,
}

/// The part of a [`TransactionalStore`](super::transactional::TransactionalStore) that stores an outcome without a
/// claim before it. Test it with `einmal_testkit::conformance::single_write::check`.
///
/// Einmal renews a provisional claim like any other. The store may refuse that, but MUST NOT wait for the key's lock.
///
/// # Examples
///
/// The calls for one new key:
///
/// ```
/// use std::time::Duration;
///
/// use einmal::claim::{SettleRequest, Transition};
/// use einmal::store::single_write::{Begin, Finish, Finished, NewKey, SingleWriteStore};
///
/// async fn complete(store: &impl SingleWriteStore, key: NewKey<'_>) -> Result<bool, einmal::StoreError> {
///     let begin = Begin { keys: &[key], time_limit: Duration::from_secs(60) };
///     let Some(tx) = store.begin_with_outcomes(begin).await? else { return Ok(false) };
///     // The handler runs here.
///     let verb = Transition::Complete { result: None };
///     let completed = &[SettleRequest { claim: key.claim.clone(), verb, group: None }];
///     let finish = Finish { completed, unused: &[], next: None };
///     Ok(matches!(store.commit_outcomes(tx, finish).await?, Finished::Committed(_)))
/// }
/// ```
#[async_trait]
pub trait SingleWriteStore: Send + Sync {
    /// The store's transaction.
    type Tx: Send + 'static;

    /// Reads the keys without claiming them, and replaces the worker's markers that have a lower sequence number.
    ///
    /// Markers MUST survive a crash of the worker, but need not survive one of the store. It is enough to retain
    /// those of the last few workers of each partition.
    ///
    /// # Errors
    /// Returns an error if the store failed.
    async fn look_up(&self, lookup: Lookup<'_>) -> Result<LookupResponse, StoreError>;

    /// Works like [`claim_many`](super::DedupStore::claim_many), but responds with `InProgress` promptly if an open
    /// transaction has locked a key.
    async fn claim_without_waiting(
        &self,
        requests: Vec<ClaimRequest>,
    ) -> Vec<Result<ClaimAnswer, StoreError>>;

    /// Begins a transaction and inserts, for each key, the record that its claim and a completion without a result
    /// would leave. If this process freezes or is cut off, the store MUST roll the transaction back within the lease.
    ///
    /// Returns `None`, promptly, if a key has a record or is locked, or if the fencing token is not above that of a
    /// deleted record.
    ///
    /// # Errors
    /// Returns an error if the store failed. Nothing was written.
    async fn begin_with_outcomes(&self, begin: Begin<'_>) -> Result<Option<Self::Tx>, StoreError>;

    /// Commits a transaction that [`begin_with_outcomes`](Self::begin_with_outcomes) began. The commit MUST be
    /// durable when this returns.
    ///
    /// # Errors
    /// Fails like [`commit`](super::transactional::TransactionalStore::commit).
    async fn commit_outcomes(
        &self,
        tx: Self::Tx,
        finish: Finish<'_>,
    ) -> Result<Finished<Self::Tx>, StoreError>;
}
