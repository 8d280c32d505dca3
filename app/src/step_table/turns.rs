//! Lets the steps on one SQLite file take turns, before they take a connection.
//!
//! SQLite has one writer, and its other writers poll for the lock. Steps that waited there would fill the pool, and
//! compete with the application's own writes.
//!
//! Invariant: A step that waits for another step holds no connection.
//! Tested by `waiting_steps_hold_no_connection`.
//!
//! Invariant: Steps leave the lock free for long enough that a polling writer gets it.
//! Tested by `busy_steps_leave_gaps_that_a_polling_writer_cannot_miss`.

use std::any::Any;
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use einmal::Failure;
use tokio::sync::{Mutex as AsyncMutex, OnceCell, OwnedMutexGuard};
use tokio::time::{Instant, sleep, timeout};

use super::errors;

/// Steps hold the lock at most this many times as long as they leave it free.
const HELD_PER_FREE: u32 = 4;
/// SQLite's busy handler polls at least every 25 ms during its first 128 ms, and at least every 100 ms after that.
const MIN_PAUSE: Duration = Duration::from_millis(30);
const MAX_PAUSE: Duration = Duration::from_millis(110);
/// The servers' lock timeouts have the same minimum.
const MIN_LOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// A pool's connect options, which it shares only with its clones.
type Options = dyn Any + Send + Sync;
/// The `Weak` keeps the address of the options from being reused.
type PoolEntry = (Weak<Options>, Arc<OnceCell<Arc<Turns>>>);

static POOLS: Mutex<BTreeMap<usize, PoolEntry>> = Mutex::new(BTreeMap::new());
static FILES: Mutex<BTreeMap<String, Weak<Turns>>> = Mutex::new(BTreeMap::new());

/// Waits for a turn on the database of the pool with these `options`. `file` returns SQLite's own path of the database,
/// which is the same for every spelling, and is awaited until it has succeeded once for the pool.
pub(super) async fn take(
    options: Arc<Options>,
    file: impl Future<Output = Result<String, Failure>>,
    lock_timeout: Duration,
) -> Result<Turn, Failure> {
    let cell = pool_entry(&options);
    let turns = cell.get_or_try_init(|| async { file.await.map(Turns::for_file) }).await?;
    turns.take(lock_timeout.max(MIN_LOCK_TIMEOUT)).await
}

fn pool_entry(options: &Arc<Options>) -> Arc<OnceCell<Arc<Turns>>> {
    let mut pools = POOLS.lock().unwrap_or_else(PoisonError::into_inner);
    let address = Arc::as_ptr(options).addr();
    if !pools.contains_key(&address) {
        pools.retain(|_, (options, _)| options.strong_count() > 0);
    }
    Arc::clone(&pools.entry(address).or_insert_with(|| (Arc::downgrade(options), Arc::default())).1)
}

#[derive(Default)]
struct Turns {
    /// Tokio's mutex is fair, so steps run in the order of their arrival.
    usage: Arc<AsyncMutex<Usage>>,
    taken: AtomicU64,
}

#[derive(Debug, Default)]
struct Usage {
    /// For how long the lock should stay free, counted from `released_at`.
    pause: Duration,
    released_at: Option<Instant>,
}

impl Usage {
    fn remaining_pause(&self) -> Duration {
        self.pause.saturating_sub(self.released_at.map(|at| at.elapsed()).unwrap_or_default())
    }
}

impl Turns {
    fn for_file(file: String) -> Arc<Self> {
        // An in-memory or temporary database has no path.
        if file.is_empty() {
            return Arc::default();
        }
        let mut files = FILES.lock().unwrap_or_else(PoisonError::into_inner);
        files.retain(|_, turns| turns.strong_count() > 0);
        let turns = files.get(&file).and_then(Weak::upgrade).unwrap_or_default();
        files.insert(file, Arc::downgrade(&turns));
        turns
    }

    /// Fails if a single turn outlasts `lock_timeout`. The step's own limit for `begin` bounds the whole wait.
    async fn take(&self, lock_timeout: Duration) -> Result<Turn, Failure> {
        let mut lock = pin!(Arc::clone(&self.usage).lock_owned());
        let mut usage = loop {
            let taken = self.taken.load(Relaxed);
            match timeout(lock_timeout, &mut lock).await {
                Ok(usage) => break usage,
                Err(_) if self.taken.load(Relaxed) == taken => return Err(errors::long_turn(lock_timeout)),
                Err(_) => {}
            }
        };
        self.taken.fetch_add(1, Relaxed);
        if usage.remaining_pause() >= MIN_PAUSE {
            sleep(usage.remaining_pause()).await;
        }
        usage.pause = usage.remaining_pause();
        Ok(Turn { usage, began: Instant::now() })
    }
}

/// The right to write to a database, until it is dropped.
#[derive(Debug)]
pub(super) struct Turn {
    usage: OwnedMutexGuard<Usage>,
    began: Instant,
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.usage.pause = (self.usage.pause + self.began.elapsed() / HELD_PER_FREE).min(MAX_PAUSE);
        self.usage.released_at = Some(Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn busy_steps_leave_gaps_that_a_polling_writer_cannot_miss() {
        for step in [Duration::from_millis(1), Duration::from_millis(50), Duration::from_secs(2)] {
            let turns = Turns::default();
            let mut gap_began = Instant::now();
            let mut last_long_gap = gap_began;
            for _ in 0..500 {
                let turn = turns.take(MIN_LOCK_TIMEOUT).await.unwrap();
                if gap_began.elapsed() >= MIN_PAUSE {
                    last_long_gap = Instant::now();
                }
                assert!(last_long_gap.elapsed() <= MIN_PAUSE * HELD_PER_FREE, "steps of {step:?}");
                sleep(step).await;
                drop(turn);
                gap_began = Instant::now();
            }
        }
    }
}
