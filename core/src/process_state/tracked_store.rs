//! The handle through which a flow, relay or job queue uses its store. It coordinates claims with the rest of the
//! process.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::LocalState;
use super::key_table::Contended;
use super::pacing::Throttle;
use super::writes::PendingWrites;
use crate::claim::{ClaimAnswer, ClaimRequest};
use crate::clock::Clock;
use crate::error::{StoreError, StoreErrorKind};
use crate::health::{HealthCell, IssueKind};
use crate::message::id::DedupKey;
use crate::mode::ModeSwitch;
use crate::policy::Policy;
use crate::store::{DedupStore, missing_response};

/// Wraps a store for one flow, relay or job queue. Claims consult this process's key table first, and all other calls
/// go to the store directly.
#[derive(Debug)]
pub(crate) struct TrackedStore {
    store: Arc<dyn DedupStore>,
    pub(super) local: LocalState,
    /// Whether every claim goes through this process's key table.
    is_exclusive: bool,
    pub(super) retention: Duration,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) mode: ModeSwitch,
}

impl Deref for TrackedStore {
    type Target = dyn DedupStore;

    fn deref(&self) -> &Self::Target {
        &*self.store
    }
}

impl TrackedStore {
    pub(crate) fn new(
        store: Arc<dyn DedupStore>,
        policy: &Policy,
        clock: Arc<dyn Clock>,
        mode: ModeSwitch,
    ) -> Arc<Self> {
        let local_state = store.local_state().cloned();
        let is_exclusive = policy.only_process() || (local_state.is_some() && !store.capabilities().shared);
        let local = local_state.unwrap_or_default();
        let handle =
            Arc::new(Self { store, local, is_exclusive, retention: policy.rules().retention, clock, mode });
        handle.local.0.maintenance.register(&handle);
        handle
    }

    /// Returns the underlying store.
    pub(crate) fn inner(&self) -> Arc<dyn DedupStore> {
        Arc::clone(&self.store)
    }

    pub(crate) fn timeline(&self) -> Option<&crate::store::timeline::Timeline> {
        self.local.timeline()
    }

    pub(crate) fn writes(&self) -> &Arc<PendingWrites> {
        &self.local.0.writes
    }

    /// Returns whether the maintenance task has failed to reach the store for several seconds.
    pub(crate) fn is_unavailable(&self) -> bool {
        self.health().issue(IssueKind::StoreUnavailable).is_reported()
    }

    pub(crate) fn health(&self) -> &HealthCell {
        self.local.health()
    }

    /// Returns whether a claim stays safe during a store outage of any length, because no other process can take it
    /// over.
    pub(crate) const fn is_exclusive(&self) -> bool {
        self.is_exclusive
    }

    /// Returns whether `other` certainly uses a different store.
    pub(crate) fn is_different_store(&self, other: &Self) -> bool {
        let can_tell = |handle: &Self| handle.store.local_state().is_some();
        let are_shared = self.capabilities().shared && other.capabilities().shared;
        can_tell(self) && can_tell(other) && !are_shared && !Arc::ptr_eq(&self.local.0, &other.local.0)
    }

    /// Claims the keys of one ordered group, or unordered keys. A granted key stays locked in this process until
    /// [`unlock`](Self::unlock) is called.
    ///
    /// If another task in this process holds or is claiming a key, the response is `Behind` for that key and the rest
    /// of its group. There are two exceptions:
    ///
    /// - The first key of a group, or the only key of a call, waits until the other task's claim is decided. It then
    ///   gets the response that the store would give, or `Behind` if its worker `is_paused` by then.
    /// - A key that duplicates an earlier key of its group gets a response derived from that earlier key's response,
    ///   and does not stop the group.
    ///
    /// `call` sends the remaining requests to the store.
    pub(crate) async fn claim_through<F: Future<Output = Vec<Result<ClaimAnswer, StoreError>>>>(
        &self,
        mut requests: Vec<ClaimRequest>,
        is_paused: impl Fn() -> bool,
        call: impl FnOnce(Vec<ClaimRequest>) -> F,
    ) -> Vec<Result<ClaimAnswer, StoreError>> {
        self.start_maintenance();
        let count = requests.len();
        let mut responses = loop {
            match self.reserve(&mut requests) {
                Ok(_) if requests.is_empty() => break Vec::new(),
                Ok(reserved) => break reserved.resolve(call(requests).await),
                Err(Contended::Held(response)) => break vec![Ok(*response)],
                Err(Contended::Reserved(change_signal)) => change_signal.cancelled().await,
            }
            if is_paused() {
                break Vec::new();
            }
        };
        responses.resize(count, Ok(ClaimAnswer::Behind));
        responses
    }

    /// Takes over keys that the caller has locked in this process, in order to claim them at the store.
    pub(crate) fn reserve_locked(&self, requests: &[ClaimRequest]) -> Reserved<'_> {
        let reservations = requests.iter().map(|request| Reservation::Own(request.key.clone())).collect();
        Reserved { handle: self, reservations }
    }

    /// Reserves the keys, and removes the requests that must not be sent to the store.
    fn reserve(&self, requests: &mut Vec<ClaimRequest>) -> Result<Reserved<'_>, Contended> {
        let mut table = self.local.0.keys.lock();
        let head = requests.first().filter(|first| first.group.is_some() || requests.len() == 1);
        if let Some(contention) = table.pause().or_else(|| table.contention(head?)) {
            return Err(contention);
        }
        let mut reservations = Vec::with_capacity(requests.len());
        while let (earlier, [next, ..]) = requests.split_at_mut(reservations.len()) {
            let is_free = table.reserve(next, || self.clock.monotonic());
            let is_same =
                |other: &ClaimRequest| other.key == next.key && other.fingerprint == next.fingerprint;
            reservations.push(if is_free {
                Reservation::Own(next.key.clone())
            } else if next.group.is_none() {
                Reservation::Contended
            } else if let Some(first) = earlier.iter().rposition(is_same) {
                Reservation::DuplicateOf(first)
            } else {
                break;
            });
        }
        drop(table);
        let mut remaining = reservations.iter();
        requests.retain(|_| matches!(remaining.next(), Some(Reservation::Own(_))));
        Ok(Reserved { handle: self, reservations })
    }

    pub(crate) fn unlock(&self, key: &DedupKey) {
        self.local.0.keys.lock().unlock(key);
    }

    /// Returns a token that is cancelled when this process releases `key`, through any handle. It is `None` if the
    /// key is not held.
    pub(crate) fn released(&self, key: &DedupKey) -> Option<CancellationToken> {
        self.local.0.keys.lock().released(key)
    }

    /// Starts the task that purges expired records, unless it is already running.
    pub(crate) fn start_maintenance(&self) {
        self.local.0.maintenance.start(&self.local);
    }

    pub(crate) fn throttle(&self) -> &Throttle {
        &self.local.0.maintenance.throttle
    }

    /// Counts an outcome that stays in the store for this handle's retention.
    pub(crate) fn count_outcome(&self, scope: &Arc<str>) {
        self.local.0.maintenance.new_ids.count(scope, self.retention);
    }

    pub(crate) const fn local(&self) -> &LocalState {
        &self.local
    }

    /// Returns the error of the last purge, if it failed.
    pub(crate) fn maintenance_error(&self) -> Option<StoreError> {
        self.local.0.maintenance.purge_error()
    }
}

/// The reservations of claims in flight. If this is dropped without responses, they are remembered as unconfirmed,
/// because the store may have granted them.
pub(crate) struct Reserved<'a> {
    handle: &'a TrackedStore,
    reservations: Vec<Reservation>,
}

/// Whether a request is sent to the store.
enum Reservation {
    /// The key is reserved for this request, which is sent.
    Own(DedupKey),
    /// The request is not sent, because it duplicates the request at this index of its group.
    DuplicateOf(usize),
    /// The request is not sent, because its key is already held or being claimed in this process.
    Contended,
}

impl Reserved<'_> {
    /// Inserts the responses for the requests that were not sent, and records the store's responses in the key table.
    pub(crate) fn resolve(
        mut self,
        mut responses: Vec<Result<ClaimAnswer, StoreError>>,
    ) -> Vec<Result<ClaimAnswer, StoreError>> {
        for at in 0..self.reservations.len() {
            match (self.reservations.get(at), responses.get(at)) {
                (Some(Reservation::Contended), _) => responses.insert(at, Ok(ClaimAnswer::Behind)),
                (Some(&Reservation::DuplicateOf(original)), _) => {
                    let response = match responses.get(original) {
                        Some(Ok(ClaimAnswer::Acquired(claim))) => {
                            Ok(ClaimAnswer::InProgress { retry_after: claim.rules.lease })
                        }
                        other => other.cloned().unwrap_or(Ok(ClaimAnswer::Behind)),
                    };
                    responses.insert(at, response);
                }
                (_, None) => responses.push(Err(missing_response())),
                _ => {}
            }
        }
        let mut table = self.handle.local.0.keys.lock();
        for (reservation, response) in self.reservations.drain(..).zip(&responses) {
            let Reservation::Own(key) = reservation else { continue };
            match response {
                Ok(ClaimAnswer::Acquired(_)) => table.mark_granted(&key),
                Err(error) if error.kind() == StoreErrorKind::Unavailable => {
                    table.mark_unconfirmed(&key, self.handle.clock.monotonic())
                }
                _ => table.unlock(&key),
            }
        }
        responses
    }
}

impl Drop for Reserved<'_> {
    fn drop(&mut self) {
        for reservation in &self.reservations {
            if let Reservation::Own(key) = reservation {
                self.handle.local.0.keys.lock().mark_unconfirmed(key, self.handle.clock.monotonic());
            }
        }
    }
}
