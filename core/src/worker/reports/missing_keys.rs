//! Reports a consumer that is to order its messages by key, but whose messages have no key.

use std::sync::atomic::{AtomicU32, Ordering};

use crate::health::{HealthCell, IssueKind};
use crate::message::order_field::OrderField;

/// A few messages without a key are normal.
const SAMPLE: u32 = 100;
/// The count once a message had a key, or if no order was asked for.
const SATISFIED: u32 = u32::MAX;

#[derive(Debug)]
pub(crate) struct MissingKeys {
    health: HealthCell,
    field: Option<OrderField>,
    /// The number of messages so far, none of which had a key.
    unordered: AtomicU32,
}

impl MissingKeys {
    pub(crate) fn new(health: &HealthCell, orders_by_key: bool, field: Option<OrderField>) -> Self {
        let unordered = AtomicU32::new(if orders_by_key { 0 } else { SATISFIED });
        Self { health: health.clone(), field, unordered }
    }

    /// `shares_key` says that the messages of `source` without a key share one.
    pub(crate) fn observe(&self, source: &str, is_ordered: bool, shares_key: bool) {
        let next = |count: u32| {
            (count != SATISFIED).then(|| if is_ordered { SATISFIED } else { SAMPLE.min(count + 1) })
        };
        let Ok(earlier) = self.unordered.try_update(Ordering::Relaxed, Ordering::Relaxed, next) else {
            return;
        };
        let issue = self.health.issue(IssueKind::NoOrderingKeys);
        if is_ordered {
            issue.clear();
        } else if earlier + 1 == SAMPLE {
            issue.degrade(self.describe(source, shares_key));
        }
    }

    fn describe(&self, source: &str, shares_key: bool) -> String {
        let consequence = if shares_key { "run one at a time" } else { "can run out of order" };
        match &self.field {
            Some(OrderField(pointer)) => format!(
                "the consumer orders by the field {pointer:?}, but none of the first {SAMPLE} messages from {source:?} had \
                 a string or number there, so they {consequence}: check the pointer of `order_by_field`"
            ),
            None => format!(
                "the consumer orders by key, but none of the first {SAMPLE} messages from {source:?} had an ordering key, \
                 so they {consequence}: have the producer set a key, or order all messages with \
                 `strict_partition_order()`. RabbitMQ's default exchange provides no key, so use `order_by_header` or \
                 `order_by_field` there"
            ),
        }
    }
}
