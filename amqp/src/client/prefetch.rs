//! Adapts the prefetch count to the broker's consumer timeout, and limits how many prefetch slots are held by
//! messages that wait for a retry. It also tracks which deliveries are close to the delivery limit.
//!
//! The consumer timeout also runs for messages that wait in the prefetch buffer. So after a timeout the prefetch is
//! reduced, and it grows back towards the configured value when the worker speeds up.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// How long a message that waits for its retry may hold its prefetch slot when slots are scarce.
const MAX_HOLD_WHEN_CROWDED: Duration = Duration::from_secs(1);

/// The current prefetch count and the measurements that determine it.
#[derive(Debug)]
pub(crate) struct PrefetchWindow(Mutex<WindowState>);

#[derive(Debug)]
struct WindowState {
    /// The configured prefetch.
    max: u16,
    current: u16,
    /// The broker's consumer timeout.
    timeout: Duration,
    /// The number of messages settled since `since`.
    settled: u64,
    since: Instant,
    /// How many of the messages that the broker requeued after a consumer timeout are still unsettled. A quorum queue
    /// puts newly returned messages behind them, so resubscribing now would break the order.
    requeued: u16,
    /// The number of messages that wait for their retry in this process.
    waiting: usize,
    /// The number of retries that had to give up their slot since the last call of `was_crowded`.
    displaced: usize,
    /// The tags of the deliveries in flight that are close to the delivery limit.
    at_risk: BTreeSet<u64>,
}

impl WindowState {
    /// Returns how many messages are settled in half of the consumer timeout, at the recent rate.
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "it saturates")]
    fn sustainable_size(&self) -> u16 {
        let rate = self.settled as f64 / self.since.elapsed().as_secs_f64().max(0.001);
        ((rate * self.timeout.as_secs_f64() / 2.0) as u16).clamp(1, self.max)
    }

    fn reset_rate(&mut self) {
        (self.settled, self.since) = (0, Instant::now());
    }
}

impl PrefetchWindow {
    pub(crate) fn new(max: u16, timeout: Duration) -> Self {
        Self(Mutex::new(WindowState {
            max,
            current: max,
            timeout,
            settled: 0,
            since: Instant::now(),
            requeued: 0,
            waiting: 0,
            displaced: 0,
            at_risk: BTreeSet::new(),
        }))
    }

    fn lock(&self) -> MutexGuard<'_, WindowState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Resets the measurements for a new channel, and returns its prefetch count.
    pub(crate) fn start_channel(&self) -> u16 {
        let mut state = self.lock();
        state.at_risk.clear();
        state.reset_rate();
        state.current
    }

    pub(crate) fn record_settled(&self, tags: impl Iterator<Item = u64>) {
        let mut state = self.lock();
        for tag in tags {
            state.settled += 1;
            state.requeued = state.requeued.saturating_sub(1);
            state.at_risk.remove(&tag);
        }
    }

    /// Records a delivery that is close to the delivery limit.
    pub(crate) fn mark_at_risk(&self, tag: u64) {
        self.lock().at_risk.insert(tag);
    }

    /// Returns whether a delivery in flight is close to the delivery limit.
    pub(crate) fn has_at_risk(&self) -> bool {
        !self.lock().at_risk.is_empty()
    }

    pub(crate) fn set_timeout(&self, timeout: Duration) {
        self.lock().timeout = timeout;
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.lock().timeout
    }

    /// Records that the consumer timeout expired, and returns the reduced prefetch count for the next channel.
    pub(crate) fn record_timeout(&self, timeout: Duration) -> u16 {
        let mut state = self.lock();
        state.timeout = timeout;
        state.requeued = state.requeued.max(state.current);
        state.current = match state.settled {
            // No message was settled, so there is no rate to go by.
            0 => state.current.div_ceil(2),
            _ => state.sustainable_size().min(state.current),
        };
        state.current
    }

    /// Increases the prefetch count if the worker can handle at least twice as many messages, and returns whether it
    /// did. The new count takes effect on the next channel. Called every few seconds.
    pub(crate) fn widen(&self) -> bool {
        let mut state = self.lock();
        let sustainable_size = state.sustainable_size();
        let can_grow =
            state.requeued == 0 && state.at_risk.is_empty() && sustainable_size / 2 >= state.current;
        if can_grow {
            state.current = sustainable_size;
        }
        state.reset_rate();
        can_grow
    }

    /// Decides where a message waits for a retry after `delay`, given that it was delivered `age` ago.
    ///
    /// Returns `None` if it can wait in this process. Otherwise returns how long it may stay before it must be
    /// republished to the end of its queue, because slots are scarce or the consumer timeout would expire.
    pub(crate) fn max_hold(&self, age: Duration, delay: Duration) -> Option<Duration> {
        let mut state = self.lock();
        if (state.waiting + 1) * 2 > state.current.into() {
            state.displaced += 1;
            return Some(MAX_HOLD_WHEN_CROWDED.min(delay));
        }
        let left = (state.timeout / 2).saturating_sub(age);
        (delay > left).then_some(left)
    }

    /// Counts a message as waiting in this process until the returned guard is dropped.
    pub(crate) fn wait(self: &Arc<Self>) -> RetryWait {
        self.lock().waiting += 1;
        RetryWait(Arc::clone(self))
    }

    /// Returns whether waiting retries have used all slots since the last call, concurrently or in turn.
    pub(crate) fn was_crowded(&self) -> bool {
        let mut state = self.lock();
        state.waiting + std::mem::take(&mut state.displaced) >= state.current.into()
    }
}

/// See [`PrefetchWindow::wait`].
#[derive(Debug)]
pub(crate) struct RetryWait(Arc<PrefetchWindow>);

impl Drop for RetryWait {
    fn drop(&mut self) {
        self.0.lock().waiting -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn prefetch_adapts_to_the_messages_settled_in_half_the_consumer_timeout() {
        let window = PrefetchWindow::new(100, SECOND * 1800);
        assert_eq!(window.start_channel(), 100);
        tokio::time::advance(SECOND * 10).await;
        window.record_settled(0..20);
        assert_eq!(window.record_timeout(SECOND * 10), 10);
        assert_eq!(window.start_channel(), 10);
        // The rate is unchanged.
        tokio::time::advance(SECOND * 5).await;
        window.record_settled(0..10);
        assert!(!window.widen());
        tokio::time::advance(SECOND * 5).await;
        window.record_settled(0..30);
        assert!(!window.widen(), "the prefetch must not grow before all requeued messages are settled");
        tokio::time::advance(SECOND * 10).await;
        window.record_settled(0..60);
        assert!(window.widen());
        assert_eq!(window.start_channel(), 30);
        // Without a measured rate, the prefetch is halved.
        assert_eq!(window.record_timeout(SECOND * 10), 15);
        assert!(!window.widen());
    }

    #[tokio::test(start_paused = true)]
    async fn message_near_its_delivery_limit_is_at_risk_until_it_is_settled() {
        let window = PrefetchWindow::new(100, SECOND * 1800);
        window.mark_at_risk(7);
        window.record_settled(1..7);
        assert!(window.has_at_risk());
        window.record_settled(7..8);
        assert!(!window.has_at_risk());
    }

    #[tokio::test(start_paused = true)]
    async fn retries_hold_at_most_half_the_prefetch_and_half_the_consumer_timeout() {
        let window = Arc::new(PrefetchWindow::new(4, SECOND * 60));
        assert_eq!(window.max_hold(SECOND, SECOND * 20), None);
        assert_eq!(window.max_hold(SECOND * 10, SECOND * 300), Some(SECOND * 20));
        assert_eq!(window.max_hold(SECOND * 100, SECOND * 10), Some(Duration::ZERO));
        let waiting = [window.wait(), window.wait()];
        assert_eq!(window.max_hold(SECOND, SECOND * 20), Some(MAX_HOLD_WHEN_CROWDED));
        assert!(!window.was_crowded());
        let more = [window.wait(), window.wait()];
        assert!(window.was_crowded());
        drop((waiting, more));
        assert_eq!(window.max_hold(SECOND, SECOND * 20), None);
    }
}
