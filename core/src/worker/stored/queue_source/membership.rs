//! Keeps a worker in its queue's pool.

use std::time::Duration;

use tokio::sync::Notify;

use super::{InFlightEntries, QueueSource, RETRY_AFTER, lock};
use crate::clock::{jittered, timeout};
use crate::error::StoreError;
use crate::health::QueueIssueKind;

/// How often the membership is renewed. The same call discovers delayed entries that have become due.
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// The longest interval while nothing is due or running. A quarter of the lease applies if that is shorter.
const MAX_IDLE_INTERVAL: Duration = Duration::from_secs(10);
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

impl QueueSource<'_> {
    /// Leaves the pool, so that the next worker need not wait for the reservations to expire.
    pub(crate) async fn release(&self) {
        let InFlightEntries { store, queue, .. } = &*self.in_flight;
        let release = self.holder.release_with(|| async {
            store.queue_store()?.join_pool(self.holder.token, queue, Duration::ZERO).await?;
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

    async fn renew(&self, lease: Duration) -> Result<(), StoreError> {
        let InFlightEntries { queue, taken, schedule, .. } = &*self.in_flight;
        let counts = self.holder.join_pool(queue, lease).await?;
        counts.export_gauges();
        self.fill_level.update(queue, (counts.waiting, counts.bytes));
        if counts.waiting > 0 && !schedule.is_quiet() {
            taken.poll_now.notify_one();
        }
        Ok(())
    }

    /// Joins the pool, notifies `joined`, and then renews the membership.
    pub(super) async fn stay_in_pool(&self, joined: &Notify) -> Result<(), StoreError> {
        let InFlightEntries { store, taken, schedule, .. } = &*self.in_flight;
        let lease = self.shared.flow.policy.rules().lease;
        let mut renew_at = Duration::ZERO;
        loop {
            let now = store.clock.monotonic();
            // An idle member has no reservation to lose. It stays a member so that its queue counts as held.
            let is_idle = taken.is_empty() && schedule.is_quiet();
            if !is_idle || now >= renew_at {
                let renewed = self.issue(QueueIssueKind::Hold).track_store_call(self.renew(lease).await)?;
                renew_at = now;
                if renewed.is_some() {
                    renew_at += MAX_IDLE_INTERVAL.min(lease / 4);
                    joined.notify_one();
                }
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
