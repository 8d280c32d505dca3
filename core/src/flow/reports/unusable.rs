//! Reports a consumer that skips or dead-letters nearly everything, as it does after a producer has renamed a field.
//! Such a consumer has no lag and no retries, so nothing else would show the fault.
//!
//! Invariant: A consumer that can use almost no message says so in its health.
//! Tested by `worker_that_can_use_almost_no_message_names_the_cause_in_its_health`.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::clock::Clock;
use crate::handler::adapt::{NO_ROUTE, NO_TYPE, UNREADABLE};
use crate::health::{HealthCell, IssueKind};
use crate::logs::escape::escaped;

/// The number of recent messages of which nine tenths must be unusable.
const SAMPLE_LEN: u32 = 20;
const MIN_UNUSABLE: u32 = 5;
/// This many usable messages in a row clear the issue.
const STREAK: u32 = 3;
/// A quiet source would take days to send that many, so a streak of unusable messages that lasts this long is enough.
const LONG_STREAK: Duration = Duration::from_secs(60);
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// For adapters: tracks how many of a consumer's recent messages were unusable.
#[derive(Debug)]
pub struct UnusableMessages {
    scope: Arc<str>,
    clock: Arc<dyn Clock>,
    health: HealthCell,
    /// Whether all of the last `SAMPLE_LEN` messages were usable, so that another one changes nothing and needs no lock.
    is_clean: AtomicBool,
    recent: Mutex<RecentMessages>,
}

#[derive(Debug, Default)]
struct RecentMessages {
    /// A set bit for each unusable message. The lowest bit is the newest message.
    bits: u32,
    len: u32,
    streak_began: Duration,
    next_warning_at: Duration,
}

impl RecentMessages {
    fn push(&mut self, is_unusable: bool) {
        self.bits = (self.bits << 1 | u32::from(is_unusable)) & ((1 << SAMPLE_LEN) - 1);
        self.len = SAMPLE_LEN.min(self.len + 1);
    }
}

impl UnusableMessages {
    pub(crate) fn new(scope: Arc<str>, clock: Arc<dyn Clock>) -> Self {
        Self {
            scope,
            clock,
            health: Default::default(),
            is_clean: Default::default(),
            recent: Default::default(),
        }
    }

    fn recent(&self) -> MutexGuard<'_, RecentMessages> {
        self.recent.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the cell that has the health issue.
    pub const fn health(&self) -> &HealthCell {
        &self.health
    }

    /// Copies the issue to the health of a worker, and also the one that a webhook receiver reports in the same cell.
    pub(crate) fn update_health(&self, health: &HealthCell) {
        health.issue(IssueKind::UnusableMessages).copy_from(&self.health);
        health.issue(IssueKind::RefusedWebhooks).copy_from(&self.health);
    }

    pub(in crate::flow) fn record_usable(&self) {
        if self.is_clean.load(Ordering::Relaxed) {
            return;
        }
        let mut recent = self.recent();
        recent.push(false);
        if recent.bits.trailing_zeros() >= STREAK || recent.bits.count_ones() * 2 <= recent.len {
            self.health.issue(IssueKind::UnusableMessages).clear();
        }
        self.is_clean.store(recent.bits == 0 && recent.len == SAMPLE_LEN, Ordering::Relaxed);
    }

    /// Records an unusable message. `cause` must contain none of its content.
    pub fn record(&self, cause: &str) {
        let now = self.clock.monotonic();
        let mut recent = self.recent();
        self.is_clean.store(false, Ordering::Relaxed);
        recent.push(true);
        let unusable = recent.bits.count_ones();
        let streak = recent.bits.trailing_ones();
        if streak == 1 {
            recent.streak_began = now;
        }
        let (unusable, total) = if unusable >= MIN_UNUSABLE && unusable * 10 >= recent.len * 9 {
            (unusable, recent.len)
        } else if streak >= STREAK && now >= recent.streak_began + LONG_STREAK {
            (streak, streak)
        } else {
            return;
        };
        let reason = format!(
            "{unusable} of the last {total} messages of the scope \"{}\" were skipped or rejected, the latest because \
             {cause}. Check that the consumer still matches what its producers send",
            self.scope
        );
        self.health.issue(IssueKind::UnusableMessages).degrade(reason);
    }

    pub(in crate::flow) fn record_rejection(&self, reason: &str) {
        self.record(own_text(reason).unwrap_or("the handler rejected it"));
    }

    /// Records a skipped message. A skip without an error is deliberate filtering.
    pub(in crate::flow) fn record_skip(&self, error: Option<&str>) {
        let Some(error) = error else { return self.record_usable() };
        let cause = own_text(error).unwrap_or("the handler ignored it after an error");
        self.record(cause);
        let now = self.clock.monotonic();
        let mut recent = self.recent();
        if now >= recent.next_warning_at {
            recent.next_warning_at = now + WARNING_INTERVAL;
            tracing::warn!("a message was skipped because {} (logged at most once a minute)", escaped(cause));
        }
    }
}

/// Returns `text` if Einmal wrote it. A handler's text can name a customer, and would outlast an erasure in the health.
fn own_text(text: &str) -> Option<&str> {
    [UNREADABLE, NO_TYPE, NO_ROUTE].iter().any(|start| text.starts_with(start)).then_some(text)
}
