//! Per-destination counters of a relay. They feed its [`Summary`], its metrics and its health.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::ErrorClass;
use crate::health::{HealthCell, QueueIssueKind};
use crate::metric::Metric;
use crate::names;
use crate::store::queue::{Counts, QueueName};

const WARNING_INTERVAL: Duration = Duration::from_secs(1);
const ADDRESS_WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// With this many addresses in their interval, the log has one line a second on average.
const MAX_WARNED_ADDRESSES: usize = 60;

/// The delivery counts and queue statistics of one destination.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Summary {
    /// The number of this relay's deliveries that were confirmed.
    pub sent: u64,
    /// The number of deliveries that were not confirmed, whether or not they counted as attempts.
    pub failed: u64,
    /// The number of messages that this relay dead-lettered.
    #[doc(alias = "dead_lettered")]
    pub buried: u64,
    /// The latest queue statistics. They are refreshed about once a second, and remain unchanged while the store is
    /// unavailable.
    pub queue: Counts,
}

pub(super) struct Counters {
    queue: QueueName,
    summary: Mutex<Summary>,
    quiet_until: Mutex<HashMap<Option<String>, Duration>>,
    sent: Metric,
    latency: Metric,
}

impl Counters {
    pub(super) fn new(queue: &QueueName) -> Self {
        let metric = |name| Metric::labelled(name, "destination", queue.label());
        Self {
            summary: Mutex::new(Summary {
                sent: 0,
                failed: 0,
                buried: 0,
                queue: Counts::empty(queue.clone()),
            }),
            quiet_until: Mutex::default(),
            sent: metric(names::RELAY_SENT),
            latency: metric(names::RELAY_SECONDS),
            queue: queue.clone(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Summary> {
        self.summary.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn summary(&self) -> Summary {
        self.lock().clone()
    }

    pub(super) fn record_confirmed(&self, age: Duration) {
        self.lock().sent += 1;
        self.sent.add(1);
        self.latency.record(age);
    }

    pub(super) fn record_failure(&self, error_class: ErrorClass) {
        self.lock().failed += 1;
        let error_class = format!("{error_class:?}").to_lowercase();
        metrics::counter!(names::RELAY_FAILED, "destination" => self.queue.label(), "blame" => error_class)
            .increment(1);
    }

    pub(super) fn record_dead_letter(&self, reason: &'static str) {
        self.lock().buried += 1;
        metrics::counter!(names::RELAY_BURIED, "destination" => self.queue.label(), "reason" => reason)
            .increment(1);
    }

    /// Returns whether a failed delivery may be logged now. Warnings are limited, because one cause often affects many
    /// messages. Each customer's `address` has its own limit, so that a busy one hides no other.
    pub(super) fn may_warn(&self, address: Option<&str>, now: Duration) -> bool {
        let mut quiet_until = self.quiet_until.lock().unwrap_or_else(PoisonError::into_inner);
        quiet_until.retain(|_, until| now < *until);
        let interval = if address.is_some() { ADDRESS_WARNING_INTERVAL } else { WARNING_INTERVAL };
        let address = address.map(str::to_owned);
        let is_due = quiet_until.len() < MAX_WARNED_ADDRESSES && !quiet_until.contains_key(&address);
        if is_due {
            quiet_until.insert(address, now + interval);
        }
        is_due
    }

    pub(super) fn clear_stalled_issue(&self, health: &HealthCell) {
        health.queue_issue(QueueIssueKind::Stalled, &self.queue).clear();
    }

    /// Publishes the queue statistics, and reports a health issue while `oldest`, the age of the oldest message that
    /// is not held, exceeds `stalled_after`.
    pub(super) fn record_stats(
        &self,
        counts: &Counts,
        oldest: Duration,
        stalled_after: Option<Duration>,
        health: &HealthCell,
    ) {
        let queue = &self.queue;
        counts.export_gauges();
        let issue = health.queue_issue(QueueIssueKind::Stalled, queue);
        if stalled_after.is_some_and(|limit| oldest > limit) {
            issue.fail_readiness(format!(
                "a message for the destination {:?} has waited for {} s",
                queue.as_str(),
                oldest.as_secs()
            ));
        } else {
            issue.clear();
        }
        self.lock().queue = counts.clone();
    }
}
