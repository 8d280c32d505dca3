//! Tracks whether a flow is making progress and what it is waiting for, so that a worker can report a stall with its cause.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use slab::Slab;

use crate::clock::Clock;
use crate::health::IssueText;

/// The time without progress after which a component reports a stall. It leaves room for the polling interval, so
/// that the report comes within a minute.
pub(crate) const STALL_AFTER: Duration = Duration::from_secs(55);

/// An operation that can block for longer than [`STALL_AFTER`] without failing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Wait {
    Store,
    Connection,
    Transaction,
    Conflicts,
    DeadLetter,
    Requeue,
}

impl Wait {
    pub(crate) const fn describe(self) -> &'static str {
        match self {
            Self::Store => "the store has not responded to a call; check its server and the network",
            Self::Connection => {
                "a message is waiting for a database connection, because other handlers hold them"
            }
            Self::Transaction => {
                "a handler is waiting for a database transaction to begin; check the database"
            }
            Self::Conflicts => {
                "a handler is run again and again, because its transaction keeps conflicting with other writes"
            }
            Self::DeadLetter => {
                "a dead letter has not been confirmed; check the dead-letter queue and its broker"
            }
            Self::Requeue => "the broker has not confirmed a delayed requeue",
        }
    }
}

/// The progress and the blocked operations of one flow.
#[derive(Debug)]
pub(crate) struct Activity {
    clock: Arc<dyn Clock>,
    /// How many handler runs and scheduled waits have started, and how many have ended.
    started: AtomicU64,
    ended: AtomicU64,
    /// The operations that are waiting, each with its start time.
    waits: Mutex<Slab<(Duration, Wait)>>,
    /// The last setback: when a delivery had to be retried because of an error, and why.
    last_setback: Mutex<Option<(Duration, IssueText)>>,
}

impl Activity {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            clock,
            started: AtomicU64::new(0),
            ended: AtomicU64::new(0),
            waits: Mutex::default(),
            last_setback: Mutex::default(),
        }
    }

    /// Marks a running handler or a scheduled wait. Both count as progress while the guard lives.
    pub(crate) fn progressing(&self) -> Progressing<'_> {
        self.started.fetch_add(1, Ordering::Relaxed);
        Progressing(self)
    }

    /// Marks an operation that is reported as stalled if the guard lives for too long.
    pub(crate) fn waiting(&self, wait: Wait) -> Waiting<'_> {
        let now = self.clock.monotonic();
        Waiting(self, self.waits().insert((now, wait)))
    }

    /// Returns a number that changes whenever there is progress, or `None` while something is progressing.
    pub(crate) fn idle_mark(&self) -> Option<u64> {
        let ended = self.ended.load(Ordering::Relaxed);
        (self.started.load(Ordering::Relaxed) == ended).then_some(ended)
    }

    /// The oldest operation that is still waiting, and when it started.
    pub(crate) fn oldest_wait(&self) -> Option<(Duration, Wait)> {
        self.waits().iter().map(|(_, wait)| *wait).min()
    }

    /// Records why a delivery has to be retried. The pause before the retry does not count as progress.
    pub(crate) fn record_setback(&self, reason: IssueText) {
        *self.last_setback.lock().unwrap_or_else(PoisonError::into_inner) =
            Some((self.clock.monotonic(), reason));
    }

    /// The last setback, unless it happened before `since`.
    pub(crate) fn setback_since(&self, since: Duration) -> Option<IssueText> {
        let last = self.last_setback.lock().unwrap_or_else(PoisonError::into_inner).clone();
        last.filter(|(at, _)| *at >= since).map(|(_, reason)| reason)
    }

    fn waits(&self) -> MutexGuard<'_, Slab<(Duration, Wait)>> {
        self.waits.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(crate) struct Progressing<'a>(&'a Activity);

impl Drop for Progressing<'_> {
    fn drop(&mut self) {
        self.0.ended.fetch_add(1, Ordering::Relaxed);
    }
}

pub(crate) struct Waiting<'a>(&'a Activity, usize);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.waits().try_remove(self.1);
    }
}
