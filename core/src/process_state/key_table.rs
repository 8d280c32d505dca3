//! Tracks which keys this process holds or is claiming, and which of its claims got no response.
//!
//! A key that this process holds is never claimed again at the store, which after an outage would grant the expired
//! claim while its outcome is still in flight. A claim that got no response keeps its token, so that its retry does not
//! wait for its own lease.

use std::collections::hash_map::Entry;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::claim::{ClaimAnswer, ClaimRequest, Token};
use crate::message::fingerprint::Fingerprint;
use crate::message::id::{DedupKey, KeyMap};

/// How many unconfirmed claims are remembered, and for how long. A claim should be remembered until its message is
/// redelivered.
const MAX_UNCONFIRMED: usize = 10_000;
const UNCONFIRMED_TTL: Duration = Duration::from_secs(3600);

#[derive(Default)]
pub(super) struct Keys(Mutex<Table>);

#[derive(Default)]
pub(super) struct Table {
    holders: KeyMap<Holder>,
    unconfirmed: KeyMap<Unconfirmed>,
    /// While the store is being closed, new claims wait until this is cancelled.
    resumed: Option<CancellationToken>,
}

/// The task that holds a key or is claiming it.
struct Holder {
    token: Token,
    fingerprint: Option<Fingerprint>,
    lease: Duration,
    /// Whether the store has granted the claim.
    is_granted: bool,
    /// A signal for other tasks that wait for the key. It is cancelled when the claim is granted or ends. It is
    /// created only when a task waits, which is rare.
    change_signal: Option<CancellationToken>,
}

impl Holder {
    fn wake_waiters(&mut self) {
        if let Some(change_signal) = self.change_signal.take() {
            change_signal.cancel();
        }
    }

    fn change_signal(&mut self) -> CancellationToken {
        self.change_signal.get_or_insert_default().clone()
    }

    /// Returns the response that a store gives to a duplicate while the lease is live.
    fn response(&self, request: &ClaimRequest) -> ClaimAnswer {
        match (&self.fingerprint, &request.fingerprint) {
            (Some(held), Some(requested)) if held.contradicts(requested) => ClaimAnswer::Conflict,
            _ => ClaimAnswer::InProgress { retry_after: self.lease.min(request.rules.lease) },
        }
    }
}

/// A claim that the store may have granted, but whose response never arrived.
struct Unconfirmed {
    token: Token,
    since: Duration,
}

/// Why a claim is not sent to the store.
pub(super) enum Contended {
    /// This process holds the key. Contains the response for the duplicate.
    Held(Box<ClaimAnswer>),
    /// Another task is claiming the key, or claims are paused. Try again when the token is cancelled.
    Reserved(CancellationToken),
}

impl Keys {
    pub(super) fn lock(&self) -> MutexGuard<'_, Table> {
        // No code can panic between two related changes, so a poisoned table is still consistent.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Table {
    pub(super) fn held(&self) -> usize {
        self.holders.len()
    }

    pub(super) fn pause_until(&mut self, resumed: CancellationToken) {
        self.resumed = Some(resumed);
    }

    pub(super) fn pause(&self) -> Option<Contended> {
        self.resumed.clone().filter(|resumed| !resumed.is_cancelled()).map(Contended::Reserved)
    }

    /// Returns why [`reserve`](Table::reserve) would fail, if it would.
    pub(super) fn contention(&mut self, request: &ClaimRequest) -> Option<Contended> {
        let holder = self.holders.get_mut(&request.key)?;
        Some(if holder.is_granted {
            Contended::Held(Box::new(holder.response(request)))
        } else {
            Contended::Reserved(holder.change_signal())
        })
    }

    /// Reserves the right to claim a key at the store. Returns `false` if this process already holds the key or is
    /// claiming it.
    ///
    /// If an earlier claim of the key is unconfirmed, its token is reused. The store then recognizes that claim, and
    /// nothing has to wait for its lease to expire.
    ///
    /// A key that this process holds is never claimed again. After an outage longer than the lease, the store would
    /// grant the key while its outcome is still in flight. Two claims of one key are never sent concurrently either,
    /// because a delayed claim could arrive after the lease of the other claim has expired.
    pub(super) fn reserve(&mut self, request: &mut ClaimRequest, now: impl FnOnce() -> Duration) -> bool {
        let Entry::Vacant(free) = self.holders.entry(request.key.clone()) else { return false };
        if !self.unconfirmed.is_empty()
            && let Some(Unconfirmed { token, since }) = self.unconfirmed.remove(&request.key)
            && now().saturating_sub(since) <= UNCONFIRMED_TTL
        {
            request.token = token;
        }
        let ClaimRequest { token, fingerprint, .. } = *request;
        free.insert(Holder {
            token,
            fingerprint,
            lease: request.rules.lease,
            is_granted: false,
            change_signal: None,
        });
        true
    }

    /// Records that the store has granted the claim of `key`.
    pub(super) fn mark_granted(&mut self, key: &DedupKey) {
        if let Some(holder) = self.holders.get_mut(key) {
            holder.is_granted = true;
            holder.wake_waiters();
        }
    }

    /// Removes the reservation of `key`, because its claim was not granted or has ended.
    pub(super) fn unlock(&mut self, key: &DedupKey) {
        if let Some(mut holder) = self.holders.remove(key) {
            holder.wake_waiters();
        }
    }

    /// Records that the claim of `key` got no response.
    pub(super) fn mark_unconfirmed(&mut self, key: &DedupKey, now: Duration) {
        let Some(mut holder) = self.holders.remove(key) else { return };
        if self.unconfirmed.len() >= MAX_UNCONFIRMED {
            // At worst, a message whose claim is dropped from this table waits until that claim's lease has expired.
            self.unconfirmed.clear();
        }
        self.unconfirmed.insert(key.clone(), Unconfirmed { token: holder.token, since: now });
        holder.wake_waiters();
    }

    /// Returns a token that is cancelled when this process releases `key`, or `None` if it does not hold the key.
    pub(super) fn released(&mut self, key: &DedupKey) -> Option<CancellationToken> {
        self.holders.get_mut(key).filter(|holder| holder.is_granted).map(Holder::change_signal)
    }
}
