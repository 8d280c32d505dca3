//! Reports a consumer that is to order its messages by key, but whose messages have no key.

use crate::health::{HealthCell, IssueKind};

/// A few messages without a key are normal.
const SAMPLE: u32 = 100;

pub(in crate::worker) struct MissingKeys<'a> {
    health: &'a HealthCell,
    /// The number of messages so far, or `None` once a message had an order, or if none was asked for.
    unordered: Option<u32>,
}

impl<'a> MissingKeys<'a> {
    pub(in crate::worker) fn new(health: &'a HealthCell, orders_by_key: bool) -> Self {
        Self { health, unordered: orders_by_key.then_some(0) }
    }

    pub(in crate::worker) fn observe(&mut self, source: &str, is_ordered: bool) {
        let Some(count) = self.unordered else { return };
        self.unordered = (!is_ordered).then(|| count.saturating_add(1));
        let issue = self.health.issue(IssueKind::NoOrderingKeys);
        match self.unordered {
            None => issue.clear(),
            Some(SAMPLE) => issue.degrade(format!(
                "the consumer orders by key, but none of the first {SAMPLE} messages from {source:?} had an ordering key, \
                 so they run in any order: have the producer set a key, or order all messages with \
                 `strict_partition_order()`. RabbitMQ's default exchange provides no key, so use `order_by_header` there"
            )),
            Some(_) => {}
        }
    }
}
