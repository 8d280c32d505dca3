//! The state of [provisional claims](crate::store::single_write), and how a handler's transaction begins under them.

use std::any::Any;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use scopeguard::ScopeGuard;

use super::{Context, HeldClaim};
use crate::claim::{ClaimAnswer, ClaimRequest};
use crate::error::{StoreError, StoreErrorKind};
use crate::message::fingerprint::Fingerprint;
use crate::store::single_write::{Begin, Lookup, LookupResponse, Marker, NewKey, SingleWriteStore};
use crate::store::transactional::TransactionalStore;

/// A [`Begun`], without its type.
pub(crate) type AnyTx = Box<dyn Any + Send>;

/// A transaction that another message's commit has begun. It goes back to its store unless a handler takes it.
type Begun<Tx> = ScopeGuard<Tx, Box<dyn FnOnce(Tx) + Send>>;

pub(super) fn keep_begun<S: TransactionalStore>(store: Arc<S>, tx: S::Tx) -> AnyTx {
    let begun: Begun<S::Tx> = scopeguard::guard(tx, Box::new(move |tx| S::__private_abandon(&store, tx)));
    Box::new(begun)
}

/// What a provisional claim needs besides the claim itself.
#[derive(Debug)]
pub(crate) struct Provisional {
    pub(crate) fingerprint: Option<Fingerprint>,
    /// Keeps the worker's markers on this message.
    pub(crate) _series: Arc<Series>,
    /// Whether a handler was given a transaction under this claim.
    pub(crate) has_run: AtomicBool,
    /// The transaction that another message's commit has begun for this claim.
    pub(crate) begun: Mutex<Option<AnyTx>>,
}

/// A *series* is the provisional claims that one lookup has granted. This is the state that they share.
#[derive(Debug)]
pub(crate) struct Series {
    /// The offsets of its messages. The worker's markers cover them while the series lives.
    pub(crate) markers: Vec<Marker>,
}

impl HeldClaim {
    pub(crate) fn has_run_provisionally(&self) -> bool {
        self.provisional.as_ref().is_some_and(|provisional| provisional.has_run.load(Ordering::Relaxed))
    }

    pub(crate) fn new_key(&self) -> NewKey<'_> {
        let fingerprint = self.provisional.as_ref().and_then(|provisional| provisional.fingerprint.as_ref());
        NewKey { claim: &self.claim, fingerprint }
    }

    /// Replaces the transaction that an earlier commit has begun for this claim.
    pub(crate) fn replace_begun(&self, tx: Option<AnyTx>) -> Option<AnyTx> {
        let begun = &self.provisional.as_ref()?.begun;
        std::mem::replace(&mut begun.lock().unwrap_or_else(PoisonError::into_inner), tx)
    }

    pub(crate) fn take_begun(&self) -> Option<AnyTx> {
        self.replace_begun(None)
    }
}

/// Begins the transaction of `contexts`, whose claims are provisional. It fails with a conflict if they need ordinary
/// claims after all.
pub(super) async fn begin<S: TransactionalStore>(
    store: &S,
    contexts: &[Context],
    time_limit: Duration,
) -> Result<S::Tx, StoreError> {
    let hand_out = |tx| {
        let claims = contexts.iter().filter_map(|context| context.held().provisional.as_ref());
        claims.for_each(|provisional| provisional.has_run.store(true, Ordering::Relaxed));
        tx
    };
    if let [only] = contexts
        && let Some(Ok(begun)) = only.held().take_begun().map(AnyTx::downcast::<Begun<S::Tx>>)
    {
        return Ok(hand_out(ScopeGuard::into_inner(*begun)));
    }
    let keys: Vec<_> = contexts.iter().map(|context| context.held().new_key()).collect();
    let begin = Begin { keys: &keys, time_limit };
    let begun = require_single_write(store)?.begin_with_outcomes(begin).await?;
    begun.map(hand_out).ok_or_else(|| {
        StoreError::conflict("the key's record has changed since it was looked up, or is locked")
    })
}

pub(super) fn require_single_write<S: TransactionalStore>(
    store: &S,
) -> Result<&dyn SingleWriteStore<Tx = S::Tx>, StoreError> {
    let unsupported = || StoreError::new(StoreErrorKind::Misuse, "this store does not support single writes");
    store.single_write().ok_or_else(unsupported)
}

/// The methods of a [`SingleWriteStore`] that involve no transaction.
#[async_trait]
pub trait LookupStore: fmt::Debug + Send + Sync {
    /// See [`SingleWriteStore::look_up`].
    async fn find(&self, lookup: Lookup<'_>) -> Result<LookupResponse, StoreError>;

    /// See [`SingleWriteStore::claim_without_waiting`].
    async fn try_claim(&self, requests: Vec<ClaimRequest>) -> Vec<Result<ClaimAnswer, StoreError>>;
}

#[async_trait]
impl<S: TransactionalStore> LookupStore for S {
    async fn find(&self, lookup: Lookup<'_>) -> Result<LookupResponse, StoreError> {
        require_single_write(self)?.look_up(lookup).await
    }

    async fn try_claim(&self, requests: Vec<ClaimRequest>) -> Vec<Result<ClaimAnswer, StoreError>> {
        match self.single_write() {
            Some(store) => store.claim_without_waiting(requests).await,
            None => self.claim_many(requests).await,
        }
    }
}
