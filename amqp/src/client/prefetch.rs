//! Adapts the prefetch count to the broker's consumer timeout.
//!
//! The consumer timeout also runs for messages that wait in the prefetch buffer. So after a timeout the prefetch is
//! reduced, and it grows back towards the configured value when the worker speeds up.
//!
//! Two related decisions share the window's state and its lock: `retries` limits the slots that waiting retries hold,
//! and `delivery_limit` tracks the deliveries for which another requeue would be the last.

mod delivery_limit;
mod retries;

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

pub(crate) use self::retries::RetryWait;
use self::retries::WaitingRetries;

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
    /// Whether ordered messages were waiting for a retry when the last channel ended.
    was_blocked: bool,
    retries: WaitingRetries,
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
            was_blocked: false,
            retries: WaitingRetries::default(),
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

    pub(crate) fn set_timeout(&self, timeout: Duration) {
        self.lock().timeout = timeout;
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.lock().timeout
    }

    pub(crate) fn record_blocked(&self, was_blocked: bool) {
        self.lock().was_blocked = was_blocked;
    }

    /// Records that the consumer timeout expired, and returns the reduced prefetch count for the next channel.
    pub(crate) fn record_timeout(&self, timeout: Duration) -> u16 {
        let mut state = self.lock();
        state.timeout = timeout;
        state.requeued = state.requeued.max(state.current);
        state.current = match state.settled {
            // The timeout would expire again, and a quorum queue puts a returned part of its backlog behind the rest.
            _ if state.was_blocked => state.current,
            // No message was settled, so there is no rate to go by.
            0 => state.current.div_ceil(2),
            _ => state.sustainable_size().min(state.current),
        };
        state.current
    }

    /// Increases the prefetch count if the worker can handle at least twice as many messages, and returns whether it
    /// did. The new count takes effect on the next channel. Each call also starts a new measurement of the rate.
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
    async fn prefetch_stays_if_a_retry_has_caused_the_timeout() {
        let window = PrefetchWindow::new(100, SECOND * 1800);
        window.record_blocked(true);
        assert_eq!(window.record_timeout(SECOND * 1800), 100);
    }
}
