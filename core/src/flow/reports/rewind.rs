//! Reports a consumer that was rewound. Its messages are duplicates, so the lag drains although no handler runs.
//!
//! A crash also redelivers handled messages, but usually only those of its last moments. So the health issue needs
//! messages that were handled over a longer time, or that start at the beginning of the log.
//!
//! No offset is committed past an unfinished message, so a crash loop or a long retry can redeliver much more. Such a
//! message explains all duplicates that were handled since it was sent. A message that waits in the store explains
//! nothing, because its offset was committed.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use crate::clock::Timestamp;
use crate::flow::claim::{Claimed, NoLease};
use crate::flow::execution::rebuild::log_position;
use crate::flow::{Flow, LoadedMessage};
use crate::health::{HealthCell, IssueKind};
use crate::message::delivery::Delivery;

const MIN_MESSAGES: u64 = 10;
/// How long before a crash a handled message may still lack its commit.
const LAST_MOMENTS: Duration = Duration::from_secs(60);
/// No ordinary redelivery reaches this far back.
const LONG_AGO: Duration = Duration::from_secs(5 * 60);
/// A rewind can be over in seconds, so its issue lasts this much longer.
const REPORT_FOR: Duration = Duration::from_secs(15 * 60);
const CLOCK_SKEW: Duration = Duration::from_secs(5);
const ADVICE: &str = "A rewind runs only messages whose IDs the store lacks, so it repairs a restored inbox. If a \
    database other than the store's has lost writes, follow \"Restoring your database\" in the manual. To rebuild a \
    projection, give the consumer a new name, set `rebuilds` to its current name, and pass the furthest offsets that \
    it ever reached to `Rebuild::up_to`";

#[derive(Debug)]
pub(crate) struct RewindWatch {
    /// Outcomes before this time, in microseconds, are older than this worker or than [`LONG_AGO`].
    old_before: AtomicU64,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    reread: Option<Reread>,
    /// The worker's successful runs before `reread` began.
    earlier_runs: u64,
    unfinished: Option<Unfinished>,
}

/// The messages that another process had begun and not finished.
#[derive(Clone, Copy, Debug)]
struct Unfinished {
    oldest_sent_at: Timestamp,
    last_at: Duration,
}

/// A series of messages that were read again.
#[derive(Debug)]
struct Reread {
    count: u64,
    /// The times of the oldest and the newest outcome.
    handled: (Timestamp, Timestamp),
    /// When the first message of a partition was read, if it was.
    start_read_at: Option<Duration>,
    last_at: Duration,
}

impl RewindWatch {
    pub(crate) fn new(started_at: Timestamp) -> Self {
        Self { old_before: started_at.as_micros().into(), state: Mutex::default() }
    }

    /// Returns whether `message` comes from a log with timestamps, and `claimed` shows an unfinished run.
    pub(crate) fn is_unfinished(&self, flow: &Flow, message: LoadedMessage<'_>, claimed: &Claimed) -> bool {
        let is_old = |at: Timestamp| at.as_micros() < self.old_before.load(Ordering::Relaxed);
        let was_begun = match claimed {
            Ok(lease) => {
                let claim = lease.claim();
                claim.interrupted || (claim.attempt() > 1 && is_old(claim.first_at))
            }
            Err(no_lease) => matches!(no_lease, NoLease::Wait(..)),
        };
        was_begun
            && !message.is_queued()
            && message.delivery.sent_at().is_some()
            && log_position(flow, message.delivery).is_some()
    }

    /// Records a message that [is unfinished](Self::is_unfinished), and is known not to wait in the store.
    pub(crate) fn record_unfinished(&self, flow: &Flow, message: LoadedMessage<'_>) {
        let Some(sent_at) = message.delivery.sent_at() else { return };
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let oldest_sent_at = state.unfinished.map_or(sent_at, |known| known.oldest_sent_at.min(sent_at));
        state.unfinished = Some(Unfinished { oldest_sent_at, last_at: flow.clock.monotonic() });
    }

    pub(in crate::flow) fn record_duplicate(&self, flow: &Flow, delivery: &Delivery, handled_at: Timestamp) {
        let is_resent = || delivery.sent_at().is_some_and(|at| at > handled_at.after(CLOCK_SKEW));
        if handled_at.as_micros() >= self.old_before.load(Ordering::Relaxed)
            || delivery.marks().was_settled()
            || is_resent()
            || delivery.redelivered() == Some(true)
        {
            return;
        }
        let Some(position) = log_position(flow, delivery) else { return };
        let last_at = flow.clock.monotonic();
        let handled = (handled_at, handled_at);
        // Without a timestamp, a producer's duplicate looks the same.
        if delivery.sent_at().is_none() {
            return;
        }
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let first_offset = i64::from(delivery.position().offset().is_none());
        let reread = state.reread.get_or_insert(Reread { count: 0, handled, start_read_at: None, last_at });
        *reread = Reread {
            count: reread.count + 1,
            handled: (reread.handled.0.min(handled_at), reread.handled.1.max(handled_at)),
            start_read_at: (position.offset() == Some(first_offset))
                .then_some(last_at)
                .or(reread.start_read_at),
            last_at,
        };
    }

    /// `runs` is the number of the worker's successful runs so far.
    pub(crate) fn update_health(&self, flow: &Flow, runs: u64, health: &HealthCell) {
        let long_ago = flow.clock.wall().as_micros().saturating_sub(LONG_AGO.as_secs() * 1_000_000);
        self.old_before.fetch_max(long_ago, Ordering::Relaxed);
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let issue = health.issue(IssueKind::Rewind);
        let is_recent = |at: Duration| flow.clock.monotonic() < at + REPORT_FOR;
        state.unfinished.take_if(|unfinished| !is_recent(unfinished.last_at));
        if let Some(Reread { count, handled: (oldest, newest), start_read_at, last_at }) = state.reread {
            let new_runs = runs.saturating_sub(state.earlier_runs);
            // Late duplicates among many new messages are no rewind.
            let dominates = count >= new_runs;
            let is_explained = state
                .unfinished
                .is_some_and(|unfinished| unfinished.oldest_sent_at <= oldest.after(LAST_MOMENTS));
            let is_current = is_recent(last_at) && !is_explained;
            let is_rewind =
                start_read_at.is_some_and(is_recent) || (dominates && newest.since(oldest) >= LONG_AGO);
            if is_current && count >= MIN_MESSAGES && is_rewind {
                // A crash between two messages leaves no trace in the store.
                let or_crashed = if newest.since(oldest) < LAST_MOMENTS {
                    ", or killed before its first commit"
                } else {
                    ""
                };
                return issue.degrade(format!(
                    "the consumer of the scope \"{}\" seems to have been rewound{or_crashed}. It has skipped {count} \
                     old messages as duplicates, and has run {new_runs} since then. {ADVICE}",
                    flow.identifier.scope
                ));
            }
            issue.clear();
            if is_current && dominates {
                return;
            }
        }
        (state.reread, state.earlier_runs) = (None, runs);
    }
}
