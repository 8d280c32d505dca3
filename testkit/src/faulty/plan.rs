//! When and how the calls of a faulty store fail.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::sync::{Notify, watch};

/// A method of [`DedupStore`](einmal::DedupStore). Calls of its queue count as `SettleMany` where they change entries, and
/// else as `Get`, as do `list_records` and `store_time`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[allow(missing_docs, reason = "each is the method of its name")]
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

/// How a call fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Fault {
    /// An error, and nothing was applied.
    ErrorBefore,
    /// An error, and the first half of the batch (rounded up, so that one item is applied) was applied.
    ErrorDuring,
    /// An error, and everything was applied.
    ErrorAfter,
    /// Nothing happens until [released](Faults::release); dropped before, it was not applied.
    HangBefore,
    /// Applied, and answered only when [released](Faults::release).
    ReplyLost,
}

impl Fault {
    /// All of them.
    pub const ALL: [Self; 5] =
        [Self::ErrorBefore, Self::ErrorDuring, Self::ErrorAfter, Self::HangBefore, Self::ReplyLost];

    /// Those that end by themselves.
    pub const ERRORS: [Self; 3] = [Self::ErrorBefore, Self::ErrorDuring, Self::ErrorAfter];
}

/// Says when and how the calls of a [`FaultyStore`](crate::FaultyStore) fail. Cloning gives another handle
/// of the same.
///
/// What was planned [at](Faults::at) a call comes first, then being [down](Faults::down), whole or
/// [in part](Faults::settles_down), then [chance](Faults::seeded).
#[derive(Clone, Debug, Default)]
pub struct Faults {
    plan: Arc<Mutex<Plan>>,
    /// How many calls hang.
    hanging: watch::Sender<usize>,
    /// Not a `watch`, which wakes its receivers in a random order: a seeded run must be reproducible.
    released: Arc<Notify>,
}

#[derive(Debug, Default)]
struct Plan {
    calls: BTreeMap<Method, u64>,
    at: BTreeMap<(Method, u64), Fault>,
    down: bool,
    settles_down: bool,
    chance: Option<RandomFaults>,
    injected: BTreeMap<(Method, Fault), u64>,
}

#[derive(Debug)]
struct RandomFaults {
    random: StdRng,
    rate: f64,
    faults: Vec<Fault>,
}

impl Faults {
    /// The `nth` call of `method` from here on (1 is the next) fails so.
    pub fn at(&self, method: Method, nth: u64, fault: Fault) {
        let mut plan = self.lock();
        let nth = plan.calls.get(&method).copied().unwrap_or_default() + nth;
        plan.at.insert((method, nth), fault);
    }

    /// While down, every call fails before anything is applied.
    pub fn down(&self, down: bool) {
        self.lock().down = down;
    }

    /// While down, handlers start, and nothing of what they did is stored: every settle fails before anything is
    /// applied, but for those that only note a start.
    pub fn settles_down(&self, down: bool) {
        self.lock().settles_down = down;
    }

    /// From here on a call in `rate` (0 to 1) of all cases fails, as one of `faults`: the same calls for the
    /// same seed, as long as they are made in the same order.
    pub fn seeded(&self, seed: u64, rate: f64, faults: &[Fault]) {
        let random = StdRng::seed_from_u64(seed);
        self.lock().chance = Some(RandomFaults { random, rate, faults: faults.to_vec() });
    }

    /// No call fails any more: takes back all plans, puts the store up, and releases what hangs. The
    /// counters stay.
    pub fn clear(&self) {
        let mut plan = self.lock();
        (plan.down, plan.settles_down, plan.chance) = (false, false, None);
        plan.at.clear();
        drop(plan);
        self.release();
    }

    /// Lets every call that hangs now go on.
    pub fn release(&self) {
        self.released.notify_waiters();
    }

    /// How many calls hang now.
    #[must_use]
    pub fn hanging(&self) -> usize {
        *self.hanging.borrow()
    }

    /// Waits until at least `count` calls hang.
    pub async fn wait_hanging(&self, count: usize) {
        // It ends in an error only when the sender is gone, and `self` holds it.
        let _ = self.hanging.subscribe().wait_for(|hanging| *hanging >= count).await;
    }

    /// How many calls of `method` there were, failed ones included.
    #[must_use]
    pub fn calls(&self, method: Method) -> u64 {
        self.lock().calls.get(&method).copied().unwrap_or_default()
    }

    /// How often `fault` was injected into `method`.
    #[must_use]
    pub fn injected(&self, method: Method, fault: Fault) -> u64 {
        self.lock().injected.get(&(method, fault)).copied().unwrap_or_default()
    }

    /// How many faults were injected in all.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.lock().injected.values().sum()
    }

    /// How the call of `method` that begins now fails. `settles` when it does more than note a start.
    pub(super) fn next(&self, method: Method, settles: bool) -> Option<Fault> {
        let mut plan = self.lock();
        let call = plan.calls.entry(method).or_default();
        *call += 1;
        let call = (method, *call);
        let planned = plan.at.remove(&call);
        let down = plan.down || settles && plan.settles_down;
        let fault = planned.or_else(|| down.then_some(Fault::ErrorBefore)).or_else(|| plan.chance())?;
        *plan.injected.entry((method, fault)).or_default() += 1;
        Some(fault)
    }

    /// Ends at the next release.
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
    fn chance(&mut self) -> Option<Fault> {
        let RandomFaults { random, rate, faults } = self.chance.as_mut()?;
        // Drawn in either case, so that the calls after this one don't depend on it.
        let (hit, fault) = (random.random::<f64>() < *rate, faults.choose(random).copied());
        fault.filter(|_| hit)
    }
}
