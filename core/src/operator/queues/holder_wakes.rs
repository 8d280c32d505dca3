//! Wakes the key of a dead letter that has been redriven or archived, so that its placeholder is checked immediately.
//!
//! This only saves time. After a crash, an error, or beyond the limit of the scan, the placeholder's own poll releases
//! the key.
//!
//! Invariant: A key continues without waiting for the poll, however many keys are held.
//! Tested by `keys_continue_soon_after_their_holders_are_redriven_or_archived`.

use std::collections::HashMap;

use super::blocked::BlockedScan;
use crate::error::StoreError;
use crate::operator::Operator;
use crate::queue_format::entry_id;
use crate::store::queue::{EntryId, QueueName};

/// The order hash of each held key of a queue, by the ID of its dead letter. A dead letter has only a short hash of a key
/// that came from a field or a format, so these are read from the placeholders.
#[derive(Default)]
pub(crate) struct HeldOrders(HashMap<EntryId, u64>);

impl HeldOrders {
    /// Reads the held keys of `queue`, for an action on `count` of its dead letters.
    pub(crate) async fn read(operator: &Operator, queue: &QueueName, count: usize) -> Self {
        let mut orders = Self::default();
        if let Err(error) = orders.add_all(BlockedScan::for_holders(operator, queue, count)).await {
            tracing::debug!(queue = queue.as_str(), %error, "the held keys can't be read");
        }
        orders
    }

    async fn add_all(&mut self, mut scan: BlockedScan<'_>) -> Result<(), StoreError> {
        while let Some(page) = scan.next().await? {
            // A relay checks all of its placeholders together.
            for first in page.iter().filter(|first| first.is_placeholder() && !first.is_for_destination()) {
                // The dead letter of a message without an ID can be that of a successor.
                let ids = [Some(first.listed.id), first.claimed_key.as_ref().map(entry_id)];
                self.0.extend(ids.into_iter().flatten().map(|id| (id, first.order())));
            }
        }
        Ok(())
    }

    /// Returns the order hash of the key that this dead letter holds.
    pub(crate) fn get(&self, dead_letter: EntryId) -> Option<u64> {
        self.0.get(&dead_letter).copied()
    }
}

impl Operator {
    /// Call this when the dead letters that held these keys are resolved.
    pub(crate) async fn wake_held_keys(&self, queue: &QueueName, orders: Vec<u64>) {
        if let Err(error) = self.wake_keys(queue, orders).await {
            tracing::debug!(queue = queue.as_str(), %error, "the keys of resolved dead letters can't be woken");
        }
    }
}
