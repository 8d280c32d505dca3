//! [`ManualClock`]: a clock that advances only when a test advances it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use einmal::{Clock, Timestamp};
use futures_util::future::BoxFuture;
use tokio::sync::{oneshot, watch};

/// The initial wall time of a [`ManualClock`], 2100-01-01T00:00:00Z. It is far in the future because a store
/// distrusts any wall time that is earlier than the build date of its code.
pub const START: Timestamp = Timestamp::from_micros(4_102_444_800_000_000);

/// A clock that advances only when a test advances it. Clones share the same time.
///
/// It starts at [`START`]. [`advance`](ManualClock::advance) moves both the wall time and the monotonic time.
/// [`step_wall`](ManualClock::step_wall) moves only the wall time, as an administrator would.
///
/// # Examples
///
/// ```
/// use std::time::Duration;
///
/// use einmal::{DedupStore, MemoryConfig, MemoryStore};
/// use einmal_testkit::ManualClock;
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let clock = ManualClock::new();
/// let store = MemoryStore::new(MemoryConfig::default(), clock.shared());
/// let before = store.store_time().await?;
///
/// clock.advance(Duration::from_secs(3600));
/// assert_eq!(store.store_time().await?.since(before), Duration::from_secs(3600));
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct ManualClock {
    state: Arc<Mutex<ClockState>>,
    /// The number of pending sleeps, published on every change.
    sleepers: watch::Sender<usize>,
}

// Tokio's types lose these traits under its feature `parking_lot`, which actix-web enables.
impl std::panic::UnwindSafe for ManualClock {}
impl std::panic::RefUnwindSafe for ManualClock {}

#[derive(Debug)]
struct ClockState {
    wall: Timestamp,
    monotonic: Duration,
    /// Pending sleeps, ordered by deadline and then by creation.
    sleepers: BTreeMap<(Duration, u64), oneshot::Sender<()>>,
    next_sleep_id: u64,
}

impl Default for ManualClock {
    fn default() -> Self {
        let wall = START;
        let monotonic = Duration::from_secs(1);
        let state = ClockState { wall, monotonic, sleepers: BTreeMap::new(), next_sleep_id: 0 };
        Self { state: Arc::new(Mutex::new(state)), sleepers: watch::Sender::new(0) }
    }
}

impl ManualClock {
    /// Creates a clock that is set to [`START`].
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns this clock as the trait object that stores and workers accept.
    #[must_use]
    pub fn shared(&self) -> Arc<dyn Clock> {
        Arc::new(self.clone())
    }

    /// Advances both times by `by`, and wakes the sleeps that are due. They wake in deadline order, and in creation
    /// order if their deadlines are equal.
    pub fn advance(&self, by: Duration) {
        let mut state = self.lock();
        state.monotonic = state.monotonic.saturating_add(by);
        state.wall = state.wall.after(by);
        state.wake(&self.sleepers);
    }

    /// Advances to the deadline of the next sleep. Returns the time that passed, or `None` if no sleep is pending.
    #[allow(clippy::must_use_candidate, reason = "it is called for its side effect")]
    pub fn advance_to_next(&self) -> Option<Duration> {
        let mut state = self.lock();
        let (due, _) = *state.sleepers.keys().next()?;
        let by = due.saturating_sub(state.monotonic);
        state.monotonic = state.monotonic.saturating_add(by);
        state.wall = state.wall.after(by);
        state.wake(&self.sleepers);
        Some(by)
    }

    /// Moves the wall clock forwards by `seconds`, or backwards if negative. Monotonic time does not change.
    pub fn step_wall(&self, seconds: i64) {
        let mut state = self.lock();
        let micros = seconds.saturating_mul(1_000_000);
        state.wall = Timestamp::from_micros(state.wall.as_micros().saturating_add_signed(micros));
    }

    /// Sets the wall clock. Monotonic time does not change.
    pub fn set_wall(&self, to: Timestamp) {
        self.lock().wall = to;
    }

    /// Returns the number of pending sleeps.
    #[must_use]
    pub fn sleepers(&self) -> usize {
        self.lock().sleepers.len()
    }

    /// Waits until at least `count` sleeps are pending. To test a delay without using real time, wait here until the
    /// code under test sleeps, and then advance the clock.
    pub async fn wait_for_sleepers(&self, count: usize) {
        let mut sleepers = self.sleepers.subscribe();
        // This fails only if the sender is dropped, and `self` holds the sender.
        let _ = sleepers.wait_for(|now| *now >= count).await;
    }

    fn lock(&self) -> MutexGuard<'_, ClockState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ClockState {
    fn wake(&mut self, count: &watch::Sender<usize>) {
        let later = self.sleepers.split_off(&(self.monotonic.saturating_add(Duration::from_nanos(1)), 0));
        for (_, due) in std::mem::replace(&mut self.sleepers, later) {
            // The receiver is gone if the sleep was dropped.
            let _ = due.send(());
        }
        count.send_replace(self.sleepers.len());
    }
}

impl Clock for ManualClock {
    fn wall(&self) -> Timestamp {
        self.lock().wall
    }

    fn monotonic(&self) -> Duration {
        self.lock().monotonic
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        if duration.is_zero() {
            return Box::pin(std::future::ready(()));
        }
        let (wake, woken) = oneshot::channel();
        let mut state = self.lock();
        let key = (state.monotonic.saturating_add(duration), state.next_sleep_id);
        state.next_sleep_id += 1;
        state.sleepers.insert(key, wake);
        self.sleepers.send_replace(state.sleepers.len());
        drop(state);
        let guard = SleepGuard { clock: self.clone(), key };
        Box::pin(async move {
            let _ = woken.await;
            drop(guard);
        })
    }
}

/// Unregisters a sleep when its future is dropped.
struct SleepGuard {
    clock: ManualClock,
    key: (Duration, u64),
}

impl Drop for SleepGuard {
    fn drop(&mut self) {
        let mut state = self.clock.lock();
        if state.sleepers.remove(&self.key).is_some() {
            self.clock.sleepers.send_replace(state.sleepers.len());
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn sleepers_wake_when_due_and_not_before() {
        let clock = ManualClock::new();
        let mut one = clock.sleep(SECOND);
        let mut three = clock.sleep(3 * SECOND);
        clock.advance(SECOND - Duration::from_nanos(1));
        assert_eq!((one.as_mut()).now_or_never(), None);
        clock.advance(Duration::from_nanos(1));
        assert_eq!((one.as_mut()).now_or_never(), Some(()));
        assert_eq!((three.as_mut()).now_or_never(), None);
        assert_eq!(clock.advance_to_next(), Some(2 * SECOND));
        assert_eq!((three.as_mut()).now_or_never(), Some(()));
        assert_eq!(clock.advance_to_next(), None);
    }

    #[test]
    fn dropped_sleep_is_no_longer_counted() {
        let clock = ManualClock::new();
        let sleep = clock.sleep(SECOND);
        assert_eq!(clock.sleepers(), 1);
        drop(sleep);
        assert_eq!(clock.sleepers(), 0);
        assert_eq!(clock.wait_for_sleepers(1).now_or_never(), None);
        let _sleep = clock.sleep(SECOND);
        assert_eq!(clock.wait_for_sleepers(1).now_or_never(), Some(()));
    }

    #[test]
    fn wall_clock_jump_does_not_advance_monotonic_time() {
        let clock = ManualClock::new();
        let before = clock.monotonic();
        let mut sleep = clock.sleep(SECOND);
        clock.step_wall(-300);
        assert_eq!(clock.wall(), Timestamp::from_micros(START.as_micros() - 300_000_000));
        clock.step_wall(300);
        assert_eq!((clock.wall(), clock.monotonic()), (START, before));
        assert_eq!((sleep.as_mut()).now_or_never(), None);
    }
}
