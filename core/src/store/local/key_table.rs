//! Who holds which key in this process, and which claims of it were never answered.

use std::collections::hash_map::Entry;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::claim::{ClaimAnswer, ClaimRequest, Token};
use crate::message::fingerprint::Fingerprint;
use crate::message::id::{DedupKey, KeyMap};

/// The most unanswered claims that are remembered, and for how long: until their messages have come again.
const MAX_UNCONFIRMED: usize = 10_000;
const UNCONFIRMED_TTL: Duration = Duration::from_secs(3600);

#[derive(Default)]
pub(super) struct Keys(Mutex<Table>);

#[derive(Default)]
pub(super) struct Table {
    holders: KeyMap<Holder>,
    unconfirmed: KeyMap<Unconfirmed>,
}

/// Who has a key, or asks for it.
struct Holder {
    token: Token,
    fingerprint: Option<Fingerprint>,
    lease: Duration,
    /// The store has given it the key.
    holds: bool,
    /// Cancelled when that changes: what others wait for who want the key. There are none as a rule.
    changed: Option<CancellationToken>,
}

impl Holder {
    fn change(&mut self) {
        if let Some(changed) = self.changed.take() {
            changed.cancel();
        }
    }

    fn changed(&mut self) -> CancellationToken {
        self.changed.get_or_insert_default().clone()
    }

    /// What a store answers to a copy while the lease lives.
    fn response(&self, request: &ClaimRequest) -> ClaimAnswer {
        match (&self.fingerprint, &request.fingerprint) {
            (Some(held), Some(requested)) if held.conflicts_with(requested) => ClaimAnswer::Conflict,
            _ => ClaimAnswer::InProgress { retry_after: self.lease.min(request.rules.lease) },
        }
    }
}

/// A claim that the store may have made, with nobody to hold it.
struct Unconfirmed {
    token: Token,
    since: Duration,
}

/// Why the store is not asked for a key.
pub(super) enum Contended {
    /// It is held here.
    Held(Box<ClaimAnswer>),
    /// Another has asked for it. Look again when this ends.
    Reserved(CancellationToken),
}

impl Keys {
    pub(super) fn lock(&self) -> MutexGuard<'_, Table> {
        // Nothing panics between two changes that belong together.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Table {
    /// Why [`reserve`](Table::reserve) would say no.
    pub(super) fn conflict(&mut self, request: &ClaimRequest) -> Option<Contended> {
        let holder = self.holders.get_mut(&request.key)?;
        Some(if holder.holds {
            Contended::Held(Box::new(holder.response(request)))
        } else {
            Contended::Reserved(holder.changed())
        })
    }

    /// Takes the right to ask the store for a key. It is asked under the token of the key's unanswered claim, if there is
    /// one: that is then found again, and nobody waits for its lease to end.
    ///
    /// The store is not asked for a key that is held here, whatever it would say. It may have been away for longer than
    /// the lease, and would give the key away while its outcome is still on the way. Nor are two claims of a key sent at
    /// once: one that was held up by the network could arrive when the other's lease is over.
    pub(super) fn reserve(&mut self, request: &mut ClaimRequest, now: impl FnOnce() -> Duration) -> bool {
        let Entry::Vacant(free) = self.holders.entry(request.key.clone()) else { return false };
        if !self.unconfirmed.is_empty()
            && let Some(Unconfirmed { token, since }) = self.unconfirmed.remove(&request.key)
            && now().saturating_sub(since) <= UNCONFIRMED_TTL
        {
            request.token = token;
        }
        let ClaimRequest { token, fingerprint, .. } = *request;
        free.insert(Holder { token, fingerprint, lease: request.rules.lease, holds: false, changed: None });
        true
    }

    /// Who has asked for `key` has got it.
    pub(super) fn hold(&mut self, key: &DedupKey) {
        if let Some(holder) = self.holders.get_mut(key) {
            holder.holds = true;
            holder.change();
        }
    }

    /// Who has asked for `key` has not got it, or lets go of it.
    pub(super) fn unlock(&mut self, key: &DedupKey) {
        if let Some(mut holder) = self.holders.remove(key) {
            holder.change();
        }
    }

    /// Who has asked for `key` has had no answer.
    pub(super) fn unconfirmed(&mut self, key: &DedupKey, now: Duration) {
        let Some(mut holder) = self.holders.remove(key) else { return };
        if self.unconfirmed.len() >= MAX_UNCONFIRMED {
            // Who is forgotten waits for a lease at the worst.
            self.unconfirmed.clear();
        }
        self.unconfirmed.insert(key.clone(), Unconfirmed { token: holder.token, since: now });
        holder.change();
    }

    /// Ends when this process lets go of `key`; `None` when it does not hold it.
    pub(super) fn released(&mut self, key: &DedupKey) -> Option<CancellationToken> {
        self.holders.get_mut(key).filter(|holder| holder.holds).map(Holder::changed)
    }
}
