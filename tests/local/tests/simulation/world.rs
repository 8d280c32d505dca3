//! The state that all parts of one simulation share: its scenario, its time, its random numbers and its trace.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use einmal::worker::{Lanes, Limits};
use einmal::{Clock, MemoryConfig, MemoryStore, Timestamp};
use futures_util::future::BoxFuture;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep};

use crate::Report;
use crate::broker::{Broker, Message};
use crate::checks::History;
use crate::control::Controls;
use crate::database::Database;
use crate::inbox::{Inbox, Style};
use crate::process::Process;
use crate::retries::Ending;

pub(crate) const SECOND: Duration = Duration::from_secs(1);
/// The lower seeds have no shared key.
const FIRST_SEED_WITH_SHARED_KEY: u64 = 256;
/// The lower seeds have neither a replica nor a FIFO queue.
const FIRST_SEED_WITH_REPLICA: u64 = 512;

/// The settings that the seed chooses.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Scenario {
    pub(crate) processes: usize,
    pub(crate) lanes: Lanes,
    /// Whether `order_by_key` replaces `Lanes::Key`. The messages of key 0 then have no key, or an empty one.
    pub(crate) orders_by_key: bool,
    /// Whether the messages without a key in partition 0 share one, as those of a queue do. A batch handler then
    /// continues after a failure.
    pub(crate) shares_missing_key: bool,
    pub(crate) limits: Limits,
    pub(crate) pipeline: usize,
    pub(crate) lease: Duration,
    pub(crate) has_batch_handler: bool,
    pub(crate) has_outbox: bool,
    pub(crate) rebuilds: bool,
    /// Whether a transactional step begins its transaction during its calls to the store.
    pub(crate) begins_steps_early: bool,
    pub(crate) has_format: bool,
    pub(crate) has_expiry: bool,
    /// Whether some records are skipped: by the format if there is one, and otherwise as tombstones.
    pub(crate) has_skips: bool,
    /// Whether the store confirms a write before its sync, so that the acks of stored messages must wait.
    pub(crate) syncs_late: bool,
    /// Whether those acks also wait for a replica.
    pub(crate) has_replica: bool,
    /// Whether failing messages wait at the broker, and only dead letters and their followers in the store.
    pub(crate) is_fifo: bool,
    pub(crate) inbox: Option<Inbox>,
    /// Set if the workers have durable retries.
    pub(crate) retries: Option<Ending>,
    pub(crate) controls: Controls,
}

impl Scenario {
    /// Returns the lane within which the workers guarantee the order of `message`.
    pub(crate) const fn lane(&self, message: Message) -> Option<usize> {
        match self.lanes {
            Lanes::Partition if self.retries.is_some() => message.lane(Lanes::Key),
            Lanes::Key if !self.has_key(message) && self.retries.is_some() => None,
            lanes => message.lane(lanes),
        }
    }

    /// Returns whether `message` has a key of its own, or shares the missing one.
    pub(crate) const fn has_key(&self, message: Message) -> bool {
        !self.orders_by_key || message.key != 0 || (self.shares_missing_key && message.partition == 0)
    }

    pub(crate) const fn holds_keys(&self) -> bool {
        self.orders_by_key && self.retries.is_some()
    }

    /// Returns whether the handler of `id` sends a message. In an inbox most don't, as in most programs.
    pub(crate) const fn sends(&self, id: usize) -> bool {
        self.has_outbox && (self.inbox.is_none() || id.is_multiple_of(4))
    }
}

/// The number of faults that currently affect each dependency of the processes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Outages {
    pub(crate) handlers_fail: u32,
    pub(crate) commits_refused: u32,
    pub(crate) dead_letters_fail: u32,
    pub(crate) dead_letters_hang: u32,
    pub(crate) destination_fails: u32,
    pub(crate) confirmations_lost: u32,
    pub(crate) decoder_fails: u32,
    pub(crate) expiry_is_behind: u32,
    pub(crate) replica_lags: u32,
    /// When the store's replica last had all writes.
    pub(crate) replicated_at: Duration,
    /// Whether the messages that always failed now succeed.
    pub(crate) is_bug_fixed: bool,
}

pub(crate) struct World {
    pub(crate) scenario: Scenario,
    /// The store's server. Faults affect only the connections to it.
    pub(crate) store: MemoryStore,
    /// Holds the records instead of `store` if the scenario has an inbox.
    pub(crate) database: Arc<Database>,
    outages: Mutex<Outages>,
    pub(crate) broker: Mutex<Broker>,
    pub(crate) history: Mutex<History>,
    /// The messages whose dead letters an operator has archived.
    pub(crate) archived: Mutex<BTreeSet<usize>>,
    /// The live process in each slot. A restarted process takes the slot of its predecessor.
    processes: Mutex<BTreeMap<usize, Arc<Process>>>,
    clock: Arc<SimClock>,
    trace: Mutex<Vec<String>>,
    violations: Mutex<BTreeSet<String>>,
}

impl World {
    pub(crate) fn new(seed: u64) -> Arc<Self> {
        Self::with_variant(seed, None, None)
    }

    pub(crate) fn with_variant(seed: u64, inbox: Option<Inbox>, retries: Option<Ending>) -> Arc<Self> {
        let mut random = StdRng::seed_from_u64(seed);
        let mut one_of = |values: &[usize]| values[random.random_range(0..values.len())];
        let mut scenario = Scenario {
            processes: one_of(if inbox.is_some() { &[2, 2, 3] } else { &[1, 2, 2, 3] }),
            lanes: [Lanes::Partition, Lanes::Key, Lanes::None][one_of(&[0, 1, 2])],
            limits: Limits {
                deliveries: one_of(&[8, 1024]),
                handlers: one_of(&[2, 64]),
                ..Limits::default()
            },
            pipeline: one_of(&[1, 4, 64]),
            lease: SECOND * one_of(&[10, 30, 30]) as u32,
            has_batch_handler: inbox.map_or(one_of(&[0, 0, 1]) == 1, |inbox| inbox.style == Style::Batch),
            has_outbox: one_of(&[0, 1]) == 1,
            orders_by_key: seed % 13 >= 5,
            shares_missing_key: seed >= FIRST_SEED_WITH_SHARED_KEY,
            has_expiry: seed % 11 >= 8,
            has_skips: seed % 19 >= 6,
            rebuilds: seed % 5 == 2,
            begins_steps_early: seed % 17 >= 6,
            syncs_late: inbox.is_none() && retries.is_some() && seed.is_multiple_of(3),
            has_replica: false,
            is_fifo: false,
            has_format: matches!(seed % 7, 1 | 3 | 6),
            inbox,
            retries,
            controls: Controls::from_seed(seed, retries.is_none()),
        };
        scenario.orders_by_key &= scenario.lanes == Lanes::Key;
        scenario.shares_missing_key &= scenario.orders_by_key;
        scenario.has_replica = scenario.syncs_late && seed >= FIRST_SEED_WITH_REPLICA;
        // With another ending, messages that always fail would fill the worker's limits.
        scenario.is_fifo = scenario.has_replica && scenario.orders_by_key && retries == Some(Ending::Expiry);
        let clock = Arc::new(SimClock {
            start: Instant::now(),
            random: Arc::new(Mutex::new(random)),
            is_stopped: AtomicBool::new(false),
        });
        let store = MemoryStore::new(MemoryConfig::default(), clock.clone());
        Arc::new(Self {
            scenario,
            database: Database::new(clock.clone(), store.clone()),
            store,
            outages: Mutex::default(),
            broker: Mutex::new(Broker {
                has_format: scenario.has_format,
                has_expiry: scenario.has_expiry,
                has_delivery_limit: retries.is_some() && seed % 4 == 1,
                has_keyless: scenario.orders_by_key,
                shares_missing_key: scenario.shares_missing_key,
                ..Broker::default()
            }),
            history: Mutex::default(),
            archived: Mutex::default(),
            processes: Mutex::default(),
            clock,
            trace: Mutex::new(vec![format!("{scenario:?}")]),
            violations: Mutex::default(),
        })
    }

    pub(crate) fn now(&self) -> Duration {
        self.clock.monotonic()
    }

    /// Returns a clock for one process, which stops when that process dies.
    pub(crate) fn process_clock(&self) -> Arc<SimClock> {
        let (start, random) = (self.clock.start, Arc::clone(&self.clock.random));
        Arc::new(SimClock { start, random, is_stopped: AtomicBool::new(false) })
    }

    pub(crate) fn pick(&self, range: Range<usize>) -> usize {
        self.clock.random.lock().unwrap().random_range(range)
    }

    pub(crate) fn chance(&self, percent: usize) -> bool {
        self.pick(0..100) < percent
    }

    pub(crate) fn millis(&self, range: Range<usize>) -> Duration {
        Duration::from_millis(self.pick(range) as u64)
    }

    pub(crate) fn outages(&self) -> MutexGuard<'_, Outages> {
        self.outages.lock().unwrap()
    }

    pub(crate) fn processes(&self) -> MutexGuard<'_, BTreeMap<usize, Arc<Process>>> {
        self.processes.lock().unwrap()
    }

    pub(crate) fn live_processes(&self) -> Vec<Arc<Process>> {
        self.processes().values().cloned().collect()
    }

    /// Returns whether `condition` became true within `limit`.
    pub(crate) async fn wait_until(&self, limit: Duration, condition: impl Fn() -> bool) -> bool {
        let deadline = self.now() + limit;
        while !condition() && self.now() < deadline {
            sleep(SECOND / 4).await;
        }
        condition()
    }

    pub(crate) fn log(&self, event: impl Display) {
        self.trace.lock().unwrap().push(format!("{:8.3} {event}", self.now().as_secs_f64()));
    }

    pub(crate) fn violation(&self, problem: String) {
        self.log(format_args!("VIOLATION: {problem}"));
        self.violations.lock().unwrap().insert(problem);
    }

    pub(crate) fn report(&self) -> Report {
        let violations = self.violations.lock().unwrap().iter().cloned().collect();
        Report { trace: self.trace.lock().unwrap().clone(), violations }
    }

    /// Breaks the reference cycles through the processes, so that a long series of seeds does not leak memory.
    pub(crate) fn release(&self) {
        let (broker, processes) = (std::mem::take(&mut *self.broker.lock().unwrap()), self.live_processes());
        self.processes().clear();
        processes.iter().for_each(|process| process.forget_components());
        drop(broker);
    }
}

/// Tokio's paused clock, with jitter from the seed.
#[derive(Debug)]
pub(crate) struct SimClock {
    start: Instant,
    random: Arc<Mutex<StdRng>>,
    is_stopped: AtomicBool,
}

impl SimClock {
    /// Makes every later sleep hang, which halts the background tasks of a dead process.
    pub(crate) fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::Relaxed)
    }
}

impl Clock for SimClock {
    fn wall(&self) -> Timestamp {
        einmal_testkit::START.after(self.monotonic())
    }

    fn monotonic(&self) -> Duration {
        self.start.elapsed()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        if self.is_stopped() { Box::pin(std::future::pending()) } else { Box::pin(sleep(duration)) }
    }

    fn jitter(&self) -> f64 {
        self.random.lock().unwrap().random()
    }
}
