//! Derives the limits that a batch size needs, and warns of those that keep a batch from filling.
//!
//! `limits.bytes` is never derived, because it protects the process's memory.

use super::Chosen;
use crate::handler::Run;
use crate::policy::Policy;
use crate::store::DedupStore;
use crate::worker::{Lanes, Limits};

/// One batch fills while another runs.
const BATCHES_IN_FLIGHT: usize = 2;
/// Each partition fills a batch of its own, up to these totals.
const MAX_PARTITION_BATCHES: usize = 64;
const MAX_DERIVED_DELIVERIES: usize = 100_000;

/// For adapters: the batch size that the user has set for a batch handler.
#[derive(Clone, Copy, Debug)]
pub struct BatchNeeds {
    /// The maximum number of messages in a batch.
    pub size: usize,
    /// The value to which the adapter's limits on unsettled messages are raised, unless the user has set them.
    in_flight: usize,
    /// Whether each partition fills batches of its own.
    pub is_per_partition: bool,
    /// Whether `limits.deliveries` is a ceiling, of which the adapter uses only what its partitions need.
    pub follows_partitions: bool,
}

/// For adapters: returns `None` unless the handler takes batches of a size that the user has set.
#[must_use]
pub const fn batch_needs<L>(chosen: &Chosen<L>) -> Option<BatchNeeds> {
    chosen.batch_needs
}

impl<L> Chosen<L> {
    pub(super) fn fit_batches(&mut self, handler: &dyn Run, store: &dyn DedupStore, has_partitions: bool) {
        // With the default policy, a handler that only shares transactions has no batch size.
        if self.policy.set.batch.is_none() || handler.batch(&Policy::default()).is_none() {
            return;
        }
        // An embedded store limits the size of a transaction, so a larger batch would fail and be bisected.
        let is_embedded_tx = handler.uses_transactions() && !store.capabilities().shared;
        let derives = !is_embedded_tx;
        let size = self.policy.batch().0;
        let limits = &mut self.worker.limits;
        let default = Limits::default();
        let derives_deliveries = derives && self.choices.deliveries.is_none();
        let is_per_partition = self.worker.lanes == Lanes::Partition || self.choices.orders_by_key();
        let follows_partitions = derives_deliveries && has_partitions && is_per_partition;
        if derives_deliveries {
            let batches = if follows_partitions { MAX_PARTITION_BATCHES } else { BATCHES_IN_FLIGHT };
            limits.deliveries = (batches * size).clamp(default.deliveries, MAX_DERIVED_DELIVERIES);
            if self.choices.waiting.is_none() {
                limits.waiting = limits.deliveries * default.waiting / default.deliveries;
            }
        }
        let in_flight = if derives { (BATCHES_IN_FLIGHT * size).min(limits.deliveries) } else { 0 };
        self.batch_needs = Some(BatchNeeds { size, in_flight, is_per_partition, follows_partitions });
        let fix = match is_embedded_tx {
            true => {
                "lower `batch`, because an embedded store's transaction has at most 1,024 reads and writes"
            }
            false => "raise that limit, or lower `batch`",
        };
        let limit = limits.deliveries;
        self.warn_if_capped("limits.deliveries", limit, fix);
    }

    fn warn_if_capped(&self, setting: &str, limit: usize, fix: &str) {
        if let Some(BatchNeeds { size, .. }) = self.batch_needs.filter(|batch| limit < batch.size) {
            tracing::warn!(
                scope = self.settings.scope.as_ref().map(display),
                "batches can't reach {size} messages, because `{setting}` is {limit}: {fix}"
            );
        }
    }
}

/// For adapters: returns the value to use for their `setting`, which limits the unsettled messages to `limit`. If it
/// `is_set` by the user, it stays, and is reported if it is below the batch size.
#[must_use]
pub fn fit_to_batches<L>(chosen: &Chosen<L>, setting: &str, limit: usize, is_set: bool) -> usize {
    let limit = chosen.batch_needs.filter(|_| !is_set).map_or(limit, |batch| limit.max(batch.in_flight));
    if is_set || limit < chosen.worker.limits.deliveries {
        chosen.warn_if_capped(setting, limit, "raise that limit, or lower `batch`");
    }
    limit
}
