//! Counts the calls of a batch handler during and after a total outage, wherever its failed messages wait.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use einmal::jobs::{Job, Jobs};
use einmal::worker::{Ack, Assignment, DurableRetries, Incoming, Lanes, WorkerBuilder, WorkerConfig};
use einmal::{
    Answers, BatchHandler, Context, Delivery, Failure, IdSource, Identify, MemoryConfig, MemoryStore, Policy,
    Position, Reply,
};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::batch_outages::Log;
use crate::on_paused_clock;
use crate::world::{SECOND, World};

const RECORDS: usize = 3000;
const PARTITIONS: usize = 3;
const CALL_TIME: Duration = Duration::from_millis(20);
const OUTAGE: Duration = Duration::from_secs(30);
const DRAIN_LIMIT: Duration = Duration::from_secs(300);
const MAX_CALLS_IN_OUTAGE: usize = 1500;
const MAX_CALLS_TO_DRAIN: usize = 150;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Order {
    Key,
    Partition,
    None,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Wait {
    InStore,
    InPlace,
    AtBroker,
    /// The messages are jobs.
    InQueue,
}

/// Only an unordered message returns to its broker.
const SETUPS: [(Order, Wait); 7] = [
    (Order::Key, Wait::InStore),
    (Order::Key, Wait::InPlace),
    (Order::Partition, Wait::InStore),
    (Order::Partition, Wait::InPlace),
    (Order::None, Wait::InStore),
    (Order::None, Wait::InPlace),
    (Order::None, Wait::AtBroker),
];

/// Every way in on which a poison message holds only its own key.
fn setups_that_pass_poison() -> impl Iterator<Item = (Order, Wait)> {
    let consumers = SETUPS.into_iter().filter(|setup| *setup != (Order::Partition, Wait::InPlace));
    consumers.chain([(Order::Key, Wait::InQueue), (Order::None, Wait::InQueue)])
}

#[derive(Clone, Copy, Debug)]
struct Case {
    order: Order,
    wait: Wait,
    keys: usize,
    is_unavailable: bool,
    /// Whether the handler returns a result for each message.
    has_separate_results: bool,
}

impl Case {
    const fn new((order, wait): (Order, Wait)) -> Self {
        Self { order, wait, keys: RECORDS, is_unavailable: false, has_separate_results: false }
    }
}

#[derive(Default)]
struct State {
    is_down: bool,
    /// These messages fail every call that they are in.
    poison: Range<usize>,
    /// Exceptions from `poison`.
    good: Vec<usize>,
    calls: Vec<Vec<usize>>,
    done: Vec<usize>,
}

#[derive(Clone)]
struct Api(Case, Arc<Mutex<State>>);

#[async_trait]
impl BatchHandler for Api {
    async fn handle(&self, batch: Vec<Context>) -> Result<Answers, Failure> {
        sleep(CALL_TIME).await;
        let case = self.0;
        let ids: Vec<usize> =
            batch.iter().map(|context| context.key().id().as_str().parse().unwrap()).collect();
        let mut state = self.1.lock().unwrap();
        state.calls.push(ids.clone());
        if !state.is_down && !ids.iter().any(|id| state.poison.contains(id) && !state.good.contains(id)) {
            state.done.extend(&ids);
            return Ok(ids.iter().map(|_| Ok(Reply::none())).collect());
        }
        let failure =
            || if case.is_unavailable { Failure::unavailable("down") } else { Failure::retry("down") };
        if case.has_separate_results {
            Ok(ids.iter().map(|_| Err(failure())).collect())
        } else {
            Err(failure())
        }
    }

    fn may_succeed_after_failure(&self) -> bool {
        self.0.has_separate_results
    }
}

#[derive(Clone)]
struct Broker(Case, mpsc::Sender<Incoming<Receipt>>);

impl Broker {
    fn deliver(&self, id: usize) {
        let key = id % self.0.keys;
        let position =
            Position::in_log("log", (key % PARTITIONS).try_into().unwrap(), id.try_into().unwrap());
        let delivery = Delivery::new(position, Some(format!(r#"{{"id":"{id}"}}"#).into()))
            .with_key(Some(key.to_string().into()));
        let ack = Receipt(self.clone(), id);
        assert!(self.1.try_send(Incoming { delivery, assignment: Assignment::default(), ack }).is_ok());
    }
}

struct Receipt(Broker, usize);

#[async_trait]
impl Ack for Receipt {
    fn settle(self) {}

    async fn return_later(&mut self, delay: Duration) -> bool {
        let (broker, id) = (self.0.clone(), self.1);
        if broker.0.wait != Wait::AtBroker {
            return false;
        }
        tokio::spawn(async move {
            sleep(delay).await;
            broker.deliver(id);
        });
        true
    }
}

struct Scene {
    broker: Broker,
    jobs: Option<Jobs>,
    state: Arc<Mutex<State>>,
}

impl Scene {
    fn start(case: Case, policy: Policy) -> Self {
        let clock = World::new(0).process_clock();
        let state = Arc::<Mutex<State>>::default();
        let store = MemoryStore::new(MemoryConfig::default(), clock.clone());
        let api = Api(case, Arc::clone(&state));
        let (source, receiver) = mpsc::channel(RECORDS);
        let broker = Broker(case, source);
        if case.wait == Wait::InQueue {
            let jobs = Jobs::builder(store, "jobs").clock(clock).build().unwrap();
            let worker = jobs.worker().policy(policy).handle_batches(api).unwrap();
            tokio::spawn(async move { worker.run(CancellationToken::new()).await });
            return Self { broker, jobs: Some(jobs), state };
        }
        let lanes = if case.order == Order::None { Lanes::None } else { Lanes::Partition };
        let builder = WorkerBuilder::new(Log, WorkerConfig { lanes, ..WorkerConfig::default() })
            .identify(Identify::new([IdSource::JsonPointer("/id".into())]))
            .clock(clock)
            .policy(policy);
        let builder = if case.order == Order::Key { builder.order_by_key() } else { builder };
        // By default, no message waits in the in-memory store.
        let builder = match case.wait {
            Wait::InStore => builder.durable_retries(Some(DurableRetries::default())),
            Wait::InPlace | Wait::AtBroker | Wait::InQueue => builder,
        };
        let worker = builder.build_batch(store, api).unwrap();
        tokio::spawn(async move { worker.run(receiver, CancellationToken::new()).await });
        Self { broker, jobs: None, state }
    }

    async fn send(&self, ids: Range<usize>) {
        let Some(jobs) = &self.jobs else { return ids.for_each(|id| self.broker.deliver(id)) };
        let case = self.broker.0;
        let job = |id: usize| {
            let job = Job::new(id.to_string(), "{}");
            if case.order == Order::None { job } else { job.ordering_key((id % case.keys).to_string()) }
        };
        let results = jobs.enqueue_all(ids.map(job)).await.unwrap();
        assert!(results.iter().all(Result::is_ok));
    }

    /// Sends `poison` and the `good` messages behind it, and returns how long those wait.
    async fn send_behind_poison(&self, poison: Range<usize>, good: usize) -> Duration {
        let end = poison.end + good;
        let count = {
            let mut state = self.state.lock().unwrap();
            state.poison = 0..end;
            state.good.extend(poison.end..end);
            state.good.len()
        };
        let began = Instant::now();
        self.send(poison.start..end).await;
        self.drain(count).await;
        began.elapsed()
    }

    /// Delivers `ids` during an outage, and returns the number of calls so far when it ends.
    async fn outage(&self, ids: Range<usize>) -> usize {
        self.state.lock().unwrap().is_down = true;
        ids.for_each(|id| self.broker.deliver(id));
        sleep(OUTAGE).await;
        let mut state = self.state.lock().unwrap();
        state.is_down = false;
        state.calls.len()
    }

    /// Waits until `count` messages are done, or the backlog has stalled.
    async fn drain(&self, count: usize) {
        let began = Instant::now();
        while self.state.lock().unwrap().done.len() < count && began.elapsed() < DRAIN_LIMIT {
            sleep(SECOND / 10).await;
        }
    }
}

/// Prints the calls of `case`, and returns that line if they exceed a limit.
async fn count_calls(case: Case) -> Option<String> {
    let scene = Scene::start(case, Policy::default());
    let in_outage = scene.outage(0..RECORDS).await;
    scene.drain(RECORDS).await;
    let State { calls, mut done, .. } = std::mem::take(&mut *scene.state.lock().unwrap());
    let to_drain = calls.len() - in_outage;
    let line =
        format!("{case:?}: {in_outage} calls in the outage, and {to_drain} for {} records", done.len());
    println!("{line}");
    if case.order == Order::None {
        done.sort_unstable();
    }
    done.sort_by_key(|id| id % case.keys);
    let is_ordered = done.is_sorted_by(|one, next| one % case.keys != next % case.keys || one < next);
    assert!(is_ordered, "a message succeeded twice, or out of order: {line}");
    (done.len() < RECORDS || in_outage > MAX_CALLS_IN_OUTAGE || to_drain > MAX_CALLS_TO_DRAIN).then_some(line)
}

#[test]
fn backlog_of_an_outage_drains_in_few_calls() {
    let mut misses = Vec::new();
    for setup in SETUPS {
        for is_unavailable in [false, true] {
            for (keys, has_separate_results) in
                [(RECORDS, false), (RECORDS / 10, false), (RECORDS / 10, true)]
            {
                let case = Case { keys, is_unavailable, has_separate_results, ..Case::new(setup) };
                misses.extend(on_paused_clock(count_calls(case)));
            }
        }
    }
    assert!(misses.is_empty(), "{}", misses.join("\n"));
}

#[test]
fn message_that_failed_while_others_succeeded_stays_alone() {
    const POISON: usize = 50;
    // It would block its partition.
    for setup in SETUPS.into_iter().filter(|setup| *setup != (Order::Partition, Wait::InPlace)) {
        on_paused_clock(async {
            let scene = Scene::start(Case::new(setup), Policy::default());
            scene.state.lock().unwrap().poison = POISON..POISON + 1;
            (0..300).for_each(|id| scene.broker.deliver(id));
            scene.drain(299).await;
            sleep(SECOND).await;
            scene.outage(300..1000).await;
            scene.drain(999).await;
            let state = scene.state.lock().unwrap();
            let sizes = state.calls.iter().filter(|call| call.contains(&POISON)).map(Vec::len);
            let sizes: Vec<_> = sizes.skip_while(|size| *size > 1).collect();
            assert_eq!(state.done.len(), 999, "{setup:?}");
            assert!(sizes.len() > 2 && sizes.iter().all(|size| *size == 1), "{setup:?}: {sizes:?}");
        });
    }
}

#[test]
fn poison_messages_that_look_like_an_outage_use_up_their_attempts() {
    const COUNT: usize = 200;
    on_paused_clock(async {
        let policy = Policy::builder().max_attempts(1).build().unwrap();
        let scene = Scene::start(Case::new((Order::None, Wait::InStore)), policy);
        scene.state.lock().unwrap().poison = 0..COUNT;
        (0..COUNT).for_each(|id| scene.broker.deliver(id));
        sleep(3600 * SECOND).await;
        let state = scene.state.lock().unwrap();
        let alone: BTreeSet<_> = state.calls.iter().filter(|call| call.len() == 1).collect();
        assert_eq!(alone.len(), COUNT);
    });
}

#[test]
fn good_messages_finish_promptly_behind_a_run_of_poison_messages() {
    for setup in setups_that_pass_poison() {
        for (run, seconds) in [(100, 15), (150, 15), (200, 15), (600, 200)] {
            on_paused_clock(async {
                let scene = Scene::start(Case::new(setup), Policy::default());
                let waited = scene.send_behind_poison(0..run, 10).await;
                println!("{setup:?}: {waited:?} behind {run} poison messages");
                assert!(waited < seconds * SECOND, "{setup:?}: {waited:?} behind {run} poison messages");
            });
        }
    }
}

#[test]
fn good_messages_finish_promptly_among_trickling_poison_messages() {
    for setup in setups_that_pass_poison() {
        on_paused_clock(async {
            let scene = Scene::start(Case::new(setup), Policy::default());
            scene.send_behind_poison(0..100, 0).await;
            sleep(10 * SECOND).await;
            for first in (100..).step_by(7).take(8) {
                let waited = scene.send_behind_poison(first..first + 5, 2).await;
                assert!(waited < 10 * SECOND, "{setup:?}: {waited:?} behind message {first}");
                sleep(2 * SECOND).await;
            }
        });
    }
}

#[test]
fn poison_messages_run_alone_once_another_message_has_succeeded() {
    const RUN: usize = 150;
    for setup in setups_that_pass_poison() {
        on_paused_clock(async {
            let scene = Scene::start(Case::new(setup), Policy::default());
            scene.send_behind_poison(0..RUN, 0).await;
            sleep(20 * SECOND).await;
            scene.send_behind_poison(RUN..RUN, 1).await;
            sleep(120 * SECOND).await;
            scene.state.lock().unwrap().calls.clear();
            sleep(300 * SECOND).await;
            let state = scene.state.lock().unwrap();
            assert_eq!(state.calls.iter().map(Vec::len).max(), Some(1), "{setup:?}");
        });
    }
}

#[test]
fn slow_batch_is_bisected_after_a_run_of_poison_messages() {
    const RUN: usize = 64;
    const GOOD: usize = 30;
    on_paused_clock(async {
        // No search of an unavailable batch fits into this limit.
        let policy = Policy::builder().time_limit(10 * CALL_TIME).build().unwrap();
        let scene = Scene::start(Case::new((Order::None, Wait::InPlace)), policy);
        scene.state.lock().unwrap().poison = 0..RUN + 1;
        (0..RUN).for_each(|id| scene.broker.deliver(id));
        sleep(300 * SECOND).await;
        (RUN..=RUN + GOOD).for_each(|id| scene.broker.deliver(id));
        // An unavailable batch would wait for at least a second.
        sleep(SECOND * 9 / 10).await;
        assert_eq!(scene.state.lock().unwrap().done.len(), GOOD);
    });
}

#[test]
fn key_that_waits_in_place_is_tried_by_itself_eventually_and_before_its_deadline() {
    const KEYS: usize = 1000;
    for max_age in [3600 * SECOND, 60 * SECOND] {
        on_paused_clock(async {
            let case = Case { is_unavailable: true, ..Case::new((Order::Key, Wait::InPlace)) };
            let scene = Scene::start(case, Policy::builder().max_age(max_age).build().unwrap());
            // Any one of these keys could be a healthy one, which fails only because of the others in its batch.
            scene.state.lock().unwrap().poison = 0..KEYS;
            (0..KEYS).for_each(|id| scene.broker.deliver(id));
            sleep(400 * SECOND).await;
            let state = scene.state.lock().unwrap();
            let alone: BTreeSet<_> = state.calls.iter().filter(|call| call.len() == 1).collect();
            assert_eq!(alone.len(), KEYS, "{max_age:?}");
        });
    }
}
