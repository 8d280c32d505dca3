//! Reports a worker whose messages use up their attempts in large numbers, as they do in an outage that outlasts
//! `max_attempts`. Such messages wait too briefly to cause any other health issue.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::health::IssueKind;
use crate::worker::state::Shared;

const PERIOD: Duration = Duration::from_secs(300);
/// The issue clears after this long without such a dead letter.
const QUIET: Duration = Duration::from_secs(20);
const MIN_DEAD_LETTERS: u64 = 10;
/// The alert `EinmalManyDeadLetters` uses the same share.
const MIN_PERCENT: u64 = 5;

/// The worker's totals at one time.
#[derive(Clone, Copy)]
struct Totals {
    at: Duration,
    exhausted: u64,
    succeeded: u64,
}

pub(in crate::worker) struct FloodWatch<'a> {
    shared: &'a Shared,
    samples: VecDeque<Totals>,
}

impl<'a> FloodWatch<'a> {
    pub(in crate::worker) fn new(shared: &'a Shared) -> Self {
        let mut watch = Self { shared, samples: VecDeque::new() };
        watch.check();
        watch
    }

    /// Call this about once a second.
    pub(in crate::worker) fn check(&mut self) {
        let Shared { flow, counters, health, .. } = self.shared;
        let now = Totals {
            at: flow.clock.monotonic(),
            exhausted: flow.reports.exhausted_messages.load(Ordering::Relaxed),
            succeeded: counters.summary(Default::default()).ran_ok,
        };
        self.samples.retain(|totals| now.at <= totals.at + PERIOD);
        self.samples.push_back(now);
        let first = self.samples.front().unwrap_or(&now);
        let exhausted = now.exhausted - first.exhausted;
        let succeeded = now.succeeded - first.succeeded;
        let is_flood = exhausted >= MIN_DEAD_LETTERS
            && exhausted * 100 > (exhausted + succeeded) * MIN_PERCENT
            && self
                .samples
                .iter()
                .any(|totals| now.at <= totals.at + QUIET && totals.exhausted < now.exhausted);
        health.issue(IssueKind::AttemptsExhausted).set_degraded(is_flood.then(|| {
            format!(
                "{exhausted} messages used up their attempts (`max_attempts` or `max_age`) and were \
                 dead-lettered in the last five minutes, while {succeeded} succeeded: fix the error that `einmal \
                 dead-letters` shows, and run `einmal redrive`"
            )
        }));
    }
}

impl Drop for FloodWatch<'_> {
    fn drop(&mut self) {
        self.shared.health.issue(IssueKind::AttemptsExhausted).clear();
    }
}
