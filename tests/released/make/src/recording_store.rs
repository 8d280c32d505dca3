//! A store wrapper, written as a user would write one. It records every claim, and sets the retention to a century.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use einmal::claim::{
    Claim, ClaimAnswer, ClaimRequest, ForceAnswer, ForgetAnswer, Record, SettleAnswer, SettleRequest,
};
use einmal::identity::Fingerprint;
use einmal::store::transactional::TxAnswer;
use einmal::store::{Capabilities, Purged, Stats};
use einmal::{DedupKey, DedupStore, StoreError, TransactionalStore};

pub const CENTURY: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

#[derive(Clone, Debug)]
pub struct RecordingStore<S> {
    pub store: S,
    claims: Arc<Mutex<Vec<(DedupKey, Option<Fingerprint>)>>>,
}

impl<S> RecordingStore<S> {
    pub fn new(store: S) -> Self {
        Self { store, claims: Arc::default() }
    }

    /// Returns the keys and fingerprints that were claimed since the last call.
    pub fn take_claims(&self) -> Vec<(DedupKey, Option<Fingerprint>)> {
        std::mem::take(&mut *self.claims.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

#[async_trait]
impl<S: DedupStore> DedupStore for RecordingStore<S> {
    fn capabilities(&self) -> Capabilities {
        self.store.capabilities()
    }

    async fn claim_many(&self, mut requests: Vec<ClaimRequest>) -> Vec<Result<ClaimAnswer, StoreError>> {
        for request in &mut requests {
            request.rules.retention = CENTURY;
            let claims = (request.key.clone(), request.fingerprint);
            self.claims.lock().unwrap_or_else(PoisonError::into_inner).push(claims);
        }
        self.store.claim_many(requests).await
    }

    async fn settle_many(&self, requests: Vec<SettleRequest>) -> Vec<Result<SettleAnswer, StoreError>> {
        self.store.settle_many(requests).await
    }

    async fn get(&self, key: &DedupKey) -> Result<Option<Record>, StoreError> {
        self.store.get(key).await
    }

    async fn forget(&self, key: &DedupKey) -> Result<ForgetAnswer, StoreError> {
        self.store.forget(key).await
    }

    async fn force(&self, key: &DedupKey, retention: Duration) -> Result<ForceAnswer, StoreError> {
        self.store.force(key, retention).await
    }

    async fn expired_claims(&self, limit: usize) -> Result<Vec<(DedupKey, Record)>, StoreError> {
        self.store.expired_claims(limit).await
    }

    async fn purge_expired(&self, limit: usize) -> Result<Purged, StoreError> {
        self.store.purge_expired(limit).await
    }

    async fn stats(&self) -> Result<Stats, StoreError> {
        self.store.stats().await
    }
}

#[async_trait]
impl<S: TransactionalStore> TransactionalStore for RecordingStore<S> {
    type Tx = S::Tx;

    async fn begin(&self, claim: &Claim) -> Result<S::Tx, StoreError> {
        self.store.begin(claim).await
    }

    async fn commit(&self, tx: S::Tx, claim: &Claim, result: Option<Bytes>) -> Result<TxAnswer, StoreError> {
        self.store.commit(tx, claim, result).await
    }

    async fn commit_alone(&self, tx: S::Tx) -> Result<bool, StoreError> {
        self.store.commit_alone(tx).await
    }
}
