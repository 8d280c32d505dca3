//! Keeps claims alive while their handlers run.
//!
//! One task renews all claims of an engine, many in one call. A holder counts its lease from *before* it
//! sent the claim or the renewal, so that it never believes in a lease longer than the store does.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::attempt::Company;
use crate::claim::{Claim, Refusal, SettleAnswer, SettleRequest, Token, Verb};
use crate::clock::Clock;
use crate::delivery::Position;
use crate::names;
use crate::stop::Stop;
use crate::store::local::User;

/// The claims that this process holds. Cloning gives another handle of the same.
#[derive(Clone, Debug)]
pub(crate) struct Leases(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    store: Arc<User>,
    clock: Arc<dyn Clock>,
    lease: Duration,
    /// Of the metrics. Not the claims' own scopes: there can be one for each caller.
    scope_label: Arc<str>,
    held: Mutex<Table>,
}

#[derive(Debug, Default)]
struct Table {
    by_token: HashMap<Token, Held>,
    keeper_runs: bool,
}

#[derive(Debug)]
struct Held {
    claim: Claim,
    position: Option<Position>,
    counted_from: Duration,
    lost: CancellationToken,
}

impl Held {
    fn lose(&self, scope_label: &Arc<str>, why: &str) {
        let position = self.position.as_ref().map(tracing::field::display);
        let (key, attempt) = (&self.claim.key, self.claim.attempt());
        tracing::warn!(%key, position, attempt, "the lease was lost, {why}");
        metrics::counter!(names::LEASE_LOST, "scope" => Arc::clone(scope_label)).increment(1);
        self.lost.cancel();
    }
}

/// A claim that is renewed until this is dropped.
#[derive(Debug)]
pub(crate) struct Lease {
    leases: Leases,
    pub(crate) claim: Claim,
    /// Of the delivery that it was claimed for, if there was one: for logs.
    pub(crate) position: Option<Position>,
    /// Cancelled when the claim can't be relied on any more.
    pub(crate) lost: CancellationToken,
    alone: Mutex<Option<Company>>,
}

impl Lease {
    /// Keeps its holder alone in the process for as long as the lease is kept.
    pub(crate) fn stay_alone(&self, alone: Company) {
        *self.alone.lock().unwrap_or_else(PoisonError::into_inner) = Some(alone);
    }

    /// Ends when a caller has waited long enough for the store.
    pub(crate) async fn waited_for(&self) {
        let Shared { store, clock, lease, .. } = &*self.leases.0;
        tokio::select! {
            () = self.lost.cancelled() => {}
            // Such a lease does not end by itself: as long as one from now.
            () = async { clock.sleep(*lease).await }, if store.is_alone() => {}
        }
    }

    /// Ends when `stop` is asked for and the lease was not renewed in time: nothing is left to wait for then.
    pub(crate) async fn over(&self, stop: Stop<'_>) {
        stop.asked().await;
        while !self.lost.is_cancelled()
            && let Some(left) = self.leases.left(self.claim.token)
        {
            tokio::select! {
                () = self.lost.cancelled() => {}
                () = self.leases.0.clock.sleep(left) => {}
            }
        }
    }

    /// Whether it was lost, or not renewed in time.
    pub(crate) fn has_lapsed(&self) -> bool {
        self.lost.is_cancelled() || self.leases.left(self.claim.token).is_none()
    }

    pub(crate) fn is_alone(&self) -> bool {
        self.alone.lock().unwrap_or_else(PoisonError::into_inner).is_some()
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.leases.lock().by_token.remove(&self.claim.token);
        self.leases.0.store.let_go(&self.claim.key);
    }
}

impl Leases {
    pub(crate) fn new(
        store: Arc<User>,
        clock: Arc<dyn Clock>,
        lease: Duration,
        scope_label: Arc<str>,
    ) -> Self {
        Self(Arc::new(Shared { store, clock, lease, scope_label, held: Mutex::default() }))
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        self.0.held.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Keeps `claim`, which was asked for at `counted_from` (monotonic).
    pub(crate) fn keep(&self, claim: Claim, position: Option<Position>, counted_from: Duration) -> Lease {
        let lost = CancellationToken::new();
        let held =
            Held { claim: claim.clone(), position: position.clone(), counted_from, lost: lost.clone() };
        let start_keeper = {
            let mut table = self.lock();
            table.by_token.insert(claim.token, held);
            !std::mem::replace(&mut table.keeper_runs, true)
        };
        if start_keeper {
            tokio::spawn(keep_all(Keeper { leases: self.clone(), retired: false }));
        }
        Lease { leases: self.clone(), claim, position, lost, alone: Mutex::default() }
    }

    /// Renewals are due after a third of the lease; this often is looked whether one is.
    fn tick(&self) -> Duration {
        self.0.lease / 12
    }

    /// What is left of the lease when a holder must stop relying on it.
    fn margin(&self) -> Duration {
        self.0.lease / 10
    }

    /// How long a claim can still be relied on; `None` when it can't.
    fn left(&self, token: Token) -> Option<Duration> {
        let renewed_at = self.lock().by_token.get(&token)?.counted_from;
        let since = self.0.clock.monotonic().saturating_sub(renewed_at);
        (self.0.lease - self.margin()).checked_sub(since).filter(|left| !left.is_zero())
    }
}

/// The right to be the one task that renews. Gone with its runtime or by a panic, the next claim starts
/// another.
struct Keeper {
    leases: Leases,
    retired: bool,
}

impl Drop for Keeper {
    fn drop(&mut self) {
        if !self.retired {
            self.leases.lock().keeper_runs = false;
        }
    }
}

/// Renews what is due until nothing is held any more.
async fn keep_all(mut keeper: Keeper) {
    let leases = &keeper.leases.clone();
    loop {
        leases.0.clock.sleep(leases.tick()).await;
        let due = {
            let mut table = leases.lock();
            if table.by_token.is_empty() {
                // Under the same lock as the look, so that a claim made now starts the next keeper.
                table.keeper_runs = false;
                keeper.retired = true;
                return;
            }
            let now = leases.0.clock.monotonic();
            let third = leases.0.lease / 3;
            let is_due = |held: &&Held| {
                !held.lost.is_cancelled() && now.saturating_sub(held.counted_from) + leases.tick() >= third
            };
            table.by_token.values().filter(is_due).map(|held| held.claim.clone()).collect::<Vec<_>>()
        };
        if !due.is_empty() {
            renew(leases, due).await;
        }
    }
}

async fn renew(leases: &Leases, due: Vec<Claim>) {
    let sent_at = leases.0.clock.monotonic();
    let request = |claim: &Claim| SettleRequest { claim: claim.clone(), verb: Verb::Renew, group: None };
    let mut call = leases.0.store.settle_many(due.iter().map(request).collect());
    // A call that hangs must not keep the holders from noticing that their time is over.
    let answers = loop {
        tokio::select! {
            biased;
            answers = &mut call => break answers,
            () = leases.0.clock.sleep(leases.tick()) => {
                lose_what_is_over(leases);
                if leases.0.clock.monotonic().saturating_sub(sent_at) >= leases.0.lease / 3 {
                    break Vec::new();
                }
            }
        }
    };
    let mut table = leases.lock();
    for (claim, answer) in due.iter().zip(answers) {
        let Some(held) = table.by_token.get_mut(&claim.token) else { continue };
        match answer {
            Ok(SettleAnswer::Applied(_)) => held.counted_from = sent_at,
            // Its holder has just ended it, and waits for the answer: that is no loss.
            Ok(SettleAnswer::Refused(Refusal::AlreadyEnded)) | Err(_) => {}
            Ok(SettleAnswer::Refused(refusal)) => {
                let scope = Arc::clone(&leases.0.scope_label);
                metrics::counter!(names::REFUSED, "scope" => scope, "refusal" => refusal.to_string())
                    .increment(1);
                held.lose(&leases.0.scope_label, &refusal.to_string());
            }
        }
    }
    drop(table);
    lose_what_is_over(leases);
}

/// Cancels the holders of leases that were not renewed in time. Where nobody else can claim their keys, they go on, and
/// are renewed when the store is back.
fn lose_what_is_over(leases: &Leases) {
    if leases.0.store.is_alone() {
        return;
    }
    let now = leases.0.clock.monotonic();
    for held in leases.lock().by_token.values() {
        let left = leases.0.lease.saturating_sub(now.saturating_sub(held.counted_from));
        if left <= leases.margin() && !held.lost.is_cancelled() {
            held.lose(&leases.0.scope_label, "it could not be renewed");
        }
    }
}
