//! [`FaultyStore`]: a store wrapper that injects errors and hangs.

mod plan;
mod queue;
mod steps;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use einmal::__private::EntryClaims;
use einmal::claim::{
    ClaimAnswer, ClaimRequest, ForceAnswer, ForgetAnswer, Record, SettleAnswer, SettleRequest, Transition,
};
use einmal::store::queue::EntryId;
use einmal::store::queue::QueueStore;
use einmal::store::steps::StepStore;
use einmal::store::{ExpireRequest, ExpiredPage, LocalState, RecordPage, RecordQuery};
use einmal::{Capabilities, DedupKey, DedupStore, Purged, Stats, StoreError, StoreErrorKind, Timestamp};
use futures_util::future::BoxFuture;

pub use plan::{Fault, Faults, Method};

type Responses<'a, A> = BoxFuture<'a, Vec<Result<A, StoreError>>>;

/// Wraps a store and injects faults into its calls, as configured through [`Faults`].
///
/// ```
/// use einmal::MemoryStore;
/// use einmal_testkit::{Fault, FaultyStore, Method};
///
/// let store = FaultyStore::new(MemoryStore::default());
/// let faults = store.faults();
/// faults.at(Method::SettleMany, 2, Fault::ErrorAfter); // Fail the second write from now.
/// faults.down(true); // Fail every call until `down(false)`.
/// ```
#[derive(Clone, Debug)]
pub struct FaultyStore<S> {
    inner: S,
    faults: Faults,
}

impl<S: DedupStore> FaultyStore<S> {
    /// Wraps `inner`. No faults are injected until they are configured.
    #[must_use]
    pub fn new(inner: S) -> Self {
        Self { inner, faults: Faults::default() }
    }

    /// Returns the wrapped store, so that a test can inspect its real state.
    #[must_use]
    pub const fn inner(&self) -> &S {
        &self.inner
    }

    /// Returns the handle that controls the faults.
    #[must_use]
    pub fn faults(&self) -> Faults {
        self.faults.clone()
    }
}

// These do not depend on the type of the store, so that all wrapped stores share their code.
impl Faults {
    async fn inject<T: Send>(
        &self,
        method: Method,
        call: BoxFuture<'_, Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        let Some(fault) = self.next_fault(method, method == Method::SettleMany) else {
            return call.await;
        };
        match fault {
            Fault::ErrorBefore => Err(injected_error(method, fault)),
            Fault::ErrorDuring | Fault::ErrorAfter => {
                // The call is applied, but its response is lost.
                let _ = call.await;
                Err(injected_error(method, fault))
            }
            Fault::HangBefore => {
                self.hang().await;
                call.await
            }
            Fault::ReplyLost => {
                let result = call.await;
                self.hang().await;
                result
            }
        }
    }

    async fn inject_into_batch<'a, Q: Send, A: Send>(
        &self,
        method: Method,
        is_write: bool,
        mut items: Vec<Q>,
        call: &(dyn Fn(Vec<Q>) -> Responses<'a, A> + Sync),
    ) -> Vec<Result<A, StoreError>> {
        let Some(fault) = self.next_fault(method, is_write) else { return call(items).await };
        let count = items.len();
        let errors = || (0..count).map(|_| Err(injected_error(method, fault))).collect();
        match fault {
            Fault::ErrorBefore => errors(),
            Fault::ErrorDuring => {
                items.truncate(count.div_ceil(2));
                let _ = call(items).await;
                errors()
            }
            Fault::ErrorAfter => {
                let _ = call(items).await;
                errors()
            }
            Fault::HangBefore => {
                self.hang().await;
                call(items).await
            }
            Fault::ReplyLost => {
                let results = call(items).await;
                self.hang().await;
                results
            }
        }
    }
}

fn injected_error(method: Method, fault: Fault) -> StoreError {
    StoreError::new(StoreErrorKind::Unavailable, format!("injected into {method:?}: {fault:?}"))
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl<S: DedupStore> DedupStore for FaultyStore<S> {
    fn capabilities(&self) -> Capabilities {
        self.inner.capabilities()
    }

    fn local_state(&self) -> Option<&LocalState> {
        self.inner.local_state()
    }

    fn queue(&self) -> Option<&dyn QueueStore> {
        self.inner.queue().and(Some(self))
    }

    fn steps(&self) -> Option<&dyn StepStore> {
        self.inner.steps().and(Some(self))
    }

    async fn claim_many(&self, requests: Vec<ClaimRequest>) -> Vec<Result<ClaimAnswer, StoreError>> {
        // `false`: a claim does not count as a write, so `Faults::settles_down` does not affect it.
        self.faults
            .inject_into_batch(Method::ClaimMany, false, requests, &|requests| {
                self.inner.claim_many(requests)
            })
            .await
    }

    async fn settle_many(&self, requests: Vec<SettleRequest>) -> Vec<Result<SettleAnswer, StoreError>> {
        let is_write = requests.iter().any(|request| !matches!(request.verb, Transition::Started));
        self.faults
            .inject_into_batch(Method::SettleMany, is_write, requests, &|requests| {
                self.inner.settle_many(requests)
            })
            .await
    }

    async fn sync_starts(&self, claims: &[einmal::claim::Claim]) -> Result<(), StoreError> {
        self.inner.sync_starts(claims).await
    }

    async fn get(&self, key: &DedupKey) -> Result<Option<Record>, StoreError> {
        self.faults.inject(Method::Get, self.inner.get(key)).await
    }

    async fn list_records(&self, query: RecordQuery) -> Result<RecordPage, StoreError> {
        self.faults.inject(Method::Get, self.inner.list_records(query)).await
    }

    async fn store_time(&self) -> Result<Timestamp, StoreError> {
        self.faults.inject(Method::Get, self.inner.store_time()).await
    }

    async fn forget(&self, key: &DedupKey) -> Result<ForgetAnswer, StoreError> {
        self.faults.inject(Method::Forget, self.inner.forget(key)).await
    }

    async fn expire_completed(&self, request: ExpireRequest) -> Result<ExpiredPage, StoreError> {
        self.faults.inject(Method::Forget, self.inner.expire_completed(request)).await
    }

    async fn force(&self, key: &DedupKey, retention: Duration) -> Result<ForceAnswer, StoreError> {
        self.faults.inject(Method::Force, self.inner.force(key, retention)).await
    }

    async fn expired_claims(&self, limit: usize) -> Result<Vec<(DedupKey, Record)>, StoreError> {
        self.faults.inject(Method::ExpiredClaims, self.inner.expired_claims(limit)).await
    }

    async fn purge_expired(&self, limit: usize) -> Result<Purged, StoreError> {
        self.faults.inject(Method::PurgeExpired, self.inner.purge_expired(limit)).await
    }

    async fn stats(&self) -> Result<Stats, StoreError> {
        self.faults.inject(Method::Stats, self.inner.stats()).await
    }

    async fn close_store(&self) -> Result<(), StoreError> {
        self.inner.close_store().await
    }

    /// Every claim goes through `claim_many`, where its faults apply.
    async fn __private_claim_entries(
        &self,
        _requests: &[ClaimRequest],
        _entries: &[EntryId],
    ) -> Option<EntryClaims> {
        None
    }

    fn __private_has_other_owners(&self) -> bool {
        self.inner.__private_has_other_owners()
    }
}

/// Converts to a trait object, like any other store.
impl<S: DedupStore> From<FaultyStore<S>> for Arc<dyn DedupStore> {
    fn from(store: FaultyStore<S>) -> Self {
        Arc::new(store)
    }
}
