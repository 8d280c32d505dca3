//! Reports the messages that the broker removed before any worker received them.
//!
//! The adapter counts them. Its checkpoint is saved in the store, so that the count covers the time without a worker.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::client::{CALL_TIMEOUT, SHORT_WAIT, Subscription, with_timeout};
use super::source::Consumer;
use crate::error::StoreError;
use crate::health::IssueKind;
use crate::names;
use crate::store::system_tables::Table;
use crate::store::timed::{QUEUE_TIMEOUT, TimedStore};

/// A loss has no end that could clear its issue, so the issue stays long enough for an alert to fire.
const ISSUE_LIFETIME: Duration = Duration::from_mins(15);
const CHECKPOINTS: Table<Checkpoint> = Table::new("checkpoints");
const MAX_CHECKPOINTS: usize = 4096;

/// The result of [`PullClient::discards`](super::PullClient::discards).
///
/// # Examples
///
/// ```
/// let mut discards = einmal::worker::pull::Discards::default();
/// discards.count = 400;
/// ```
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Discards {
    /// The number of unread messages that were certainly removed since the previous call.
    pub count: u64,
    /// The number of removed messages that were probably for this consumer. The metric does not include them.
    pub suspected: u64,
    /// The state from which a later worker continues to count. `None` keeps the previous one, and saves a write.
    pub checkpoint: Option<String>,
}

#[derive(Deserialize, Serialize)]
struct Checkpoint {
    owner: String,
    state: String,
}

pub(super) struct Reporter<'a> {
    consumer: &'a Consumer,
    store: TimedStore,
    owner: String,
    has_polled: bool,
    unsaved: Option<String>,
    /// The messages that were discarded since the health issue appeared.
    total: u64,
    clears_at: Duration,
}

impl<'a> Reporter<'a> {
    pub(super) fn new(consumer: &'a Consumer) -> Self {
        let flow = &consumer.shared.flow;
        let store = TimedStore::new(flow.client.store.inner(), Arc::clone(&flow.clock), QUEUE_TIMEOUT);
        let owner = format!("{} {}", flow.queue.as_str(), consumer.queue);
        Self { consumer, store, owner, has_polled: false, unsaved: None, total: 0, clears_at: Duration::ZERO }
    }

    /// Runs while the worker is subscribed, even if it is paused.
    pub(super) async fn monitor(&mut self, subscription: &Subscription) -> Infallible {
        loop {
            self.consumer.clock().sleep(subscription.lag_interval.max(SHORT_WAIT)).await;
            self.poll(subscription).await;
        }
    }

    /// Call this before the first fetch, which moves the consumer past the missing messages.
    pub(super) async fn poll(&mut self, subscription: &Subscription) {
        let consumer = self.consumer;
        if consumer.now() >= self.clears_at {
            self.total = 0;
            consumer.shared.health.issue(IssueKind::Discarded).clear();
        }
        if !subscription.reports_discards {
            return;
        }
        let checkpoint = if self.has_polled || !self.can_use_store() { None } else { self.load().await };
        let call = consumer.client.discards(checkpoint.as_deref());
        let result = with_timeout(consumer.clock(), CALL_TIMEOUT, call).await;
        consumer.count_call("discards", result.as_ref().err());
        let Ok(discards) = result else { return };
        self.has_polled = true;
        self.report(&discards);
        self.unsaved = discards.checkpoint.or(self.unsaved.take());
        // After a failure, the next poll tries again. The worker reports a failing store itself.
        if let Some(state) = self.unsaved.clone()
            && self.can_use_store()
            && self.save(state).await.is_ok()
        {
            self.unsaved = None;
        }
    }

    fn report(&mut self, &Discards { count, suspected, .. }: &Discards) {
        let consumer = self.consumer;
        let queue = &self.consumer.queue;
        metrics::counter!(names::PULL_DISCARDED, "broker" => consumer.client.broker(), "queue" => queue.clone()).increment(count);
        if count == 0 && suspected == 0 {
            return;
        }
        (self.total, self.clears_at) = (self.total.saturating_add(count), consumer.now() + ISSUE_LIFETIME);
        let extent = match self.total {
            0 => format!("probably discarded up to {suspected}"),
            total => format!("discarded at least {total}"),
        };
        let reason = format!(
            "the broker has {extent} unread messages of {queue:?}: publish them again, and raise the limits"
        );
        tracing::error!(issue = IssueKind::Discarded.name(), %queue, count, "{reason}");
        consumer.shared.health.issue(IssueKind::Discarded).degrade_quietly(reason);
    }

    fn can_use_store(&self) -> bool {
        let flow = &self.consumer.shared.flow;
        flow.mode.get().uses_store() && !flow.client.store.is_unavailable()
    }

    async fn load(&self) -> Option<String> {
        let rows = CHECKPOINTS.read(&self.store).await.inspect_err(|error| {
            tracing::warn!(queue = %self.consumer.queue, %error, "can't check for a purge while no worker was running");
        });
        let own = rows.ok()?.into_iter().filter_map(|row| row.value).rfind(|saved| saved.owner == self.owner);
        own.map(|saved| saved.state)
    }

    async fn save(&self, state: String) -> Result<(), StoreError> {
        let rows = CHECKPOINTS.read(&self.store).await?;
        CHECKPOINTS.append(&self.store, &Checkpoint { owner: self.owner.clone(), state }).await?;
        let outdated = rows.iter().rev().enumerate().filter(|(newer, row)| {
            *newer >= MAX_CHECKPOINTS || row.value.as_ref().is_some_and(|saved| saved.owner == self.owner)
        });
        let outdated: Vec<_> = outdated.map(|(_, row)| row.number).collect();
        CHECKPOINTS.remove(&self.store, &outdated).await
    }
}
