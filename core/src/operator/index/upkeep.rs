//! Lets a worker or relay index its queue's dead letters as they accumulate. An operator's first query is then fast,
//! even for a user who may not write.

use std::time::Duration;

use super::refresh::{Cached, Refresh};
use super::segment::SEGMENT_LEN;
use crate::clock::jittered;
use crate::error::StoreError;
use crate::operator::Operator;
use crate::store::queue::{Counts, QueueName};
use crate::store::system_tables::{find, index_queue};

/// The number of added or removed dead letters that is worth a run. A query reads that many in a few milliseconds.
const THRESHOLD: u64 = 4096;
/// The average pause after a run. Each run loads the whole index, which a worker does not keep in memory.
const INTERVAL: Duration = Duration::from_secs(30);

/// When the index of one queue needs the next run.
#[derive(Debug, Default)]
pub(crate) struct Upkeep {
    /// The [`backlog`] that is left when everything is indexed.
    baseline: i64,
    not_before: Duration,
}

/// Returns the number of dead letters minus the number of stored summaries. It is negative after removals.
fn backlog(queue: &QueueName, all: &[Counts]) -> i64 {
    let count = |queue: &QueueName| find(all, queue).map_or(0, Counts::dead_letters);
    count(queue).wrapping_sub(count(&index_queue(queue)).saturating_mul(SEGMENT_LEN as u64)).cast_signed()
}

impl Operator {
    /// Updates the index of `queue` if the statistics of `all` queues show that it is far behind. Otherwise it makes no
    /// store call. It is safe to cancel.
    pub(crate) async fn maintain_index(
        &self,
        queue: &QueueName,
        all: &[Counts],
        upkeep: &mut Upkeep,
    ) -> Result<(), StoreError> {
        let clock = &*self.store.clock;
        if backlog(queue, all).abs_diff(upkeep.baseline) < THRESHOLD || clock.monotonic() < upkeep.not_before
        {
            return Ok(());
        }
        // A new operator, so that a write that was refused earlier is tried again.
        let operator = Self::from_timed(self.store.clone());
        let result = Box::pin(Refresh::new(&operator, queue, all, &mut Cached::default()).maintain()).await;
        // The jitter separates the workers of one queue, which all see the same statistics.
        upkeep.not_before = clock.monotonic().saturating_add(jittered(clock, INTERVAL, 0.5..1.5));
        result?;
        upkeep.baseline = backlog(queue, &self.store.all_counts().await?).min(0);
        Ok(())
    }
}
