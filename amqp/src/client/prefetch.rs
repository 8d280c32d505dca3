//! How many messages the broker may hand out at once: as many as the settings say, and fewer after trouble.
//!
//! What is handed out and waits for its turn costs something: the broker takes it back when it was not acknowledged in
//! time.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// How long a message that waits for its retry keeps its place while others want it.
const BRIEF: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct Window(Mutex<Size>);

#[derive(Debug)]
struct Size {
    /// What the settings say.
    most: u16,
    now: u16,
    /// After which the broker takes back what is not acknowledged.
    timeout: Duration,
    /// How many were settled since then.
    settled: u64,
    since: Instant,
    /// How many are left of those that the broker took back. A quorum queue puts what comes back behind them: a new
    /// consumer would break the order.
    taken_back: u16,
    /// How many wait for their retry here.
    waiting: usize,
    /// How many had to leave their place to others since the last look.
    crowded_out: usize,
    /// The tags of what is out and has few deliveries left.
    spent: BTreeSet<u64>,
}

impl Size {
    /// So many are settled in half of the broker's time, at the pace of late.
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "it saturates")]
    fn fitting(&self) -> u16 {
        let pace = self.settled as f64 / self.since.elapsed().as_secs_f64().max(0.001);
        ((pace * self.timeout.as_secs_f64() / 2.0) as u16).clamp(1, self.most)
    }

    fn measure_anew(&mut self) {
        (self.settled, self.since) = (0, Instant::now());
    }
}

impl Window {
    pub(crate) fn new(most: u16, timeout: Duration) -> Self {
        let (now, settled, since) = (most, 0, Instant::now());
        Self(Mutex::new(Size {
            most,
            now,
            timeout,
            settled,
            since,
            taken_back: 0,
            waiting: 0,
            crowded_out: 0,
            spent: BTreeSet::new(),
        }))
    }

    fn lock(&self) -> MutexGuard<'_, Size> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// For a new consumer.
    pub(crate) fn open(&self) -> u16 {
        let mut size = self.lock();
        size.spent.clear();
        size.measure_anew();
        size.now
    }

    pub(crate) fn settled(&self, tags: impl Iterator<Item = u64>) {
        let mut size = self.lock();
        for tag in tags {
            size.settled += 1;
            size.taken_back = size.taken_back.saturating_sub(1);
            size.spent.remove(&tag);
        }
    }

    /// A message was delivered that has few deliveries left.
    pub(crate) fn spent(&self, tag: u64) {
        self.lock().spent.insert(tag);
    }

    /// Whether one is out that has few left.
    pub(crate) fn is_spent(&self) -> bool {
        !self.lock().spent.is_empty()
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
        let mut size = self.lock();
        size.timeout = timeout;
        size.taken_back = size.taken_back.max(size.now);
        size.now = match size.settled {
            // Nothing says which number fits.
            0 => size.now.div_ceil(2),
            _ => size.fitting().min(size.now),
        };
        size.now
    }

    /// Whether more would do by now: then a new consumer has them. Asked every few seconds.
    pub(crate) fn widen(&self) -> bool {
        let mut size = self.lock();
        let fitting = size.fitting();
        let more = size.taken_back == 0 && size.spent.is_empty() && fitting / 2 >= size.now;
        if more {
            size.now = fitting;
        }
        size.measure_anew();
        more
    }

    /// A message that is out for `age` is to come again after `delay`. `None`: it can wait here. Else how long it may,
    /// before it must go to the end of its queue: others want its place, or the broker would take it back.
    pub(crate) fn hold(&self, age: Duration, delay: Duration) -> Option<Duration> {
        let mut size = self.lock();
        if (size.waiting + 1) * 2 > size.now.into() {
            size.crowded_out += 1;
            return Some(BRIEF.min(delay));
        }
        let left = (size.timeout / 2).saturating_sub(age);
        (delay > left).then_some(left)
    }

    /// Counts a message that waits here, until that is dropped.
    pub(crate) fn wait(self: &Arc<Self>) -> Wait {
        self.lock().waiting += 1;
        Wait(Arc::clone(self))
    }

    /// Whether those that wait have taken all places since this was last asked, at once or in turn.
    pub(crate) fn was_crowded(&self) -> bool {
        let mut size = self.lock();
        size.waiting + std::mem::take(&mut size.crowded_out) >= size.now.into()
    }
}

/// See [`Window::wait`].
#[derive(Debug)]
pub(crate) struct Wait(Arc<Window>);

impl Drop for Wait {
    fn drop(&mut self) {
        self.0.lock().waiting -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn the_next_consumer_takes_what_is_settled_in_half_of_the_brokers_time() {
        let window = Window::new(100, SECOND * 1800);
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
    async fn a_message_with_few_deliveries_left_is_a_trouble_until_it_is_settled() {
        let window = Window::new(100, SECOND * 1800);
        window.spent(7);
        window.settled(1..7);
        assert!(window.is_spent());
        window.settled(7..8);
        assert!(!window.is_spent());
    }

    #[tokio::test(start_paused = true)]
    async fn half_of_the_places_can_be_waited_in_and_not_past_the_brokers_time() {
        let window = Arc::new(Window::new(4, SECOND * 60));
        assert_eq!(window.hold(SECOND, SECOND * 20), None);
        assert_eq!(window.hold(SECOND * 10, SECOND * 300), Some(SECOND * 20));
        assert_eq!(window.hold(SECOND * 100, SECOND * 10), Some(Duration::ZERO));
        let waiting = [window.wait(), window.wait()];
        assert_eq!(window.hold(SECOND, SECOND * 20), Some(BRIEF));
        assert!(!window.was_crowded());
        let more = [window.wait(), window.wait()];
        assert!(window.was_crowded());
        drop((waiting, more));
        assert_eq!(window.hold(SECOND, SECOND * 20), None);
    }
}
