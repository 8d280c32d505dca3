//! Taking away what has expired: once for each store in a process, from its first use to the end of its last user.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use super::{LocalState, User};
use crate::clock::{Clock, timeout};
use crate::error::{StoreError, StoreErrorKind, no_answer};
use crate::mode::Mode;
use crate::names;
use crate::worker::HealthGauges;

const EVERY: Duration = Duration::from_secs(1);
const BETWEEN_BATCHES: Duration = Duration::from_millis(20);
/// Small, for a claim that comes meanwhile can wait for one: of a thousand it took twice as long in one of a hundred
/// cases.
const BATCH: usize = 250;
/// Batches of one round, so that a mountain of expired records does not starve the gauges.
const BATCHES: usize = 100;
/// The longest that a store is waited for.
const CALL_MOST: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Upkeep {
    runs: AtomicBool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Not held: the store is closed when the last of them has ended.
    users: Vec<Weak<User>>,
    failed: Option<StoreError>,
}

impl Upkeep {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn join(&self, user: &Arc<User>) {
        let users = &mut self.lock().users;
        users.retain(|user| user.strong_count() > 0);
        users.push(Arc::downgrade(user));
    }

    pub(super) fn failed(&self) -> Option<StoreError> {
        self.lock().failed.clone()
    }

    pub(super) fn begin(&self, local: &LocalState) {
        if self.runs.load(Ordering::Relaxed) || self.runs.swap(true, Ordering::Relaxed) {
            return;
        }
        let keeper = Keeper(local.clone());
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(keep_tidy(keeper));
        }
    }
}

/// The right to be the one that does it. Gone with its runtime, or with the last user, the next call starts another.
struct Keeper(LocalState);

impl Drop for Keeper {
    fn drop(&mut self) {
        self.0.0.upkeep.runs.store(false, Ordering::Relaxed);
    }
}

impl Keeper {
    /// A user that is still there, if possible one that uses its store.
    fn user(&self) -> Option<Arc<User>> {
        let users: Vec<_> = self.0.0.upkeep.lock().users.iter().filter_map(Weak::upgrade).collect();
        users.iter().find(|user| user.mode.get() != Mode::Off).or(users.first()).cloned()
    }

    /// Purges a round, and then sets the store's gauges.
    #[allow(clippy::cast_precision_loss, reason = "gauges are floating point")]
    async fn tidy(&self, clock: &dyn Clock) -> Result<(), StoreError> {
        // Looked for at each call: nobody is kept alive between them.
        let user = || self.user().filter(|user| user.mode.get() != Mode::Off);
        for _ in 0..BATCHES {
            let Some(user) = user() else { return Ok(()) };
            let purged = timeout(clock, CALL_MOST, user.purge_expired(BATCH)).await;
            drop(user);
            let purged = purged.unwrap_or_else(|| Err(no_answer(CALL_MOST)))?;
            metrics::counter!(names::PURGED).increment(purged.removed);
            if !purged.more {
                break;
            }
            clock.sleep(BETWEEN_BATCHES).await;
        }
        let Some(user) = user() else { return Ok(()) };
        if let Some(Ok(stats)) = timeout(clock, CALL_MOST, user.stats()).await {
            metrics::gauge!(names::LIVE_KEYS).set(stats.keys as f64);
            if let Some(bytes) = stats.bytes_on_disk {
                metrics::gauge!(names::BYTES_ON_DISK).set(bytes as f64);
            }
        }
        Ok(())
    }
}

async fn keep_tidy(keeper: Keeper) {
    let mut gauges = HealthGauges::new(keeper.0.health(), "store");
    while let Some(clock) = keeper.user().map(|user| Arc::clone(&user.clock)) {
        clock.sleep(EVERY).await;
        let error = keeper.tidy(&*clock).await.err();
        let before = std::mem::replace(&mut keeper.0.0.upkeep.lock().failed, error.clone());
        // Once for each time that the store is away, and often the first word of it. Who closed it knows.
        if let Some(error) = error.filter(|error| before.is_none() && error.kind() != StoreErrorKind::Closed)
        {
            tracing::warn!(%error, "expired records could not be purged: the store is away or fails");
        }
        gauges.update();
    }
}
