//! What a store must do: the contract between Einmal and whatever remembers its outcomes.
//!
//! [`DedupStore`] is for those who write a store: few methods, batches first, every sentence with MUST
//! checked by the conformance suite of `einmal-testkit` under the name in brackets. [`DedupStoreExt`] is
//! for those who use one: a single claim, a single settle.

mod groups;
mod capabilities;
mod key_counts;
#[cfg(any(feature = "sled", feature = "fjall"))]
pub mod embedded;
#[cfg(feature = "fjall")]
pub mod fjall;
mod pagination;
pub(crate) mod local;
pub mod memory;
pub mod queue;
mod record_query;
#[cfg(feature = "sled")]
pub mod sled;
mod time;
pub mod transactional;

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::claim::{
    Claim, ClaimAnswer, ClaimRequest, Failing, ForceAnswer, ForgetAnswer, Record, SettleAnswer,
    SettleRequest, Verb,
};
use crate::clock::{Clock, SystemClock, Timestamp};
use crate::error::{InvalidSetting, StoreError, StoreErrorKind};
use crate::message::id::DedupKey;

pub use groups::Groups;
pub use capabilities::Capabilities;
pub use local::LocalState;
use queue::QueueStore;
pub use record_query::{RecordPage, RecordQuery, State};
pub use time::{StoreTime, TimeMark};

/// What a store holds. Counted, not scanned, so that it can be asked often.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Stats {
    /// Records, expired ones that no purge has met included.
    pub keys: u64,
    /// Claims held now; `None` where they would have to be looked for.
    pub claims: Option<u64>,
    /// Bytes on disk; `None` where there is no disk or it can't be told.
    pub bytes_on_disk: Option<u64>,
    /// How many more keys fit before the store or its fullest scope reaches its limit; `None` if that is not known.
    // Not serialised, because released programs read this struct from a worker's socket.
    #[serde(skip)]
    pub keys_left: Option<u64>,
}

/// What one purge did.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Purged {
    /// Records taken away.
    pub removed: u64,
    /// Whether more were due than the limit allowed.
    pub more: bool,
}

/// Remembers claims and outcomes.
///
/// # Contract
///
/// - A record MUST change as [`claim::state`](crate::claim::state) says, and look-up, decision and write
///   MUST be one critical section for a key \[`claim_is_atomic`\].
/// - An answer MUST NOT be given before what it says is as durable as the store gets; what a reader sees as
///   completed MUST be durable, and until then the key answers `InProgress` and can't be taken over
///   \[`answers_after_the_sync`, `completion_is_not_seen_before_its_sync`\].
/// - An error MUST mean "not known": the call may have been applied. The same call sent again with the same
///   token MUST give the answer of the first \[`same_claim_again`, `same_settle_again`\].
/// - A batch MUST be answered with one answer an item, in the items' order \[`batch_answers_in_order`\]. An
///   error of one item MUST NOT touch the others, except those of its group
///   \[`undecodable_record_fails_alone`\].
/// - Items of a batch that name the same [group](ClaimRequest::group) MUST be handled in their order, and
///   after the first that is not acquired (`InProgress`, `NotYet`, a dead letter's claim, an error; outcomes
///   and conflicts are decided and don't count) or not applied, the rest MUST be answered `Behind` and not
///   be looked at \[`group_stops_claims`, `group_stops_settles`\].
/// - The same key twice in a batch MUST be handled as two calls in that order \[`same_key_twice_in_a_batch`\].
/// - The outcomes of a group MUST become durable as a prefix: never the later without the earlier
///   \[`group_is_durable_as_a_prefix`\].
/// - Fences MUST grow for a key, across restarts, forgetting, expiry and forced re-runs \[`fence_grows`,
///   `fence_grows_after_a_restart`, `fence_grows_after_forget`, `fence_grows_after_expiry`,
///   `fence_grows_after_force`\].
/// - An expired record MUST count as absent from the moment on, whether or not it has been purged
///   \[`expired_is_absent_at_once`\], and a live claim MUST NOT expire \[`live_claim_never_expires`\].
/// - At a bound the store MUST refuse new keys with [`Full`](crate::StoreErrorKind::Full), naming the bound,
///   MUST go on serving the keys that it has, and MUST NOT evict a record that has not expired
///   \[`full_refuses_only_new_keys`\]; a full scope MUST refuse only its own new keys
///   \[`full_scope_refuses_only_its_own`\], and none while records of its own have expired
///   \[`full_scope_purges_its_own_expired`\].
/// - No scope MUST ever see a record of another \[`scopes_are_apart`\].
///
/// # Cancel safety
///
/// Dropping the future of any method leaves it open whether the call was applied, as an error does; it MUST
/// NOT leave a key that can't be claimed once the lease has ended \[`dropped_call_leaves_no_stuck_key`\].
///
/// # Wrappers
///
/// A store that wraps another should implement every method, also those that get a default one day.
#[async_trait]
pub trait DedupStore: fmt::Debug + Send + Sync + 'static {
    /// What this store is and can hold.
    fn capabilities(&self) -> Capabilities;

    /// What all users of this store in this process have in common. A store keeps one for all clones of its handle; a
    /// wrapper gives out that of the store below it.
    ///
    /// Without one, each handler, worker and layer is on its own: after an outage that was longer than the lease, one can
    /// run what another has done and not stored yet.
    fn local_state(&self) -> Option<&LocalState> {
        None
    }

    /// Its queue, which keeps what handlers [send](crate::outbox). A wrapper gives out that of the store below it, or wraps
    /// that too.
    fn queue(&self) -> Option<&dyn QueueStore> {
        None
    }

    /// Claims keys: the atomic right to run their handlers.
    async fn claim_many(&self, requests: Vec<ClaimRequest>) -> Vec<Result<ClaimAnswer, StoreError>>;

    /// Changes held keys.
    async fn settle_many(&self, requests: Vec<SettleRequest>) -> Vec<Result<SettleAnswer, StoreError>>;

    /// Makes the [`Started`](Verb::Started) of these claims survive a power loss, where the store does not see to that
    /// before it answers. Called only for handlers that must know of a run that was cut off.
    ///
    /// # Errors
    /// When the store failed.
    async fn sync_starts(&self, _claims: &[Claim]) -> Result<(), StoreError> {
        Ok(())
    }

    /// The record of `key`, for people and tools; `None` when there is none or it has expired. What a
    /// worker may do is decided by a claim only.
    ///
    /// # Errors
    /// When the store can't be read, or this record can't be decoded.
    async fn get(&self, key: &DedupKey) -> Result<Option<Record>, StoreError>;

    /// A page of records, for people and tools. A record that stays as it is while all pages are read MUST be on one of them;
    /// any record can be on more than one. One that can't be decoded is left out. In place of a long result there can be
    /// [`NotKept`](crate::StoredResult::NotKept) with its length, though it is kept: [`get`](DedupStore::get) has it.
    ///
    /// # Errors
    /// When the store can't be read. By default always: it can't list.
    async fn list_records(&self, _query: RecordQuery) -> Result<RecordPage, StoreError> {
        let message = format!("this store ({}) can't list its records", self.capabilities().name);
        Err(StoreError::new(StoreErrorKind::Misuse, message))
    }

    /// The time by which it judges records. By default this machine's.
    ///
    /// # Errors
    /// When the store can't be asked.
    async fn store_time(&self) -> Result<Timestamp, StoreError> {
        Ok(SystemClock.wall())
    }

    /// Takes the record of `key` away, so that the next delivery is a new operation. Refused on a live
    /// claim and on a dead letter that is still owed.
    ///
    /// # Errors
    /// When the store failed; whether the record is gone is then not known.
    async fn forget(&self, key: &DedupKey) -> Result<ForgetAnswer, StoreError>;

    /// Makes `key` ready to run again as a new generation, to be claimed within `retention`. Refused on a
    /// live claim.
    ///
    /// # Errors
    /// When the store failed; whether the record has changed is then not known.
    async fn force(&self, key: &DedupKey, retention: Duration) -> Result<ForceAnswer, StoreError>;

    /// At most `limit` claims whose lease has ended without a settle and that nobody has taken over.
    ///
    /// # Errors
    /// When the store can't be read.
    async fn expired_claims(&self, limit: usize) -> Result<Vec<(DedupKey, Record)>, StoreError>;

    /// Takes away at most `limit` expired records, without looking through the others.
    ///
    /// # Errors
    /// When the store failed; some of them may be gone.
    async fn purge_expired(&self, limit: usize) -> Result<Purged, StoreError>;

    /// What the store holds.
    ///
    /// # Errors
    /// When the store can't be read.
    async fn stats(&self) -> Result<Stats, StoreError>;
}

/// Single calls, made of the batch calls that every store has.
pub trait DedupStoreExt: DedupStore {
    /// Claims one key.
    ///
    /// # Errors
    /// When the store failed; the claim may have been made. Send the same request again.
    fn claim(&self, request: ClaimRequest) -> impl Future<Output = Result<ClaimAnswer, StoreError>> + Send {
        let responses = self.claim_many(vec![request]);
        async { only(responses.await) }
    }

    /// Changes one held key.
    ///
    /// # Errors
    /// When the store failed; the change may have been made. Send the same request again.
    fn settle(
        &self,
        claim: &Claim,
        verb: Verb,
    ) -> impl Future<Output = Result<SettleAnswer, StoreError>> + Send {
        let responses = self.settle_many(vec![SettleRequest { claim: claim.clone(), verb, group: None }]);
        async { only(responses.await) }
    }

    /// The handler is about to run.
    ///
    /// # Errors
    /// See [`DedupStoreExt::settle`], here and below.
    fn started(&self, claim: &Claim) -> impl Future<Output = Result<SettleAnswer, StoreError>> + Send {
        self.settle(claim, Verb::Started)
    }

    /// Goes on holding the key for another lease.
    fn renew(&self, claim: &Claim) -> impl Future<Output = Result<SettleAnswer, StoreError>> + Send {
        self.settle(claim, Verb::Renew)
    }

    /// The operation is done.
    fn complete(
        &self,
        claim: &Claim,
        result: Option<Bytes>,
    ) -> impl Future<Output = Result<SettleAnswer, StoreError>> + Send {
        self.settle(claim, Verb::Complete { result })
    }

    /// The attempt failed.
    fn fail(
        &self,
        claim: &Claim,
        failing: Failing,
    ) -> impl Future<Output = Result<SettleAnswer, StoreError>> + Send {
        self.settle(claim, Verb::Fail(failing))
    }

    /// The owed dead letter is published.
    fn dead_lettered(&self, claim: &Claim) -> impl Future<Output = Result<SettleAnswer, StoreError>> + Send {
        self.settle(claim, Verb::DeadLettered)
    }

    /// Gives the key back, uncharged.
    fn release(
        &self,
        claim: &Claim,
        delay: Duration,
    ) -> impl Future<Output = Result<SettleAnswer, StoreError>> + Send {
        self.settle(claim, Verb::Release { delay })
    }
}

impl<S: DedupStore + ?Sized> DedupStoreExt for S {}

pub(crate) fn only<T>(responses: Vec<Result<T, StoreError>>) -> Result<T, StoreError> {
    responses.into_iter().next().unwrap_or_else(|| Err(missing_answer()))
}

pub(crate) fn missing_answer() -> StoreError {
    StoreError::new(StoreErrorKind::Misuse, "the store left an item of a batch without an answer")
}

/// Refuses a store without a queue, for `field`.
pub(crate) fn queue_of<'a>(
    store: &'a dyn DedupStore,
    field: &'static str,
) -> Result<&'a dyn QueueStore, InvalidSetting> {
    let problem =
        || format!("needs a store with a queue, and this one ({}) has none", store.capabilities().name);
    store.queue().ok_or_else(|| InvalidSetting::new(field, problem()))
}

pub(crate) fn no_queue() -> StoreError {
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

    // These two as the macro would write them, but for its second box around the store's own future.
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
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn generic<S: DedupStore>(_: &S) {}

    /// Both ways to use a store compile: as a trait object and as a type parameter.
    #[test]
    fn store_works_as_trait_object_and_as_type_parameter() {
        let erased: Arc<dyn DedupStore> = Arc::new(memory::MemoryStore::default());
        generic(&erased);
        generic(&memory::MemoryStore::default());
        assert_eq!(erased.capabilities().name, "memory");
    }
}
