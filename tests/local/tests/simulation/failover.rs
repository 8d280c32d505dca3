//! A scenario in which the store loses its last writes.
//!
//! Up to three processes each run a consumer with `order_by_key`, a job worker and a relay on a model of PostgreSQL. An
//! application sends outbox messages and jobs in its own transactions, and an operator redrives and archives dead
//! letters. The server restarts, or is replaced by a copy that lags by up to an hour, among the other `faults`. `checks`
//! lists the rules, and `exemptions` the cases to which they don't apply.

mod broker;
mod checks;
mod consumer;
mod exemptions;
mod faults;
mod operator;
mod process;
mod server;
mod store;
mod traffic;

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use einmal::ModeSwitch;
use einmal_services::short_or_long;
use einmal_test_support::logs::Logs;
use tokio::time::sleep;
use tracing::Level;

use self::broker::Broker;
use self::checks::History;
use self::process::Process;
use self::server::Cluster;
use self::traffic::{Application, Flaw, Item, Kind};
use crate::world::{SECOND, World};
use crate::{Report, on_paused_clock, run_seeds};

/// After the last fault, all work must be complete within this simulated time.
const RECOVERY_LIMIT: Duration = Duration::from_mins(15);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Handler {
    Inbox,
    /// An inbox that sends a mail in a `run_at_most_once` step, before its transaction.
    InboxWithStep,
    WithoutTransaction,
}

/// The settings that the seed chooses.
#[derive(Clone, Copy, Debug)]
struct Setup {
    processes: usize,
    handler: Handler,
    has_topic_ids: bool,
    /// Whether the store's role has the privilege to advance the queue's sequence.
    may_advance_numbers: bool,
    /// Whether the queues are long at a failover, and many dead letters hold their keys.
    is_congested: bool,
}

impl Setup {
    const fn from_seed(seed: u64) -> Self {
        let handlers = [Handler::Inbox, Handler::InboxWithStep, Handler::Inbox, Handler::InboxWithStep];
        Self {
            processes: 1 + (seed % 3) as usize,
            handler: if seed % 7 == 6 { Handler::WithoutTransaction } else { handlers[(seed % 4) as usize] },
            has_topic_ids: seed % 5 != 3,
            may_advance_numbers: seed % 11 < 8,
            is_congested: seed % 11 >= 7,
        }
    }
}

/// The state of one run. Its `World` provides only the time, the random numbers and the trace.
struct Run {
    world: Arc<World>,
    setup: Setup,
    cluster: Mutex<Cluster>,
    broker: Mutex<Broker>,
    items: Mutex<Vec<Item>>,
    history: Mutex<History>,
    /// The live process in each slot.
    processes: Mutex<BTreeMap<usize, Arc<Process>>>,
    mode: ModeSwitch,
    /// While the clock jumps, nothing takes time, because a call in flight would time out.
    is_jumping: AtomicBool,
    /// Whether no new work arrives.
    is_idle: AtomicBool,
    /// Whether calls, handlers and deliveries never fail, and calls take no time.
    is_flawless: AtomicBool,
    destination_down_until: Mutex<Duration>,
}

impl Deref for Run {
    type Target = World;

    fn deref(&self) -> &World {
        &self.world
    }
}

impl Run {
    fn new(seed: u64, setup: Setup) -> Arc<Self> {
        let world = World::new(seed);
        world.log(format_args!("{setup:?}"));
        Arc::new(Self {
            cluster: Mutex::new(Cluster::new(&world)),
            world,
            setup,
            broker: Mutex::default(),
            items: Mutex::default(),
            history: Mutex::default(),
            processes: Mutex::default(),
            mode: ModeSwitch::default(),
            is_jumping: AtomicBool::new(false),
            is_idle: AtomicBool::new(false),
            is_flawless: AtomicBool::new(false),
            destination_down_until: Mutex::default(),
        })
    }

    fn cluster(&self) -> MutexGuard<'_, Cluster> {
        self.cluster.lock().unwrap()
    }

    fn broker(&self) -> MutexGuard<'_, Broker> {
        self.broker.lock().unwrap()
    }

    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap()
    }

    fn item(&self, id: usize) -> Item {
        self.items.lock().unwrap()[id]
    }

    fn items(&self) -> Vec<Item> {
        self.items.lock().unwrap().clone()
    }

    fn process(&self, slot: usize) -> Option<Arc<Process>> {
        self.processes.lock().unwrap().get(&slot).cloned()
    }

    fn has_processes(&self) -> bool {
        !self.processes.lock().unwrap().is_empty()
    }

    fn is_jumping(&self) -> bool {
        self.is_jumping.load(Ordering::Relaxed)
    }

    fn is_flawless(&self) -> bool {
        self.is_flawless.load(Ordering::Relaxed)
    }

    /// Lets a call or a handler take up to `max_millis`.
    async fn take_time(&self, max_millis: usize) {
        if !self.is_jumping() {
            sleep(self.millis(0..max_millis)).await;
        }
    }

    /// Waits for the end of the work, and checks the result.
    async fn finish(&self) {
        self.is_idle.store(true, Ordering::Relaxed);
        self.log("the faults have ended");
        let deadline = self.now() + RECOVERY_LIMIT;
        while let Some(work) = checks::unfinished_work(self) {
            if self.now() >= deadline {
                self.violation(format!("the work is not complete: {work}"));
                break;
            }
            sleep(2 * SECOND).await;
        }
        checks::at_end(self);
    }

    /// Also breaks the reference cycles through the processes.
    fn into_report(self: Arc<Self>) -> Report {
        self.processes.lock().unwrap().clear();
        self.report()
    }
}

fn simulate(seed: u64) -> Report {
    on_paused_clock(async {
        let run = Run::new(seed, Setup::from_seed(seed));
        let application = Application::new(&run);
        let scenario = async {
            faults::inject(&run, &application).await;
            run.finish().await;
        };
        tokio::select! {
            biased;
            () = scenario => {}
            never = traffic::produce(&run) => match never {},
            never = application.send_continually() => match never {},
            never = operator::attend(&run) => match never {},
        }
        run.into_report()
    })
}

#[test]
fn lost_writes_are_reread_or_reported() {
    // Each of these fails without one rule: the save's guard, `until`, the floor, the advance of the queue's sequence,
    // the relay's binding to its server, and that of a consumer's cache of dead letters.
    let by_rule = [0, 5, 11, 17, 18, 42];
    // These add idle days and a restore, a broker without topic IDs, and a consumer without a transaction.
    let others =
        short_or_long(vec![2, 3, 13], Vec::from_iter((0..100).filter(|seed| !by_rule.contains(seed))));
    run_seeds(simulate, by_rule.into_iter().chain(others));
}

/// Returns a run of one application's orders and jobs, with no other faults than those that the test causes.
fn start_flawless(processes: usize) -> (Arc<Run>, Application) {
    let run = Run::new(0, Setup { processes, may_advance_numbers: false, ..Setup::from_seed(0) });
    run.is_flawless.store(true, Ordering::Relaxed);
    (0..processes).for_each(|slot| process::start(&run, slot));
    let application = Application::new(&run);
    (run, application)
}

#[test]
fn job_that_was_taken_before_a_failover_removes_no_job_with_its_number() {
    for flaw in [None, Some(Flaw::IsExpired)] {
        let report = on_paused_clock(async {
            let (run, application) = start_flawless(1);
            let standby = run.cluster().copy(&run);
            application.commit_one(Kind::Job, flaw).await;
            // The job's claim then waits for the new server.
            run.cluster().crashes_after_take = true;
            assert!(run.wait_until(60 * SECOND, || run.cluster().is_down).await);
            faults::promote(&run, standby, run.now());
            application.commit_one(Kind::Job, None).await;
            run.finish().await;
            run.into_report()
        });
        assert_eq!(report.violations, [""; 0], "{flaw:?}");
    }
}

#[test]
fn outbox_dead_letter_with_the_number_of_a_lost_one_holds_its_key() {
    on_paused_clock(async {
        let (run, application) = start_flawless(1);
        for _ in 0..2 {
            let standby = run.cluster().copy(&run);
            application.commit_one(Kind::Order, Some(Flaw::IsUndeliverable)).await;
            let follower = application.commit_one(Kind::Order, None).await;
            let has_passed = || run.history().arrivals.contains_key(&follower);
            assert!(!run.wait_until(60 * SECOND, has_passed).await);
            faults::crash(&run);
            faults::promote(&run, standby, run.now());
        }
        run.into_report();
    });
}

#[test]
fn restart_of_the_server_repeats_no_delivery_or_job_and_logs_no_warning() {
    let logs = Logs::default();
    let _capture = tracing::dispatcher::set_default(&logs.subscriber(Level::WARN));
    let report = on_paused_clock(async {
        let (run, application) = start_flawless(2);
        for _ in 0..20 {
            application.commit(application.prepare(20).await);
            sleep(run.millis(0..3000)).await;
            let standby = run.cluster().copy(&run);
            faults::crash(&run);
            faults::promote(&run, standby, run.now());
        }
        run.finish().await;
        assert_eq!(run.history().duplicates, 0);
        run.into_report()
    });
    assert_eq!(report.violations, [""; 0]);
    assert_eq!(logs.lines(&["WARN"]), [""; 0]);
    assert_eq!(logs.lines(&["ERROR"]), [""; 0]);
}
