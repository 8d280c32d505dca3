//! Tells the health, the operator and the consumers' outboxes which consumers hold due jobs back.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::Gate;
use super::sampler::Sampler;
use crate::health::{HealthCell, IssueKind};
use crate::operator::Operator;
use crate::operator::queues::held_jobs::{HELD_FOR, HeldJobs, HoldCause, REFRESH_INTERVAL};
use crate::outbox::Awaited;

const INTERVAL: Duration = Duration::from_millis(500);
/// A job that this worker has not seen for this long after its check was due has gone to another worker.
const CHECK_MARGIN: Duration = Duration::from_secs(3);
const MAX_KEY_HOLDS: usize = 10_000;

/// A job that waits for a stored message.
#[derive(Clone, Copy)]
pub(super) struct KeyHold {
    /// The index of the consumer.
    pub(super) consumer: usize,
    pub(super) since: Duration,
    pub(super) next_check_at: Duration,
}

/// The jobs that this worker has delayed, by their numbers.
#[derive(Default)]
pub(super) struct KeyHolds(Mutex<HashMap<u64, KeyHold>>);

impl KeyHolds {
    fn lock(&self) -> MutexGuard<'_, HashMap<u64, KeyHold>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn insert(&self, number: u64, hold: KeyHold) {
        let mut holds = self.lock();
        if holds.len() < MAX_KEY_HOLDS || holds.contains_key(&number) {
            holds.insert(number, hold);
        }
    }

    pub(super) fn remove(&self, number: u64) {
        self.lock().remove(&number);
    }

    fn current(&self, consumer: usize, now: Duration) -> Vec<KeyHold> {
        let mut holds = self.lock();
        holds.retain(|_, hold| now < hold.next_check_at + CHECK_MARGIN);
        holds.values().filter(|hold| hold.consumer == consumer).copied().collect()
    }
}

/// Runs until it is dropped.
pub(super) async fn report(gate: &Gate, health: &HealthCell) -> Infallible {
    let _clear = scopeguard::guard((), |()| health.issue(IssueKind::HeldJobs).clear());
    let operator = Operator::from_timed(gate.store.clone());
    let clock = &*gate.store.clock;
    let reporter = rand::random();
    let mut published = Vec::new();
    let mut refresh_at = Duration::ZERO;
    loop {
        clock.sleep(INTERVAL).await;
        let mut rows = Vec::new();
        for (index, sampler) in gate.samplers.iter().enumerate() {
            let key_holds = gate.key_holds.current(index, clock.monotonic());
            lift_bound(gate, sampler, &key_holds);
            rows.extend(long_wait(gate, &operator, sampler, &key_holds));
        }
        let reasons: Vec<_> = rows.iter().map(ToString::to_string).collect();
        health.issue(IssueKind::HeldJobs).set_degraded((!rows.is_empty()).then(|| reasons.join("; ")));
        let causes: Vec<_> = rows.iter().map(|row| (row.consumer.clone(), row.cause)).collect();
        if causes != published || (!rows.is_empty() && clock.monotonic() >= refresh_at) {
            if let Err(error) = operator.publish_held_jobs(reporter, rows).await {
                tracing::debug!(%error, "the consumers that hold jobs back can't be reported");
            }
            published = causes;
            refresh_at = clock.monotonic() + REFRESH_INTERVAL;
        }
    }
}

/// A consumer usually sends the jobs that follow it. If their full queue stopped it, each would wait for the other.
fn lift_bound(gate: &Gate, sampler: &Sampler, key_holds: &[KeyHold]) {
    let stored = key_holds.iter().map(|hold| hold.since).max().map(Awaited::StoredBy);
    let awaited = sampler.backlog().map(|_| Awaited::AllMessages).or(stored);
    if let Some(outbox) = &sampler.consumer.flow.outbox {
        outbox.awaiting_jobs.set(&gate.queue, awaited);
    }
}

/// Returns the wait for this consumer, if it has lasted long enough to be reported.
fn long_wait(gate: &Gate, operator: &Operator, sampler: &Sampler, key_holds: &[KeyHold]) -> Option<HeldJobs> {
    let wait = |cause, waited, error| {
        let since = operator.now_minus(waited);
        HeldJobs { queue: gate.queue.clone(), consumer: sampler.name.clone(), cause, since, error }
    };
    if let Some(backlog) = sampler.backlog().filter(|backlog| backlog.waited >= HELD_FOR) {
        let cause = if backlog.error.is_some() { HoldCause::Unreadable } else { HoldCause::Backlog };
        return Some(wait(cause, backlog.waited, backlog.error));
    }
    let since = key_holds.iter().map(|hold| hold.since).min()?;
    let waited = gate.store.clock.monotonic().saturating_sub(since);
    (waited >= HELD_FOR).then(|| wait(HoldCause::StoredMessage, waited, None))
}
