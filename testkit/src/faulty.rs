//! [`FaultyStore`]: a store wrapper that injects errors and hangs.

mod plan;
mod queue;
mod steps;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use einmal::claim::{
    ClaimAnswer, ClaimRequest, ForceAnswer, ForgetAnswer, Record, SettleAnswer, SettleRequest, Transition,
};
use einmal::store::queue::QueueStore;
use einmal::store::steps::StepStore;
use einmal::store::{ExpireRequest, ExpiredPage, LocalState, RecordPage, RecordQuery};
use einmal::{Capabilities, DedupKey, DedupStore, Purged, Stats, StoreError, StoreErrorKind, Timestamp};

pub use plan::{Fault, Faults, Method};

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

    async fn call_with_faults<T: Send>(
        &self,
        method: Method,
        call: impl Future<Output = Result<T, StoreError>> + Send,
    ) -> Result<T, StoreError> {
        let Some(fault) = self.faults.next_fault(method, method == Method::SettleMany) else {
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
                self.faults.hang().await;
                call.await
            }
            Fault::ReplyLost => {
                let result = call.await;
                self.faults.hang().await;
                result
            }
        }
    }

    async fn batch_with_faults<Q, A, F>(
        &self,
        method: Method,
        is_write: bool,
        mut items: Vec<Q>,
        call: impl FnOnce(Vec<Q>) -> F + Send,
    ) -> Vec<Result<A, StoreError>>
    where
        Q: Send,
        A: Send,
        F: Future<Output = Vec<Result<A, StoreError>>> + Send,
    {
        let Some(fault) = self.faults.next_fault(method, is_write) else { return call(items).await };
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
                self.faults.hang().await;
                call(items).await
            }
            Fault::ReplyLost => {
                let results = call(items).await;
                self.faults.hang().await;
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
        self.batch_with_faults(Method::ClaimMany, false, requests, |requests| self.inner.claim_many(requests))
            .await
    }

    async fn settle_many(&self, requests: Vec<SettleRequest>) -> Vec<Result<SettleAnswer, StoreError>> {
        let is_write = requests.iter().any(|request| !matches!(request.verb, Transition::Started));
        self.batch_with_faults(Method::SettleMany, is_write, requests, |requests| {
            self.inner.settle_many(requests)
        })
        .await
    }

    async fn sync_starts(&self, claims: &[einmal::claim::Claim]) -> Result<(), StoreError> {
        self.inner.sync_starts(claims).await
    }

    async fn get(&self, key: &DedupKey) -> Result<Option<Record>, StoreError> {
        self.call_with_faults(Method::Get, self.inner.get(key)).await
    }

    async fn list_records(&self, query: RecordQuery) -> Result<RecordPage, StoreError> {
        self.call_with_faults(Method::Get, self.inner.list_records(query)).await
    }

    async fn store_time(&self) -> Result<Timestamp, StoreError> {
        self.call_with_faults(Method::Get, self.inner.store_time()).await
    }

    async fn forget(&self, key: &DedupKey) -> Result<ForgetAnswer, StoreError> {
        self.call_with_faults(Method::Forget, self.inner.forget(key)).await
    }

    async fn expire_completed(&self, request: ExpireRequest) -> Result<ExpiredPage, StoreError> {
        self.call_with_faults(Method::Forget, self.inner.expire_completed(request)).await
    }

    async fn force(&self, key: &DedupKey, retention: Duration) -> Result<ForceAnswer, StoreError> {
        self.call_with_faults(Method::Force, self.inner.force(key, retention)).await
    }

    async fn expired_claims(&self, limit: usize) -> Result<Vec<(DedupKey, Record)>, StoreError> {
        self.call_with_faults(Method::ExpiredClaims, self.inner.expired_claims(limit)).await
    }

    async fn purge_expired(&self, limit: usize) -> Result<Purged, StoreError> {
        self.call_with_faults(Method::PurgeExpired, self.inner.purge_expired(limit)).await
    }

    async fn stats(&self) -> Result<Stats, StoreError> {
        self.call_with_faults(Method::Stats, self.inner.stats()).await
    }

    async fn close_store(&self) -> Result<(), StoreError> {
        self.inner.close_store().await
    }
}

/// Converts to a trait object, like any other store.
impl<S: DedupStore> From<FaultyStore<S>> for Arc<dyn DedupStore> {
    fn from(store: FaultyStore<S>) -> Self {
        Arc::new(store)
    }
}
