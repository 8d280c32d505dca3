//! How many messages the broker may hand out at once: as many as the settings say, and fewer after trouble.
//!
//! What is handed out and waits for its turn costs something: the broker takes it back when it was not acknowledged in
//! time.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// How long a message that waits for its retry keeps its place while others want it.
const CROWDED_HOLD: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct PrefetchWindow(Mutex<WindowState>);

#[derive(Debug)]
struct WindowState {
    /// What the settings say.
    max: u16,
    current: u16,
    /// After which the broker takes back what is not acknowledged.
    timeout: Duration,
    /// How many were settled since then.
    settled: u64,
    since: Instant,
    /// How many are left of those that the broker took back. A quorum queue puts what comes back behind them: a new
    /// consumer would break the order.
    requeued: u16,
    /// How many wait for their retry here.
    waiting: usize,
    /// How many had to leave their place to others since the last look.
    displaced: usize,
    /// The tags of what is out and has few deliveries left.
    at_risk: BTreeSet<u64>,
}

impl WindowState {
    /// So many are settled in half of the broker's time, at the pace of late.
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
        let (current, settled, since) = (max, 0, Instant::now());
        Self(Mutex::new(WindowState {
            max,
            current,
            timeout,
            settled,
            since,
            requeued: 0,
            waiting: 0,
            displaced: 0,
            at_risk: BTreeSet::new(),
        }))
    }

    fn lock(&self) -> MutexGuard<'_, WindowState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// For a new consumer.
    pub(crate) fn open(&self) -> u16 {
        let mut state = self.lock();
        state.at_risk.clear();
        state.reset_rate();
        state.current
    }

    pub(crate) fn settled(&self, tags: impl Iterator<Item = u64>) {
        let mut state = self.lock();
        for tag in tags {
            state.settled += 1;
            state.requeued = state.requeued.saturating_sub(1);
            state.at_risk.remove(&tag);
        }
    }

    /// A message was delivered that has few deliveries left.
    pub(crate) fn at_risk(&self, tag: u64) {
        self.lock().at_risk.insert(tag);
    }

    /// Whether one is out that has few left.
    pub(crate) fn has_at_risk(&self) -> bool {
        !self.lock().at_risk.is_empty()
    }

    /// The broker's time, where it is known better.
    pub(crate) fn learn(&self, timeout: Duration) {
        self.lock().timeout = timeout;
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.lock().timeout
    }

    /// The broker took messages back since they were out for this long: how many the next consumer takes.
    pub(crate) fn timed_out(&self, timeout: Duration) -> u16 {
        let mut state = self.lock();
        state.timeout = timeout;
        state.requeued = state.requeued.max(state.current);
        state.current = match state.settled {
            // Nothing says which number fits.
            0 => state.current.div_ceil(2),
            _ => state.sustainable_size().min(state.current),
        };
        state.current
    }

    /// Whether more would do by now: then a new consumer has them. Asked every few seconds.
    pub(crate) fn widen(&self) -> bool {
        let mut state = self.lock();
        let sustainable_size = state.sustainable_size();
        let more = state.requeued == 0 && state.at_risk.is_empty() && sustainable_size / 2 >= state.current;
        if more {
            state.current = sustainable_size;
        }
        state.reset_rate();
        more
    }

    /// A message that is out for `age` is to come again after `delay`. `None`: it can wait here. Else how long it may,
    /// before it must go to the end of its queue: others want its place, or the broker would take it back.
    pub(crate) fn hold(&self, age: Duration, delay: Duration) -> Option<Duration> {
        let mut state = self.lock();
        if (state.waiting + 1) * 2 > state.current.into() {
            state.displaced += 1;
            return Some(CROWDED_HOLD.min(delay));
        }
        let left = (state.timeout / 2).saturating_sub(age);
        (delay > left).then_some(left)
    }

    /// Counts a message that waits here, until that is dropped.
    pub(crate) fn wait(self: &Arc<Self>) -> RetryWait {
        self.lock().waiting += 1;
        RetryWait(Arc::clone(self))
    }

    /// Whether those that wait have taken all places since this was last asked, at once or in turn.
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
        assert_eq!(window.open(), 100);
        tokio::time::advance(SECOND * 10).await;
        window.settled(0..20);
        assert_eq!(window.timed_out(SECOND * 10), 10);
        assert_eq!(window.open(), 10);
        // The same pace.
        tokio::time::advance(SECOND * 5).await;
        window.settled(0..10);
        assert!(!window.widen());
        tokio::time::advance(SECOND * 5).await;
        window.settled(0..30);
        assert!(!window.widen(), "not before all are through that were taken back");
        tokio::time::advance(SECOND * 10).await;
        window.settled(0..60);
        assert!(window.widen());
        assert_eq!(window.open(), 30);
        // Nothing to measure by.
        assert_eq!(window.timed_out(SECOND * 10), 15);
        assert!(!window.widen());
    }

    #[tokio::test(start_paused = true)]
    async fn message_near_its_delivery_limit_is_at_risk_until_it_is_settled() {
        let window = PrefetchWindow::new(100, SECOND * 1800);
        window.at_risk(7);
        window.settled(1..7);
        assert!(window.has_at_risk());
        window.settled(7..8);
        assert!(!window.has_at_risk());
    }

    #[tokio::test(start_paused = true)]
    async fn retries_hold_at_most_half_the_prefetch_and_half_the_consumer_timeout() {
        let window = Arc::new(PrefetchWindow::new(4, SECOND * 60));
        assert_eq!(window.hold(SECOND, SECOND * 20), None);
        assert_eq!(window.hold(SECOND * 10, SECOND * 300), Some(SECOND * 20));
        assert_eq!(window.hold(SECOND * 100, SECOND * 10), Some(Duration::ZERO));
        let waiting = [window.wait(), window.wait()];
        assert_eq!(window.hold(SECOND, SECOND * 20), Some(CROWDED_HOLD));
        assert!(!window.was_crowded());
        let more = [window.wait(), window.wait()];
        assert!(window.was_crowded());
        drop((waiting, more));
        assert_eq!(window.hold(SECOND, SECOND * 20), None);
    }
}
