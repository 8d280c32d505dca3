//! Who holds which key in this process, and which claims of it were never answered.

use std::collections::hash_map::Entry;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::claim::{ClaimAnswer, ClaimRequest, Token};
use crate::message::fingerprint::Fingerprint;
use crate::message::id::{DedupKey, KeyMap};

/// The most unanswered claims that are remembered, and for how long: until their messages have come again.
const MOST_UNANSWERED: usize = 10_000;
const UNANSWERED_FOR: Duration = Duration::from_secs(3600);

#[derive(Default)]
pub(super) struct Keys(Mutex<Table>);

#[derive(Default)]
pub(super) struct Table {
    taken: KeyMap<Holder>,
    unanswered: KeyMap<Unanswered>,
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
    fn answer(&self, request: &ClaimRequest) -> ClaimAnswer {
        match (&self.fingerprint, &request.fingerprint) {
            (Some(held), Some(brought)) if held.conflicts_with(brought) => ClaimAnswer::Conflict,
            _ => ClaimAnswer::InProgress { retry_after: self.lease.min(request.rules.lease) },
        }
    }
}

/// A claim that the store may have made, with nobody to hold it.
struct Unanswered {
    token: Token,
    since: Duration,
}

/// Why the store is not asked for a key.
pub(super) enum Taken {
    /// It is held here.
    Held(Box<ClaimAnswer>),
    /// Another has asked for it. Look again when this ends.
    Asked(CancellationToken),
}

impl Keys {
    pub(super) fn lock(&self) -> MutexGuard<'_, Table> {
        // Nothing panics between two changes that belong together.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Table {
    /// Why [`ask`](Table::ask) would say no.
    pub(super) fn taken(&mut self, request: &ClaimRequest) -> Option<Taken> {
        let holder = self.taken.get_mut(&request.key)?;
        Some(if holder.holds {
            Taken::Held(Box::new(holder.answer(request)))
        } else {
            Taken::Asked(holder.changed())
        })
    }

    /// Takes the right to ask the store for a key. It is asked under the token of the key's unanswered claim, if there is
    /// one: that is then found again, and nobody waits for its lease to end.
    ///
    /// The store is not asked for a key that is held here, whatever it would say. It may have been away for longer than
    /// the lease, and would give the key away while its outcome is still on the way. Nor are two claims of a key sent at
    /// once: one that was held up by the network could arrive when the other's lease is over.
    pub(super) fn ask(&mut self, request: &mut ClaimRequest, now: impl FnOnce() -> Duration) -> bool {
        let Entry::Vacant(free) = self.taken.entry(request.key.clone()) else { return false };
        if !self.unanswered.is_empty()
            && let Some(Unanswered { token, since }) = self.unanswered.remove(&request.key)
            && now().saturating_sub(since) <= UNANSWERED_FOR
        {
            request.token = token;
        }
        let ClaimRequest { token, fingerprint, .. } = *request;
        free.insert(Holder { token, fingerprint, lease: request.rules.lease, holds: false, changed: None });
        true
    }

    /// Who has asked for `key` has got it.
    pub(super) fn hold(&mut self, key: &DedupKey) {
        if let Some(holder) = self.taken.get_mut(key) {
            holder.holds = true;
            holder.change();
        }
    }

    /// Who has asked for `key` has not got it, or lets go of it.
    pub(super) fn let_go(&mut self, key: &DedupKey) {
        if let Some(mut holder) = self.taken.remove(key) {
            holder.change();
        }
    }

    /// Who has asked for `key` has had no answer.
    pub(super) fn unanswered(&mut self, key: &DedupKey, now: Duration) {
        let Some(mut holder) = self.taken.remove(key) else { return };
        if self.unanswered.len() >= MOST_UNANSWERED {
            // Who is forgotten waits for a lease at the worst.
            self.unanswered.clear();
        }
        self.unanswered.insert(key.clone(), Unanswered { token: holder.token, since: now });
        holder.change();
    }

    /// Ends when this process lets go of `key`; `None` when it does not hold it.
    pub(super) fn released(&mut self, key: &DedupKey) -> Option<CancellationToken> {
        self.taken.get_mut(key).filter(|holder| holder.holds).map(Holder::changed)
    }
}
