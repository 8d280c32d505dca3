//! The gauges of the messages that wait in the store, and the backlog for autoscalers.

#![allow(clippy::cast_precision_loss, reason = "gauges are floating point")]

use std::sync::Arc;

use crate::names;
use crate::operator::queues::waits::Reason;
use crate::operator::{Retries, RetryCounts};
use crate::store::queue::QueueName;
use crate::store::system_tables::{is_consumer_queue, queue_scope};
use crate::worker::Shared;

pub(super) struct StoredGauges<'a> {
    shared: &'a Shared,
    /// The label of a lag that no other worker counts. It is unique, so that one query fits all brokers.
    own_part: String,
    /// Whether the exported lag is shared, once the broker has reported one.
    is_lag_shared: Option<bool>,
}

impl<'a> StoredGauges<'a> {
    pub(super) fn new(shared: &'a Shared) -> Self {
        Self { shared, own_part: format!("partitions-{:08x}", rand::random::<u32>()), is_lag_shared: None }
    }

    pub(super) fn export(&mut self, retries: &Retries) {
        self.export_stored(retries);
        // An unknown lag keeps its last value, because zero would make an autoscaler remove workers.
        if let (Some(lag), is_shared) = self.shared.health.lag() {
            self.is_lag_shared = Some(is_shared);
            self.export_lag(lag);
        }
    }

    fn export_lag(&self, lag: u64) {
        let Some(is_shared) = self.is_lag_shared else { return };
        let part = if is_shared { "broker" } else { &self.own_part };
        export_backlog(&self.shared.flow.client.scope_label, part, lag);
    }

    fn export_stored(&self, retries: &Retries) {
        let flow = &self.shared.flow;
        let scope = || flow.client.scope_label.clone();
        let queue = || flow.queue.label();
        let gauge = |name| metrics::gauge!(name, "scope" => scope(), "destination" => queue());
        let RetryCounts {
            retrying, postponed, holding, held, oldest_seconds, holding_oldest_seconds, ..
        } = retries.counts;
        // Users' alerts add this gauge to that of the held messages, so it includes the holding dead letters.
        gauge(names::RETRYING).set((retrying + holding) as f64);
        let oldest = oldest_seconds.unwrap_or_default().max(holding_oldest_seconds.unwrap_or_default());
        gauge(names::RETRYING_OLDEST).set(oldest);
        gauge(names::HOLDING).set(holding as f64);
        gauge(names::POSTPONED).set(postponed as f64);
        gauge(names::HELD).set(held as f64);
        gauge(names::BLOCKED_OLDEST).set(retries.oldest_blocked);
        export_reasons(&scope(), &flow.queue, retries);
    }
}

impl Drop for StoredGauges<'_> {
    fn drop(&mut self) {
        self.export_stored(&Retries::default());
        self.export_lag(0);
    }
}

/// Exports the gauges of a queue on behalf of its missing workers.
pub(super) fn export_unattended(queue: &QueueName, retries: &Retries) {
    export_reasons(&queue_scope(queue.as_str()).into(), queue, retries);
}

fn export_reasons(scope: &Arc<str>, queue: &QueueName, retries: &Retries) {
    for (reason, label) in Reason::LABELS {
        let (count, oldest) = retries.waiting_for(reason);
        metrics::gauge!(names::STORED, "scope" => Arc::clone(scope), "destination" => queue.label(), "reason" => label)
            .set(count as f64);
        metrics::gauge!(names::STORED_OLDEST, "scope" => Arc::clone(scope), "destination" => queue.label(), "reason" => label)
            .set(oldest);
    }
    if is_consumer_queue(queue) {
        export_backlog(scope, "store", retries.runnable());
    }
}

fn export_backlog(scope: &Arc<str>, part: &str, count: u64) {
    metrics::gauge!(names::BACKLOG, "scope" => Arc::clone(scope), "part" => part.to_owned())
        .set(count as f64);
}
