//! A clock on which a test can pass hours, with or without servers.

use std::sync::Arc;
use std::time::Duration;

use einmal::{Clock, SystemClock, Timestamp};
use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// Tokio's time, which may be paused, plus the time that the test has skipped.
#[derive(Clone, Debug)]
pub struct SkippingClock {
    /// The real date, because brokers put timestamps on their messages.
    date: Timestamp,
    start: Instant,
    skipped: watch::Sender<Duration>,
}

impl Default for SkippingClock {
    fn default() -> Self {
        Self { date: SystemClock.wall(), start: Instant::now(), skipped: watch::Sender::default() }
    }
}

impl SkippingClock {
    pub fn shared(&self) -> Arc<dyn Clock> {
        Arc::new(self.clone())
    }

    /// Skips `step`, and lets the tasks of this thread react.
    pub async fn skip(&self, step: Duration) {
        self.skipped.send_modify(|skipped| *skipped += step);
        for _ in 0..20 {
            tokio::task::yield_now().await;
        }
    }
}

impl Clock for SkippingClock {
    fn wall(&self) -> Timestamp {
        self.date.after(self.monotonic())
    }

    fn monotonic(&self) -> Duration {
        self.start.elapsed() + *self.skipped.borrow()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        let (clock, end) = (self.clone(), self.monotonic().saturating_add(duration));
        Box::pin(async move {
            let mut skipped = clock.skipped.subscribe();
            while clock.monotonic() < end {
                // The limit keeps an endless sleep from overflowing.
                let left = end.saturating_sub(clock.monotonic()).min(Duration::from_hours(24));
                let _ = timeout_at(Instant::now() + left, skipped.changed()).await;
            }
        })
    }
}
