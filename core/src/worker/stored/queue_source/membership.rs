//! Keeps a worker in its queue's pool, or else renews its leases on shards.

use std::time::Duration;

use super::{InFlightEntries, QueueSource, RETRY_AFTER, Role, lock};
use crate::clock::{jittered, timeout};
use crate::error::StoreError;
use crate::health::QueueIssueKind;
use crate::store::queue::Counts;

/// How often leases are renewed. The same call discovers delayed entries that have become due.
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// The longest interval while nothing is due or running. A quarter of the lease applies if that is shorter.
const MAX_IDLE_INTERVAL: Duration = Duration::from_secs(10);
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

impl QueueSource<'_> {
    /// Releases all shards and reservations, so that the next worker need not wait for their leases to expire.
    pub(crate) async fn release(&self) {
        let InFlightEntries { store, queue, .. } = &*self.in_flight;
        let release = self.holder.release_with(|| async {
            store.queue_store()?.release(self.holder.token, queue, None).await?;
            if self.may_join_pool() {
                store.queue_store()?.join_pool(self.holder.token, queue, Duration::ZERO).await?;
            }
            self.arrivals.notify_one();
            Ok(())
        });
        if !matches!(timeout(&*store.clock, RELEASE_TIMEOUT, release).await, Some(Ok(()))) {
            tracing::warn!(
                queue = queue.as_str(),
                "the queue could not be released; the next worker may have to wait for its lease to end"
            );
        }
    }

    fn may_join_pool(&self) -> bool {
        self.role == Role::Jobs || self.is_durable()
    }

    /// Renews the membership in the pool, or else the shard leases. `held` is the number of shards that this worker
    /// has, or `None` if it is not registered as a holder.
    async fn renew(&self, lease: Duration, held: &mut Option<usize>) -> Result<(), StoreError> {
        let InFlightEntries { store, queue, taken, schedule, .. } = &*self.in_flight;
        let pool = if self.may_join_pool() { self.holder.join_pool(queue, lease).await? } else { None };
        let is_pooled = pool.is_some() || self.is_durable();
        let has_changed = taken.set_pooled(is_pooled) != is_pooled;
        if let Some(counts) = pool {
            self.report_counts(&counts, (counts.waiting > 0 && !schedule.is_quiet()) || has_changed);
            if held.is_some() {
                lock(&self.shards).clear();
                store.call(store.queue_store()?.release(self.holder.token, queue, None)).await?;
                *held = None;
            }
            return Ok(());
        }
        if is_pooled {
            // Another worker holds shards, which would not keep the order of this worker's entries.
            taken.poll_now.notify_one();
            return Ok(());
        }
        let Some(assignment) = self.holder.hold(vec![(queue.clone(), lease)]).await?.pop() else {
            return Ok(());
        };
        if held.replace(assignment.leases.len()) != Some(0) && assignment.leases.is_empty() {
            tracing::info!(
                queue = queue.as_str(),
                ?lease,
                "another worker holds the queue; this one joins it, or takes over after its lease"
            );
        }
        let (surplus, retained): (Vec<_>, Vec<_>) =
            assignment.leases.into_iter().partition(|lease| lease.surplus);
        *lock(&self.shards) = retained.iter().map(|lease| lease.shard).collect();
        self.report_counts(&assignment.counts, assignment.due);
        if !surplus.is_empty() {
            let numbers = surplus.iter().map(|lease| lease.shard.number).collect();
            store.call(store.queue_store()?.release(self.holder.token, queue, Some(numbers))).await?;
        }
        Ok(())
    }

    fn report_counts(&self, counts: &Counts, may_be_due: bool) {
        counts.export_gauges();
        self.fill_level.update(&self.in_flight.queue, (counts.waiting, counts.bytes));
        if may_be_due {
            self.in_flight.taken.poll_now.notify_one();
        }
    }

    pub(super) async fn renew_leases(&self) -> Result<(), StoreError> {
        let InFlightEntries { store, taken, schedule, .. } = &*self.in_flight;
        let lease = self.shared.flow.policy.rules().lease;
        let mut held = None;
        let mut renew_at = Duration::ZERO;
        loop {
            let now = store.clock.monotonic();
            // An idle member has no reservation to lose. It stays a member so that its queue counts as held.
            let is_idle = taken.is_pooled() && taken.is_empty() && schedule.is_quiet();
            if !is_idle || now >= renew_at {
                let renewed =
                    self.issue(QueueIssueKind::Hold).track_store_call(self.renew(lease, &mut held).await)?;
                renew_at = renewed.map_or(now, |()| now + MAX_IDLE_INTERVAL.min(lease / 4));
            }
            self.report_finish_error();
            // The jitter spreads out workers that started together.
            store.clock.sleep(jittered(&*store.clock, RENEW_INTERVAL.min(lease / 8), 1.0..1.1)).await;
        }
    }

    fn report_finish_error(&self) {
        let InFlightEntries { store, queue, finish_error, .. } = &*self.in_flight;
        let now = store.clock.monotonic();
        let mut last = lock(finish_error);
        last.take_if(|(at, _)| now >= *at + 5 * RETRY_AFTER);
        let reason = last.as_ref().map(|(_, error)| {
            format!("entries can't be removed from the queue {:?}, and are retried: {error}", queue.as_str())
        });
        self.issue(QueueIssueKind::Finish).set_degraded(reason);
    }
}
