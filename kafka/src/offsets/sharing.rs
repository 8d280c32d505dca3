//! Decides how much of the worker's capacity each partition may use.
//!
//! Invariant: Stuck partitions hold no capacity that others need.
//! Tested by `healthy_partition_runs_beside_199_stuck_ones_which_complete_after_a_rebalance`.

use einmal::__private::quota::{Amount, Quota, Scheduler, Standing};
use einmal::worker::{Lanes, WorkerConfig};

use crate::offsets::partition::Partition;

/// Waiting deliveries are offloaded while the worker's limit divided by this number is in use.
const CROWDED_DIVISOR: usize = 4;
/// An offloaded delivery still takes some memory. Beyond this multiple of the worker's limit, a partition may have
/// only as many unsettled deliveries as it needs to run at full speed.
const OFFLOADED_FACTOR: usize = 16;

/// A snapshot of the partitions' usage, for one round of decisions.
pub(crate) struct Sharing {
    /// `None` for a custom consumer loop, which has no limit and does not offload.
    worker: Option<WorkerConfig>,
    /// The limit on the deliveries of each partition, if it has capacity of its own.
    per_partition: Option<usize>,
    all: Quota,
    /// The same usage as in `all`, for partitions that grow beyond their quota to fill handler slots.
    extended: Scheduler,
    /// The usage of the slow partitions, which together never take the reserve.
    slow: Scheduler,
    offloaded: usize,
    partitions: usize,
}

impl Sharing {
    pub(crate) fn new<'a>(
        worker: Option<WorkerConfig>,
        per_partition: Option<usize>,
        partitions: impl Iterator<Item = &'a Partition>,
    ) -> Self {
        let limit = worker.map_or_else(Amount::default, |WorkerConfig { limits, .. }| Amount {
            messages: limits.deliveries,
            bytes: limits.bytes,
        });
        let all = Quota::new(limit);
        let empty = Scheduler::new(limit);
        let mut sharing =
            Self { worker, per_partition, all, extended: empty, slow: empty, offloaded: 0, partitions: 0 };
        for partition in partitions {
            sharing.take(partition, partition.in_flight());
            sharing.offloaded += partition.offloaded.len();
            sharing.partitions += 1;
        }
        sharing
    }

    pub(crate) fn take(&mut self, partition: &Partition, amount: Amount) {
        self.all.changed(Amount::default(), amount);
        self.extended.take(amount);
        if partition.is_slow() {
            self.slow.take(amount);
        }
    }

    /// Returns whether the partition may have one more delivery in the worker's memory.
    pub(crate) fn may_load(&self, partition: &Partition) -> bool {
        let Some(WorkerConfig { lanes, limits, .. }) = self.worker else { return true };
        let usage = partition.in_flight();
        // Offloaded content may always return, and holds back new deliveries itself.
        if self.per_partition.is_some_and(|limit| usage.messages >= limit) && partition.offloaded.is_empty() {
            return false;
        }
        if self.partitions == 1 {
            return self.all.may_take(usage, true);
        }
        let may_fill_slot = || {
            lanes != Lanes::Partition
                && self.all.used().messages < limits.handlers
                && self.extended.may_take(Standing::Backlogged, 1)
        };
        (self.all.may_take(usage, false) || may_fill_slot())
            && (!partition.is_slow() || self.slow.may_take(Standing::Backlogged, 1))
    }

    /// Returns whether the partition must settle offloaded deliveries before it gets new ones.
    pub(crate) fn is_held_back(&self, partition: &Partition) -> bool {
        let Some(WorkerConfig { lanes, limits, .. }) = self.worker else { return false };
        let offloaded = partition.offloaded.len();
        (lanes == Lanes::Partition && offloaded > 0)
            || (self.offloaded >= OFFLOADED_FACTOR * limits.deliveries
                && offloaded + partition.in_flight().messages
                    >= limits.handlers.max(limits.deliveries / CROWDED_DIVISOR))
    }

    /// Returns whether the worker should offload the deliveries that only wait. That is the case whenever a request
    /// for offloaded content could be refused, because the request would otherwise wait forever.
    pub(crate) fn is_crowded(&self) -> bool {
        let Some(WorkerConfig { lanes, limits, .. }) = self.worker else { return false };
        let used = self.all.used();
        let is_one_lane = lanes == Lanes::Partition && self.partitions == 1;
        (!is_one_lane || self.offloaded > 0)
            && (used.messages >= (limits.deliveries / CROWDED_DIVISOR).min(limits.waiting)
                || used.bytes >= limits.bytes / CROWDED_DIVISOR)
    }
}
