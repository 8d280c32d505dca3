//! Makes failed messages due early: all when the worker starts, which may deploy a fix, and two for each successful
//! retry, which may be the end of an outage. Keys with the same error go first.

use std::sync::Arc;
use std::time::Duration;

use crate::error::StoreError;
use crate::flow::Flow;
use crate::flow::outcome::retries::resolve::EarlyRetries;
use crate::policy::Backoff;
use crate::store::queue::{QueueStore, Wake};
use crate::store::timed::{QUEUE_TIMEOUT, TimedStore};

/// The most keys in one call to the store.
const PAGE: usize = 2000;
const KEYS_PER_RECOVERY: usize = 2;
/// Successes are collected for this long, so that they share a call.
const WAKE_INTERVAL: Duration = Duration::from_millis(50);
const COUNT_INTERVAL: Duration = Duration::from_secs(10);
/// The pause after all keys have been woken once. Otherwise every transient failure would retry a poison message.
const PAUSE: Backoff = Backoff::doubling(Duration::from_secs(2), Duration::from_secs(60));

struct Waker<'a> {
    flow: &'a Flow,
    store: &'a TimedStore,
    queue: &'a dyn QueueStore,
    count_at: Duration,
    /// The keys that were woken since the last pause.
    woken: u64,
    /// The most keys that were blocked since then.
    blocked: u64,
    pause: Duration,
    paused_until: Duration,
}

/// Runs until it is dropped. It writes nothing unless a key is blocked.
pub(in crate::worker) async fn run(flow: &Flow) {
    let store = &TimedStore::new(flow.client.store.inner(), Arc::clone(&flow.clock), QUEUE_TIMEOUT);
    let Some(queue) = store.queue() else { return };
    let mut waker = Waker {
        flow,
        store,
        queue,
        count_at: Default::default(),
        woken: Default::default(),
        blocked: Default::default(),
        pause: Default::default(),
        paused_until: Default::default(),
    };
    while waker.wake_all().await.is_err_and(|error| error.is_retryable()) {
        flow.clock.sleep(PAUSE.initial).await;
    }
    loop {
        flow.schedule.tried.notified().await;
        let pause = waker.step().await.unwrap_or_else(|error| {
            tracing::debug!(%error, "waiting messages can't be made due early");
            PAUSE.initial
        });
        flow.clock.sleep(pause).await;
    }
}

impl Waker<'_> {
    async fn count(&mut self) -> Result<u64, StoreError> {
        let count = self.store.call(self.queue.count_blocked_keys(&self.flow.queue)).await?;
        self.flow.schedule.set_blocked_keys(count);
        self.count_at = self.flow.clock.monotonic() + COUNT_INTERVAL;
        Ok(count)
    }

    async fn wake(&self, keys: Wake) -> Result<u64, StoreError> {
        let woken = self.store.call(self.queue.wake(&self.flow.queue, keys)).await?;
        if woken > 0 {
            self.flow.schedule.expect_due(Duration::ZERO);
        }
        Ok(woken)
    }

    async fn wake_all(&mut self) -> Result<(), StoreError> {
        if self.count().await? == 0 || self.flow.retries.early_retries == EarlyRetries::Never {
            return Ok(());
        }
        let mut after = None;
        loop {
            let page = self.store.call(self.queue.blocked_keys(&self.flow.queue, after, PAGE)).await?;
            self.wake(Wake::Failed(page.orders)).await?;
            after = page.next;
            if after.is_none() {
                return Ok(());
            }
        }
    }

    /// Returns how long to wait before the next step.
    async fn step(&mut self) -> Result<Duration, StoreError> {
        let flow = self.flow;
        let now = self.flow.clock.monotonic();
        if now >= self.count_at {
            self.count().await?;
        }
        if now < self.paused_until {
            // The successes during the pause take effect after it.
            flow.schedule.tried.notify_one();
            return Ok((self.paused_until - now).min(COUNT_INTERVAL));
        }
        let wanted = flow.schedule.take_recoveries().saturating_mul(KEYS_PER_RECOVERY).min(PAGE);
        if wanted == 0 || flow.retries.early_retries != EarlyRetries::Always {
            return Ok(WAKE_INTERVAL);
        }
        let related = flow.schedule.recent().take_related(wanted, now);
        let mut woken = if related.is_empty() { 0 } else { self.wake(Wake::Failed(related)).await? };
        if let others @ 1.. = wanted.saturating_sub(usize::try_from(woken).unwrap_or(wanted)) {
            woken += self.wake(Wake::Soonest(others)).await?;
        }
        if woken == 0 && self.woken == 0 {
            // The store may have read many postponed keys to find none.
            return Ok(PAUSE.initial / 2);
        }
        self.woken += woken;
        self.blocked = self.blocked.max(flow.schedule.blocked_keys().into());
        if woken < wanted as u64 || self.woken >= self.blocked {
            let is_new_incident = now >= self.paused_until + 2 * PAUSE.max;
            self.pause = if is_new_incident { PAUSE.initial } else { PAUSE.after(self.pause) };
            (self.woken, self.blocked, self.paused_until) = (0, 0, now + self.pause);
        }
        Ok(WAKE_INTERVAL)
    }
}
