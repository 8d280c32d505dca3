//! Gives each assigned partition the capacity for up to two full batches, and reports a limit that allows none.

use einmal::__private::BatchNeeds;
use einmal::__private::quota::Amount;
use einmal::worker::{Lanes, Limits, WorkerConfig};

use crate::offsets::partition::Partition;

/// A shared limit that partitions with their own capacity never approach.
const UNSHARED: usize = 10_000_000;

/// The batches of a worker that forms them within each partition.
#[derive(Debug)]
pub(crate) struct PartitionBatches {
    needs: BatchNeeds,
    limits: Limits,
    lanes: Lanes,
    has_warned: bool,
}

impl PartitionBatches {
    pub(crate) const fn new(needs: BatchNeeds, worker: WorkerConfig) -> Self {
        Self { needs, limits: worker.limits, lanes: worker.lanes, has_warned: false }
    }

    /// Returns the limits that this many partitions share, and the number of deliveries that each has to itself.
    pub(crate) fn divide(&self, partitions: usize) -> (Limits, Option<usize>) {
        let size = self.needs.size;
        let default = Limits::default();
        if !self.needs.follows_partitions || size.saturating_mul(partitions) > self.limits.deliveries {
            (self.limits, None)
        } else if self.needed(partitions) <= default.deliveries {
            (Limits { deliveries: default.deliveries, ..self.limits }, None)
        } else if self.lanes == Lanes::Key {
            // The backlog of a stuck key must be offloaded, or it would take all the capacity of its partition.
            let deliveries = self.needed(partitions).saturating_mul(2).min(self.limits.deliveries);
            (Limits { deliveries, ..self.limits }, None)
        } else {
            // A stuck partition then holds nothing that another needs, so only bytes are a reason to offload.
            // Offloaded messages return a few at a time, which would break up the batches of a slow handler.
            let own = size.saturating_mul(2).min(self.limits.deliveries / partitions.max(1));
            (Limits { deliveries: UNSHARED, waiting: UNSHARED, ..self.limits }, Some(own))
        }
    }

    /// Partitions leave one share free, and slow ones also leave an eighth of the limit.
    const fn needed(&self, partitions: usize) -> usize {
        self.needs.size.saturating_mul(partitions + 1 + partitions / 7)
    }

    /// Records that `partition`, one of `partitions`, has more messages but may not take them.
    pub(crate) fn record_refusal(&mut self, partition: &Partition, partitions: usize) {
        let Amount { messages, bytes } = partition.in_flight();
        let size = self.needs.size;
        if self.has_warned || messages == 0 || messages >= size {
            return;
        }
        // Below its share, a partition only waits for the others to finish their batches.
        let fix = if messages >= self.divide(partitions).0.deliveries / (partitions + 1) {
            format!("`limits.deliveries`: raise that limit to {}", self.needed(partitions))
        } else if bytes >= self.limits.bytes / (partitions + 1) {
            "`limits.bytes`: raise that limit".to_owned()
        } else {
            return;
        };
        self.has_warned = true;
        tracing::warn!(
            topic = &*partition.tp.topic,
            "batches can't reach {size} messages, because {partitions} partitions share {fix}, or lower `batch`"
        );
    }
}
