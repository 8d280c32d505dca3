//! The storage layer: the contract that every store implements, and the built-in stores.
//!
//! To write a store, implement [`DedupStore`]. Its methods work on batches, and the conformance suite in
//! `einmal-testkit` checks its rules. To call a store directly, use [`DedupStoreExt`], which adds single-key methods.
//!
//! A store can also provide a [queue](queue::QueueStore), which the outbox and jobs need, and
//! [transactions](transactional::TransactionalStore), which the inbox needs, and [steps](steps::StepStore).

mod capabilities;
pub(crate) mod dates;
mod early_expiry;
#[cfg(any(feature = "sled", feature = "fjall"))]
pub mod embedded;
#[cfg(feature = "fjall")]
pub mod fjall;
mod groups;
pub(crate) mod id_seeds;
mod key_counts;
pub(crate) mod lease_holder;
pub mod memory;
pub(crate) mod originals;
mod pagination;
pub(crate) mod positions;
pub mod queue;
pub(crate) mod queued_entry;
mod record_query;
pub(crate) mod reruns;
pub mod single_write;
#[cfg(feature = "sled")]
pub mod sled;
pub(crate) mod step_value;
pub mod steps;
pub(crate) mod system_tables;
pub(crate) mod taken_entries;
mod time;
pub(crate) mod timed;
pub(crate) mod timeline;
pub mod transactional;
pub(crate) mod tx_capacity;

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::claim::{
    Claim, ClaimAnswer, ClaimRequest, Failing, ForceAnswer, ForgetAnswer, Record, SettleAnswer,
    SettleRequest, Transition,
};
use crate::clock::{Clock, SystemClock, Timestamp};
use crate::error::{InvalidSetting, StoreError};
use crate::message::id::DedupKey;

pub use crate::error::StoreErrorKind;
pub use crate::process_state::LocalState;
pub use capabilities::Capabilities;
pub use early_expiry::{ExpireRequest, ExpiredPage};
pub use groups::Groups;
use queue::{EntryId, QueueStore};
use queued_entry::EntryClaims;
pub use record_query::{RecordPage, RecordQuery, State};
use steps::StepStore;
pub use time::{StoreTime, TimeMark};

/// Statistics of a store. They come from counters instead of scans, so they are cheap to poll.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Stats {
    /// The number of records, including expired records that have not been purged yet.
    pub keys: u64,
    /// The number of claims currently held, or `None` if counting them would need a scan.
    pub claims: Option<u64>,
    /// The size on disk in bytes, or `None` if the store has no disk or the size is unknown.
    pub bytes_on_disk: Option<u64>,
    /// How many more keys fit before the store or its fullest scope reaches its limit, or `None` if that is unknown.
    // Not serialized, because this struct is part of the protocol on an embedded store's socket, which has no room for
    // another field.
    #[serde(skip)]
    pub keys_left: Option<u64>,
    /// How many keys the store holds when it reaches a limit on keys, if all scopes grow in proportion. `None` stands
    /// for `keys + keys_left`.
    #[serde(skip)]
    pub key_capacity: Option<u64>,
    /// The bytes that count against the store's limit on disk space or memory, if they differ from `bytes_on_disk`.
    #[serde(skip)]
    pub bytes_used: Option<u64>,
    /// How many more bytes fit before the store refuses new keys, or `None` if that is unknown or unlimited.
    #[serde(skip)]
    pub bytes_left: Option<u64>,
}

/// The result of one call to [`DedupStore::purge_expired`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Purged {
    /// The number of records that were removed.
    pub removed: u64,
    /// Whether the purge stopped at its limit, so that more expired records may remain. While this stays true, Einmal
    /// purges ever faster, and finally slows down new IDs.
    pub more: bool,
}

/// Stores the claims and outcomes that Einmal uses to detect duplicates.
///
/// A store holds one [`Record`] per key. A worker first *claims* a key with [`claim_many`](Self::claim_many), which
/// gives it the exclusive right to run the handler until its lease expires. It then updates the claimed key with
/// [`settle_many`](Self::settle_many), for example to renew the lease or to store the outcome.
///
/// An implementation does not have to work out the state transitions. It reads the record, passes it to a pure
/// function in [`claim::state`](crate::claim::state), and writes the change that the function returns, all in one
/// atomic step. [`MemoryStore`](crate::MemoryStore) is the reference implementation.
///
/// # Contract
///
/// The names in brackets are the cases of the conformance suite in `einmal-testkit` that check each rule.
///
/// - **Atomicity.** A record MUST change as [`claim::state`](crate::claim::state) specifies. Reading the record,
///   deciding and writing MUST be one critical section per key \[`claim_is_atomic`\].
/// - **Durability.** A call MUST NOT return before the change that it reports is as durable as the store can make it.
///   Other callers MUST NOT see a key as completed before its outcome is durable. Until then, claims of that key get
///   `InProgress` and cannot take it over \[`acknowledged_writes_survive_a_crash`, `completion_is_not_seen_before_its_sync`\].
/// - **Retries.** An error means that the result is unknown: the call may have been applied. If the same call is
///   retried with the same token, it MUST return the response of the first call \[`retried_claim_returns_the_same_claim`,
///   `retried_write_is_idempotent`\].
/// - **Batches.** A batch call MUST return one response per item, in the order of the items
///   \[`batch_responses_are_in_request_order`\]. An error for one item MUST NOT affect the other items, except later items of the
///   same group \[`undecodable_record_fails_only_its_own_key`\].
/// - **Groups.** Items of a batch that have the same [group](ClaimRequest::group) MUST be processed in order. Once an
///   item has stopped its group, the remaining items of that group MUST get the response `Behind` without being
///   processed. A claim stops its group if it gets `InProgress`, `NotYet`, a claim to publish a dead letter, or an
///   error; a stored outcome or a conflict does not. A settle request stops its group if it is not applied. `Groups`
///   implements this rule \[`blocked_claim_stops_its_group`, `refused_write_stops_its_group`\].
/// - **Repeated keys.** If a batch contains the same key twice, the two items MUST behave like two calls in that
///   order \[`repeated_key_in_a_batch_is_handled_sequentially`\].
/// - **Ordered durability.** The durable outcomes of a group MUST form a prefix of the group: a later outcome is
///   never durable without the earlier outcomes \[`group_is_durable_as_a_prefix`\].
/// - **Fencing tokens.** The fencing token of a key MUST keep increasing, even across a restart, `forget`, expiry and
///   `force` \[`fence_grows`, `fence_grows_after_a_restart`, `fence_grows_after_forget`, `fence_grows_after_expiry`,
///   `fence_grows_after_force`\].
/// - **Restarts.** A durable store that is not shared MUST end all leases when it opens, because their owners are gone.
///   It MUST therefore lock out a second process, which would end the leases of running handlers. A shared store MUST
///   let leases expire instead \[`killed_claim_is_an_interruption`\]. No case checks the lock.
/// - **Time.** A durable store's time MUST continue across a restart
///   \[`outcomes_survive_a_restart_and_still_expire`\]. If the store uses [`StoreTime`], it MUST persist
///   [`StoreTime::mark`] with its writes, and pass the last mark to [`StoreTime::resume`] when it opens again.
/// - **Expiry.** A record MUST be treated as absent from the moment it expires, even if it has not been purged yet
///   \[`expired_record_is_absent_before_purge`\]. A record with a live claim MUST NOT expire \[`live_claim_never_expires`\].
/// - **Limits.** A store that has reached a limit MUST refuse new keys with a [`Full`](crate::StoreErrorKind::Full)
///   error that names the limit. It MUST continue to serve existing keys, and MUST NOT evict a record that has not
///   expired \[`full_store_refuses_only_new_keys`\]. A full scope MUST NOT cause keys of other scopes to be refused
///   \[`full_scope_does_not_affect_other_scopes`\], and MUST purge its expired records before it refuses a key
///   \[`full_scope_purges_its_expired_records`\].
/// - **Isolation.** A scope MUST NOT see the records of another scope \[`scopes_are_isolated`\].
///
/// The suite can't prove durability unless the store's harness implements `Harness::crash`, because by default that
/// method closes the store gracefully.
///
/// The `einmal` command opens only the built-in stores. Operate any other store through
/// [`operator`](crate::operator) or the admin page.
///
/// # Cancel safety
///
/// If the future of any method is dropped, the call may or may not have been applied, just as after an error. The key
/// MUST still be claimable once its lease has expired \[`dropped_call_leaves_no_stuck_key`\].
///
/// # Wrappers
///
/// A store that wraps another store should forward every method, including methods that have a default
/// implementation. Later releases may add more such methods.
#[async_trait]
pub trait DedupStore: fmt::Debug + Send + Sync + 'static {
    /// Returns the store's name, guarantees and limits.
    fn capabilities(&self) -> Capabilities;

    /// Returns the state that all users of this store in this process share. A store creates one [`LocalState`] and
    /// returns it from all clones of its handle. A wrapper returns the state of the inner store.
    ///
    /// With the default, `None`, handlers, workers and HTTP layers do not coordinate with each other. After a store
    /// outage that outlasts the lease, one of them may then rerun an operation that another has finished but has not
    /// been able to store yet.
    fn local_state(&self) -> Option<&LocalState> {
        None
    }

    /// Returns the store's queue, which holds the messages that handlers [send](crate::outbox), or `None` if the
    /// store has no queue. A wrapper returns the queue of the inner store, or wraps that queue too.
    ///
    /// If a wrapper returns the inner queue, outcomes that have outgoing messages bypass the wrapper's `settle_many`.
    fn queue(&self) -> Option<&dyn QueueStore> {
        None
    }

    /// Returns the storage for the results of a handler's steps, or `None` if the store has none. A wrapper returns
    /// that of the inner store.
    fn steps(&self) -> Option<&dyn StepStore> {
        None
    }

    /// Tries to claim each key, which grants the exclusive right to run its handler. Returns one response per
    /// request, in order.
    async fn claim_many(&self, requests: Vec<ClaimRequest>) -> Vec<Result<ClaimAnswer, StoreError>>;

    /// Applies a transition, such as a lease renewal or a completion, to each claimed key. Returns one response per
    /// request, in order.
    ///
    /// In the store's API, to "settle" means to write such a transition. No broker is involved.
    async fn settle_many(&self, requests: Vec<SettleRequest>) -> Vec<Result<SettleAnswer, StoreError>>;

    /// Makes the [`Started`](Transition::Started) transitions of these claims survive a power loss. A store needs to
    /// override this only if it reports `Started` as applied before it is durable.
    ///
    /// Einmal calls this only for handlers that must reliably learn that an earlier attempt was interrupted.
    ///
    /// # Errors
    /// Returns an error if the store failed.
    async fn sync_starts(&self, _claims: &[Claim]) -> Result<(), StoreError> {
        Ok(())
    }

    /// Returns the record of `key`, or `None` if there is no record or it has expired.
    ///
    /// This is meant for inspection. Only a claim decides whether a handler may run.
    ///
    /// # Errors
    /// Returns an error if the store cannot be read or the record cannot be decoded.
    async fn get(&self, key: &DedupKey) -> Result<Option<Record>, StoreError>;

    /// Returns one page of the records that match the query, for inspection.
    ///
    /// A record that does not change while the pages are read MUST appear on at least one page. Any record may appear
    /// on several pages. Records that cannot be decoded are skipped. To keep pages small, a long result may be
    /// replaced by [`NotKept`](crate::StoredResult::NotKept) with its length; [`get`](DedupStore::get) still returns
    /// the full result.
    ///
    /// # Errors
    /// Returns an error if the store cannot be read. The default implementation does not support listing and always
    /// returns an error.
    async fn list_records(&self, _query: RecordQuery) -> Result<RecordPage, StoreError> {
        let message = format!("this store ({}) can't list its records", self.capabilities().name);
        Err(StoreError::new(StoreErrorKind::Misuse, message))
    }

    /// Returns the current time on the clock that the store uses for leases and expiry. The default is this machine's
    /// wall clock.
    ///
    /// # Errors
    /// Returns an error if the store is unavailable.
    async fn store_time(&self) -> Result<Timestamp, StoreError> {
        Ok(SystemClock.wall())
    }

    /// Deletes the record of `key`, so that the next delivery is treated as a new operation. The request is refused
    /// if the key has a live claim or a pending dead letter.
    ///
    /// The key's [steps](DedupStore::steps) remain, and are still skipped. `Operator::decide` also resets them, and
    /// gives the next run's outbox messages new IDs.
    ///
    /// # Errors
    /// Returns an error if the store failed. The record may or may not have been deleted.
    async fn forget(&self, key: &DedupKey) -> Result<ForgetAnswer, StoreError>;

    /// Scans a limited part of the store, and removes the completed records that `request` covers. Checking a record
    /// and removing it MUST be one atomic step, and the key's fencing tokens MUST keep increasing.
    ///
    /// # Errors
    /// Returns an error if the store failed. Some records may have been removed. The default implementation always
    /// returns an error.
    async fn expire_completed(&self, _request: ExpireRequest) -> Result<ExpiredPage, StoreError> {
        let name = self.capabilities().name;
        let message = format!("this store ({name}), or a wrapper of it, lacks `expire_completed`");
        Err(StoreError::new(StoreErrorKind::Misuse, message))
    }

    /// Resets `key` so that its handler runs again, as a new [generation](Record::generation). The reset record
    /// expires unless it is claimed within `retention`. The request is refused if the key has a live claim.
    ///
    /// The key's [steps](DedupStore::steps) remain, and are still skipped. `Operator::decide` also resets them.
    ///
    /// # Errors
    /// Returns an error if the store failed. The record may or may not have been reset.
    async fn force(&self, key: &DedupKey, retention: Duration) -> Result<ForceAnswer, StoreError>;

    /// Returns up to `limit` abandoned claims: their lease has expired, and no other worker has taken them over.
    ///
    /// # Errors
    /// Returns an error if the store cannot be read.
    async fn expired_claims(&self, limit: usize) -> Result<Vec<(DedupKey, Record)>, StoreError>;

    /// Removes up to `limit` expired records, without scanning the records that have not expired.
    ///
    /// # Errors
    /// Returns an error if the store failed. Some records may have been removed.
    async fn purge_expired(&self, limit: usize) -> Result<Purged, StoreError>;

    /// Returns the store's statistics.
    ///
    /// # Errors
    /// Returns an error if the store cannot be read.
    async fn stats(&self) -> Result<Stats, StoreError>;

    /// Finishes pending writes and releases resources such as a file lock. A `Service` calls this as the last step of
    /// its shutdown. Later calls may fail, also on clones of the store. The default does nothing.
    ///
    /// # Errors
    /// Returns an error if a pending write has failed.
    // On an `Arc`, a trait method named `close` would hide the inner store's own method of that name.
    #[doc(alias = "close")]
    async fn close_store(&self) -> Result<(), StoreError> {
        Ok(())
    }

    /// Works like [`claim_many`](Self::claim_many) for the keys of the accepted `entries`, and also reads their
    /// [cancellations](QueueStore::is_cancelled). Returns `None`, and claims nothing, if the store does not support that.
    /// That is the default, so a wrapper's `claim_many` still sees every claim.
    #[doc(hidden)]
    async fn __private_claim_entries(
        &self,
        _requests: &[ClaimRequest],
        _entries: &[EntryId],
    ) -> Option<EntryClaims> {
        None
    }

    /// For `einmal-app`: returns whether `close_store` would leave the store open for its other owners.
    #[doc(hidden)]
    fn __private_has_other_owners(&self) -> bool {
        false
    }
}

/// Single-key convenience methods, built on the batch methods of [`DedupStore`]. Every store has them.
pub trait DedupStoreExt: DedupStore {
    /// Claims one key.
    ///
    /// # Errors
    /// Returns an error if the store failed. The claim may have been granted, so retry with the same request.
    fn claim(&self, request: ClaimRequest) -> impl Future<Output = Result<ClaimAnswer, StoreError>> + Send {
        let responses = self.claim_many(vec![request]);
        async { only(responses.await) }
    }

    /// Applies a transition to one claimed key.
    ///
    /// # Errors
    /// Returns an error if the store failed. The transition may have been applied, so retry with the same request.
    fn settle(
        &self,
        claim: &Claim,
        transition: Transition,
    ) -> impl Future<Output = Result<SettleAnswer, StoreError>> + Send {
        let responses =
            self.settle_many(vec![SettleRequest { claim: claim.clone(), verb: transition, group: None }]);
        async { only(responses.await) }
    }

    /// Records that the handler is about to run.
    ///
    /// # Errors
    /// Fails like [`DedupStoreExt::settle`], as do the other transition methods of this trait.
    fn started(&self, claim: &Claim) -> impl Future<Output = Result<SettleAnswer, StoreError>> + Send {
        self.settle(claim, Transition::Started)
    }

    /// Extends the claim by another lease period.
    fn renew(&self, claim: &Claim) -> impl Future<Output = Result<SettleAnswer, StoreError>> + Send {
        self.settle(claim, Transition::Renew)
    }

    /// Records that the operation succeeded, with an optional result to return to duplicates.
    fn complete(
        &self,
        claim: &Claim,
        result: Option<Bytes>,
    ) -> impl Future<Output = Result<SettleAnswer, StoreError>> + Send {
        self.settle(claim, Transition::Complete { result })
    }

    /// Records that the attempt failed.
    fn fail(
        &self,
        claim: &Claim,
        failing: Failing,
    ) -> impl Future<Output = Result<SettleAnswer, StoreError>> + Send {
        self.settle(claim, Transition::Fail(failing))
    }

    /// Records that the pending dead letter has been published.
    fn dead_lettered(&self, claim: &Claim) -> impl Future<Output = Result<SettleAnswer, StoreError>> + Send {
        self.settle(claim, Transition::DeadLettered)
    }

    /// Releases the claim without counting an attempt. The key can be claimed again after `delay`.
    fn release(
        &self,
        claim: &Claim,
        delay: Duration,
    ) -> impl Future<Output = Result<SettleAnswer, StoreError>> + Send {
        self.settle(claim, Transition::Release { delay })
    }
}

impl<S: DedupStore + ?Sized> DedupStoreExt for S {}

/// Unwraps the response to a batch of one item.
pub(crate) fn only<T>(responses: Vec<Result<T, StoreError>>) -> Result<T, StoreError> {
    responses.into_iter().next().unwrap_or_else(|| Err(missing_response()))
}

pub(crate) fn missing_response() -> StoreError {
    StoreError::new(StoreErrorKind::Misuse, "the store returned fewer responses than the batch has items")
}

/// Returns the queue of `store`, or an error that says that the setting `field` needs a queue.
pub(crate) fn require_queue<'a>(
    store: &'a dyn DedupStore,
    field: &'static str,
) -> Result<&'a dyn QueueStore, InvalidSetting> {
    let problem =
        || format!("needs a store with a queue, and this one ({}) has none", store.capabilities().name);
    store.queue().ok_or_else(|| InvalidSetting::new(field, problem()))
}

pub(crate) fn no_queue_error() -> StoreError {
    StoreError::new(StoreErrorKind::Misuse, "this store has no queue")
}

type BatchFuture<'a, T> = Pin<Box<dyn Future<Output = Vec<Result<T, StoreError>>> + Send + 'a>>;

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl<S: DedupStore + ?Sized> DedupStore for Arc<S> {
    fn capabilities(&self) -> Capabilities {
        (**self).capabilities()
    }

    fn local_state(&self) -> Option<&LocalState> {
        (**self).local_state()
    }

    fn queue(&self) -> Option<&dyn QueueStore> {
        (**self).queue()
    }

    fn steps(&self) -> Option<&dyn StepStore> {
        (**self).steps()
    }

    // `claim_many` and `settle_many` are expanded by hand, because `async_trait` would box the inner store's future a
    // second time.
    fn claim_many<'a, 'b>(&'a self, requests: Vec<ClaimRequest>) -> BatchFuture<'b, ClaimAnswer>
    where
        'a: 'b,
        Self: 'b,
    {
        (**self).claim_many(requests)
    }

    fn settle_many<'a, 'b>(&'a self, requests: Vec<SettleRequest>) -> BatchFuture<'b, SettleAnswer>
    where
        'a: 'b,
        Self: 'b,
    {
        (**self).settle_many(requests)
    }

    async fn sync_starts(&self, claims: &[Claim]) -> Result<(), StoreError> {
        (**self).sync_starts(claims).await
    }

    async fn get(&self, key: &DedupKey) -> Result<Option<Record>, StoreError> {
        (**self).get(key).await
    }

    async fn list_records(&self, query: RecordQuery) -> Result<RecordPage, StoreError> {
        (**self).list_records(query).await
    }

    async fn store_time(&self) -> Result<Timestamp, StoreError> {
        (**self).store_time().await
    }

    async fn forget(&self, key: &DedupKey) -> Result<ForgetAnswer, StoreError> {
        (**self).forget(key).await
    }

    async fn expire_completed(&self, request: ExpireRequest) -> Result<ExpiredPage, StoreError> {
        (**self).expire_completed(request).await
    }

    async fn force(&self, key: &DedupKey, retention: Duration) -> Result<ForceAnswer, StoreError> {
        (**self).force(key, retention).await
    }

    async fn expired_claims(&self, limit: usize) -> Result<Vec<(DedupKey, Record)>, StoreError> {
        (**self).expired_claims(limit).await
    }

    async fn purge_expired(&self, limit: usize) -> Result<Purged, StoreError> {
        (**self).purge_expired(limit).await
    }

    async fn stats(&self) -> Result<Stats, StoreError> {
        (**self).stats().await
    }

    async fn close_store(&self) -> Result<(), StoreError> {
        // Another owner, such as a second service, may still use the store.
        if Self::strong_count(self) == 1 { (**self).close_store().await } else { Ok(()) }
    }

    async fn __private_claim_entries(
        &self,
        requests: &[ClaimRequest],
        entries: &[EntryId],
    ) -> Option<EntryClaims> {
        (**self).__private_claim_entries(requests, entries).await
    }

    fn __private_has_other_owners(&self) -> bool {
        Self::strong_count(self) > 1 || (**self).__private_has_other_owners()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn accept_any_store<S: DedupStore>(_: &S) {}

    #[test]
    fn store_works_as_trait_object_and_as_type_parameter() {
        let erased: Arc<dyn DedupStore> = Arc::new(memory::MemoryStore::default());
        accept_any_store(&erased);
        accept_any_store(&memory::MemoryStore::default());
        assert_eq!(erased.capabilities().name, "memory");
    }
}
