//! Limits how many prefetch slots are held by messages that wait for a retry, and for how long.

use std::sync::Arc;
use std::time::Duration;

use super::PrefetchWindow;

/// How long a message that waits for its retry may hold its prefetch slot when slots are scarce.
const MAX_HOLD_WHEN_CROWDED: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct WaitingRetries {
    /// The number of messages that wait for their retry in this process.
    waiting: usize,
    /// The number of retries that had to give up their slot since the last call of `take_was_crowded`.
    displaced: usize,
}

impl PrefetchWindow {
    /// Decides where a message waits for a retry after `delay`, given that it was delivered `age` ago.
    ///
    /// Returns `None` if it can wait in this process. Otherwise returns how long it may stay before it must be
    /// republished to the end of its queue, because slots are scarce or the consumer timeout would expire. A retry that
    /// finds the slots scarce is counted as displaced.
    pub(crate) fn place_retry(&self, age: Duration, delay: Duration) -> Option<Duration> {
        let mut state = self.lock();
        if (state.retries.waiting + 1) * 2 > state.current.into() {
            state.retries.displaced += 1;
            return Some(MAX_HOLD_WHEN_CROWDED.min(delay));
        }
        let left = (state.timeout / 2).saturating_sub(age);
        (delay > left).then_some(left)
    }

    /// Counts a message as waiting in this process until the returned guard is dropped.
    pub(crate) fn wait(self: &Arc<Self>) -> RetryWait {
        self.lock().retries.waiting += 1;
        RetryWait(Arc::clone(self))
    }

    /// Returns whether waiting retries have used all slots since the last call, concurrently or in turn, and
    /// resets the count of displaced retries.
    pub(crate) fn take_was_crowded(&self) -> bool {
        let mut state = self.lock();
        state.retries.waiting + std::mem::take(&mut state.retries.displaced) >= state.current.into()
    }
}

/// See [`PrefetchWindow::wait`].
#[derive(Debug)]
pub(crate) struct RetryWait(Arc<PrefetchWindow>);

impl Drop for RetryWait {
    fn drop(&mut self) {
        self.0.lock().retries.waiting -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn retries_hold_at_most_half_the_prefetch_and_half_the_consumer_timeout() {
        let window = Arc::new(PrefetchWindow::new(4, SECOND * 60));
        assert_eq!(window.place_retry(SECOND, SECOND * 20), None);
        assert_eq!(window.place_retry(SECOND * 10, SECOND * 300), Some(SECOND * 20));
        assert_eq!(window.place_retry(SECOND * 100, SECOND * 10), Some(Duration::ZERO));
        let waiting = [window.wait(), window.wait()];
        assert_eq!(window.place_retry(SECOND, SECOND * 20), Some(MAX_HOLD_WHEN_CROWDED));
        assert!(!window.take_was_crowded());
        let more = [window.wait(), window.wait()];
        assert!(window.take_was_crowded());
        drop((waiting, more));
        assert_eq!(window.place_retry(SECOND, SECOND * 20), None);
    }
}
