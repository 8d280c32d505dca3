//! The fault plan of a `FaultyStore`: which calls fail, and how.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::sync::{Notify, watch};

/// A method of [`DedupStore`](einmal::DedupStore). Queue calls count as `SettleMany` if they add, finish or remove
/// entries, and as `Get` otherwise. `list_records` and `store_time` also count as `Get`.
/// Reading or listing steps counts as `Get`, writing one as `SettleMany`, and removing them as `Forget`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[allow(missing_docs, reason = "each variant is named after its method")]
pub enum Method {
    ClaimMany,
    SettleMany,
    Get,
    Forget,
    Force,
    ExpiredClaims,
    PurgeExpired,
    Stats,
}

/// The way in which a call fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Fault {
    /// The call returns an error without being applied.
    ErrorBefore,
    /// The call returns an error after the first half of its batch was applied. The half is rounded up, so a single
    /// request is applied.
    ErrorDuring,
    /// The call returns an error after being fully applied.
    ErrorAfter,
    /// The call hangs until it is [released](Faults::release), and is applied only then. If it is dropped first, it
    /// is not applied.
    HangBefore,
    /// The call is applied, but its response is withheld until it is [released](Faults::release).
    ReplyLost,
}

impl Fault {
    /// All faults.
    pub const ALL: [Self; 5] =
        [Self::ErrorBefore, Self::ErrorDuring, Self::ErrorAfter, Self::HangBefore, Self::ReplyLost];

    /// The faults that return an error instead of hanging.
    pub const ERRORS: [Self; 3] = [Self::ErrorBefore, Self::ErrorDuring, Self::ErrorAfter];
}

/// Controls which calls of a [`FaultyStore`](crate::FaultyStore) fail, and how. Clones share the same plan.
///
/// A fault that is scheduled with [`at`](Faults::at) takes precedence. Next come the outages of
/// [`down`](Faults::down) and [`settles_down`](Faults::settles_down), and then the random faults of
/// [`seeded`](Faults::seeded).
///
/// # Examples
///
/// ```
/// use einmal::{DedupStore, MemoryStore};
/// use einmal_testkit::{Fault, FaultyStore, Method};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let store = FaultyStore::new(MemoryStore::default());
/// store.faults().at(Method::Stats, 1, Fault::ErrorBefore);
/// assert!(store.stats().await.is_err());
/// assert!(store.stats().await.is_ok());
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, Default)]
pub struct Faults {
    plan: Arc<Mutex<Plan>>,
    /// The number of calls that are hanging.
    hanging: watch::Sender<usize>,
    /// Wakes the hanging calls. A `watch` would wake them in random order, but a seeded run must be reproducible.
    released: Arc<Notify>,
}

// Tokio's types lose these traits under its feature `parking_lot`, which actix-web enables.
impl std::panic::UnwindSafe for Faults {}
impl std::panic::RefUnwindSafe for Faults {}

#[derive(Debug, Default)]
struct Plan {
    calls: BTreeMap<Method, u64>,
    /// The scheduled faults, by method and call number.
    at: BTreeMap<(Method, u64), Fault>,
    down: bool,
    settles_down: bool,
    random_faults: Option<RandomFaults>,
    injected: BTreeMap<(Method, Fault), u64>,
}

#[derive(Debug)]
struct RandomFaults {
    random: StdRng,
    rate: f64,
    faults: Vec<Fault>,
}

impl Faults {
    /// Injects `fault` into the `nth` call of `method` from now, where 1 is the next call.
    pub fn at(&self, method: Method, nth: u64, fault: Fault) {
        let mut plan = self.lock();
        let nth = plan.calls.get(&method).copied().unwrap_or_default() + nth;
        plan.at.insert((method, nth), fault);
    }

    /// Starts or ends an outage, during which every call fails without being applied.
    pub fn down(&self, down: bool) {
        self.lock().down = down;
    }

    /// Starts or ends a write outage, during which handlers can start but their outcomes cannot be stored. Every
    /// [`Method::SettleMany`] call fails without being applied, unless it only records that handlers have started.
    pub fn settles_down(&self, down: bool) {
        self.lock().settles_down = down;
    }

    /// Fails each later call with probability `rate` (0 to 1), using one of `faults`. The same seed fails the same
    /// calls, provided that they are made in the same order.
    pub fn seeded(&self, seed: u64, rate: f64, faults: &[Fault]) {
        let random = StdRng::seed_from_u64(seed);
        self.lock().random_faults = Some(RandomFaults { random, rate, faults: faults.to_vec() });
    }

    /// Removes all scheduled and random faults, ends any outage, and releases hanging calls. The counters are not
    /// reset.
    pub fn clear(&self) {
        let mut plan = self.lock();
        (plan.down, plan.settles_down, plan.random_faults) = (false, false, None);
        plan.at.clear();
        drop(plan);
        self.release();
    }

    /// Resumes all calls that are currently hanging.
    pub fn release(&self) {
        self.released.notify_waiters();
    }

    /// Returns the number of calls that are currently hanging.
    #[must_use]
    pub fn hanging(&self) -> usize {
        *self.hanging.borrow()
    }

    /// Waits until at least `count` calls are hanging.
    pub async fn wait_hanging(&self, count: usize) {
        // This fails only if the sender is dropped, and `self` holds the sender.
        let _ = self.hanging.subscribe().wait_for(|hanging| *hanging >= count).await;
    }

    /// Returns the number of calls of `method`, including failed calls.
    #[must_use]
    pub fn calls(&self, method: Method) -> u64 {
        self.lock().calls.get(&method).copied().unwrap_or_default()
    }

    /// Returns how often `fault` was injected into `method`.
    #[must_use]
    pub fn injected(&self, method: Method, fault: Fault) -> u64 {
        self.lock().injected.get(&(method, fault)).copied().unwrap_or_default()
    }

    /// Returns the total number of injected faults.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.lock().injected.values().sum()
    }

    /// Counts a call of `method` and returns the fault to inject. `is_write` is whether a write outage affects the
    /// call.
    pub(super) fn next_fault(&self, method: Method, is_write: bool) -> Option<Fault> {
        let mut plan = self.lock();
        let call = plan.calls.entry(method).or_default();
        *call += 1;
        let call = (method, *call);
        let planned = plan.at.remove(&call);
        let down = plan.down || is_write && plan.settles_down;
        let fault = planned.or_else(|| down.then_some(Fault::ErrorBefore)).or_else(|| plan.random_fault())?;
        *plan.injected.entry((method, fault)).or_default() += 1;
        Some(fault)
    }

    /// Waits until the next call of `release`.
    pub(super) async fn hang(&self) {
        struct Hung<'a>(&'a watch::Sender<usize>);
        impl Drop for Hung<'_> {
            fn drop(&mut self) {
                self.0.send_modify(|hanging| *hanging -= 1);
            }
        }
        let released = self.released.notified();
        self.hanging.send_modify(|hanging| *hanging += 1);
        let _hung = Hung(&self.hanging);
        released.await;
    }

    fn lock(&self) -> MutexGuard<'_, Plan> {
        self.plan.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Plan {
    fn random_fault(&mut self) -> Option<Fault> {
        let RandomFaults { random, rate, faults } = self.random_faults.as_mut()?;
        // Always draw both values, so that later calls do not depend on whether this call fails.
        let hit = random.random::<f64>() < *rate;
        let fault = faults.choose(random).copied();
        fault.filter(|_| hit)
    }
}
