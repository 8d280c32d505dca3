//! Passes a connection from a commit to a waiting message, without a return to the user's pool.
//!
//! `COMMIT AND CHAIN` leaves an empty transaction, a *spare*. The message that takes it saves its `BEGIN` and the pool's
//! two pings, and nobody has to end it. Its first statement still checks the server and sets the timeouts.
//!
//! Only a [direct run](einmal::__private::tx_capacity::TxCapacity::is_direct) takes or leaves a spare. Any other
//! transaction ends one before it asks the pool, so spares and transactions together never outnumber the slots.
//!
//! Invariants:
//!
//! - The pool's hooks run for each transaction that the user's code precedes.
//!   Tested by `only_a_direct_run_takes_or_leaves_a_connection`.
//! - The `now()` of a handler, which always has a slot, is never from before its turn.
//!   Tested by `message_that_was_not_waiting_for_the_commit_gets_a_newer_transaction`.
//! - A chained transaction does not write to a server that was made read-only.
//!   Tested by `jobs_under_load_commit_nothing_on_a_fenced_primary`.
//! - No connection is kept while the pool has none for the application.
//!   Tested by `last_free_connection_returns_to_the_pool`.

use std::any::Any;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use einmal::claim::Token;
use scopeguard::ScopeGuard;
use tokio::time::{Instant, sleep_until};

use super::{Inbox, TxPool};
use crate::begin::EarlyBegin;
use crate::silence::spawn_cleanup;

/// How long a spare waits to be taken, and also the most by which an inherited `now()` is out of date.
pub(super) const MAX_WAIT: Duration = Duration::from_millis(50);
/// After this time a connection returns to its pool, which applies its maximum lifetime and its conditional hooks.
const MAX_USE: Duration = Duration::from_secs(1);

/// The claims on either side of a commit.
#[derive(Clone, Copy)]
pub(super) struct Turn {
    /// The token of the first claim that the commit completes.
    pub(super) ending: Token,
    /// The token of the next claim in its lane.
    pub(super) next: Option<Token>,
}

/// The history of a connection whose commit may leave a spare.
pub(super) struct Chain {
    acquired_at: Instant,
    begin: EarlyBegin,
}

struct Spare {
    /// A `P::Tx`, which `Inbox` can't name without a bound.
    tx: Box<dyn Any + Send>,
    chain: Chain,
    expires_at: Instant,
}

#[derive(Default)]
pub(super) struct Spares {
    /// Set once the pool has passed its [probe](super::probe).
    is_allowed: AtomicBool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The oldest comes first.
    waiting: Vec<Spare>,
    /// When the connection of each claim's transaction left the pool. A client's transaction has no field for that.
    acquired: Vec<(Token, Instant)>,
    /// Whether a task is ending the spares that expire.
    has_timer: bool,
}

impl Spares {
    pub(super) fn allow(&self) {
        self.is_allowed.store(true, Ordering::Relaxed);
    }

    /// Records that a direct run has begun the transaction of `token`. Without this, its commit leaves no spare.
    pub(super) fn record_use(&self, token: Token, acquired_at: Instant) {
        if self.is_allowed.load(Ordering::Relaxed) {
            let now = Instant::now();
            let acquired = &mut self.state().acquired;
            // A transaction that is rolled back leaves its entry behind.
            acquired.retain(|(other, acquired_at)| *other != token && now < *acquired_at + MAX_USE);
            acquired.push((token, acquired_at));
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<P: TxPool> Inbox<P> {
    /// Returns `None` if the connection must return to the pool after the commit that is about to be sent.
    pub(super) fn chain(&self, turn: Option<Turn>) -> Option<Chain> {
        let Turn { ending, next } = turn?;
        let (_, acquired_at) =
            self.spares.state().acquired.extract_if(.., |(token, _)| *token == ending).next()?;
        self.may_keep(acquired_at)
            .then(|| Chain { acquired_at, begin: EarlyBegin::new(&self.capacity, next) })
    }

    fn may_keep(&self, acquired_at: Instant) -> bool {
        acquired_at.elapsed() < MAX_USE
            && !self.expects_handler_commits.load(Ordering::Relaxed)
            && self.pool.__private_has_free_connection()
    }

    /// Records that a commit has begun the transaction of the next claim, which takes over the connection's age.
    pub(super) fn record_successor(&self, chain: Option<Chain>) {
        if let Some(Chain { acquired_at, begin: EarlyBegin { next: Some(token), .. } }) = chain {
            self.spares.record_use(token, acquired_at);
        }
    }

    /// Keeps the empty transaction that a commit has left if a message is waiting, and ends it otherwise.
    pub(super) fn pass_on(&self, tx: P::Tx, chain: Option<Chain>) {
        let is_awaited =
            |chain: &Chain| chain.begin.next.is_some() || self.capacity.waiting_ticket().is_some();
        let Some(chain) = chain.filter(|chain| is_awaited(chain) && self.may_keep(chain.acquired_at)) else {
            return self.end_empty(tx);
        };
        let expires_at = Instant::now() + MAX_WAIT;
        let mut state = self.spares.state();
        state.waiting.push(Spare { tx: Box::new(tx), chain, expires_at });
        let has_timer = std::mem::replace(&mut state.has_timer, true);
        drop(state);
        if !has_timer {
            self.start_timer(expires_at);
        }
    }

    /// Returns an empty transaction for the claim with `token`, and the time at which its connection left the pool.
    pub(super) async fn take_spare(&self, token: Token) -> Option<(P::Tx, Instant)> {
        let may_inherit = |Spare { chain: Chain { begin, .. }, .. }: &Spare| {
            begin.sent_at.elapsed() < MAX_WAIT
                && (begin.next == Some(token) || begin.follows_all_requests(&self.capacity))
        };
        let spare = {
            let waiting = &mut self.spares.state().waiting;
            let index = waiting.iter().position(may_inherit).unwrap_or(0);
            (index < waiting.len()).then(|| waiting.remove(index))?
        };
        let is_inherited = may_inherit(&spare);
        let mut tx = *spare.tx.downcast::<P::Tx>().ok()?;
        if !is_inherited {
            // The transaction has the time of the commit's request, so this message needs a new one.
            P::execute(&mut tx, "COMMIT AND CHAIN", &[]).await.ok()?;
        }
        Some((tx, spare.chain.acquired_at))
    }

    /// Returns the connection of the oldest spare to the pool, for a transaction that may not take it.
    pub(super) fn return_spare(&self) {
        let oldest = self.spares.state().waiting.extract_if(.., |_| true).next();
        self.end_spares(oldest);
    }

    /// Returns the connections of all spares to the pool.
    pub(super) fn return_spares(&self) {
        let spares = std::mem::take(&mut self.spares.state().waiting);
        self.end_spares(spares);
    }

    fn end_spares(&self, spares: impl IntoIterator<Item = Spare>) {
        for tx in spares.into_iter().filter_map(|spare| spare.tx.downcast().ok()) {
            self.end_empty(*tx);
        }
    }

    /// Starts a task that ends each spare when it expires, until none is left.
    fn start_timer(&self, first_expiry: Instant) {
        // The task is dropped when its runtime shuts down. sqlx would panic if a transaction were dropped after that.
        let inbox = scopeguard::guard(self.clone(), |inbox| drop(std::mem::take(&mut *inbox.spares.state())));
        spawn_cleanup(async move {
            let mut expiry = Some(first_expiry);
            while let Some(at) = expiry {
                sleep_until(at).await;
                expiry = inbox.end_expired(at);
            }
            drop(ScopeGuard::into_inner(inbox));
        });
    }

    /// Ends the spares that have expired at `now`, and returns the next expiry.
    fn end_expired(&self, now: Instant) -> Option<Instant> {
        let mut state = self.spares.state();
        let expired = Vec::from_iter(state.waiting.extract_if(.., |spare| spare.expires_at <= now));
        let next = state.waiting.first().map(|spare| spare.expires_at);
        state.has_timer = next.is_some();
        drop(state);
        self.end_spares(expired);
        next
    }
}
