//! Stall detection for a relay. It raises a health issue if due messages are not delivered, or if messages are retried
//! repeatedly without counting attempts.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::activity::STALL_AFTER;
use crate::health::HealthCell;
use crate::store::queue::{EntryId, History, QueueName};

/// The number of deliveries that did not count as attempts after which a message is reported in a health issue.
const MAX_UNCOUNTED_DELIVERIES: u32 = 3;
const MAX_TRACKED_MESSAGES: usize = 1024;

/// Detects stalls for one destination. Dropping it clears its health issues.
pub(super) struct Watchdog<'a> {
    queue: &'a QueueName,
    health: &'a HealthCell,
    last_progress: Duration,
    /// The messages that are postponed repeatedly. Each has its last error, and the time at which it is no longer
    /// reported because another relay has presumably taken it over.
    postponed_messages: BTreeMap<EntryId, (String, Duration)>,
}

impl<'a> Watchdog<'a> {
    pub(super) const fn new(queue: &'a QueueName, health: &'a HealthCell, now: Duration) -> Self {
        Self { queue, health, last_progress: now, postponed_messages: BTreeMap::new() }
    }

    /// Records that the relay has read the queue, is delivering, is waiting as scheduled, or has nothing to do.
    pub(super) const fn record_progress(&mut self, now: Duration) {
        self.last_progress = now;
    }

    /// Records that the message will be retried at `retry_at`.
    pub(super) fn record_deferral(&mut self, id: EntryId, history: &History, retry_at: Duration) {
        if history.postponed >= MAX_UNCOUNTED_DELIVERIES
            && (self.postponed_messages.len() < MAX_TRACKED_MESSAGES
                || self.postponed_messages.contains_key(&id))
        {
            self.postponed_messages
                .insert(id, (history.last_error.clone().unwrap_or_default(), retry_at + STALL_AFTER));
        }
    }

    /// Records that the message was confirmed or dead-lettered.
    pub(super) fn record_finished(&mut self, id: EntryId) {
        self.postponed_messages.remove(&id);
    }

    /// Updates the health issues, and should be called about once a second. `has_lease` is whether a shard's lease is
    /// long enough for a delivery.
    pub(super) fn check(&mut self, now: Duration, has_lease: bool) {
        let (queue, idle) = (self.queue.as_str(), now.saturating_sub(self.last_progress));
        let stall = (idle >= STALL_AFTER).then(|| {
            let cause = match has_lease {
                true => "the relay can't read them from the store",
                false => "the store responds so slowly that the relay's leases are too short for a delivery; raise `time_limit`",
            };
            format!("no progress for {} s, although messages for {queue:?} are due: {cause}", idle.as_secs())
        });
        self.postponed_messages.retain(|_, (_, until)| now < *until);
        let retries = self.postponed_messages.first_key_value().map(|(id, (error, _))| {
            let count = self.postponed_messages.len();
            format!("{queue:?} keeps postponing messages ({count}), such as {id}, and they block their ordering keys: {error}")
        });
        self.report(stall, retries);
    }

    fn report(&self, stall: Option<String>, retries: Option<String>) {
        self.health.set_degraded(&format!("no progress {}", self.queue), stall);
        self.health.set_degraded(&format!("retries {}", self.queue), retries);
    }
}

impl Drop for Watchdog<'_> {
    fn drop(&mut self) {
        self.report(None, None);
    }
}
