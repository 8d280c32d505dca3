//! Some or all of 200 keys fail as `unavailable`, in a handler that returns one error for its whole batch.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use einmal::worker::{DurableRetries, Lanes, WorkerBuilder};
use einmal::{Answers, BatchHandler, BatchTxHandler, Clock, Context, Failure, Policy, Reply, TxHandler};
use einmal_test_support::database::{Client, Database, Direct, Tx};

use crate::common::controlled::{MINUTE, Rig, unavailable};
use crate::common::inbox::MemoryInbox;
use crate::common::*;

const KEYS: usize = 200;
const MESSAGES: usize = 2 * KEYS;
const PARTITIONS: usize = 2;
/// The most calls that the searches of ten seconds add: eight of them, with two calls for each of seven halvings.
const SEARCH_CALLS: usize = 8 * 2 * 7;
const BEFORE_FIRST_RETRY: Duration = Duration::from_millis(900);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Order {
    Key,
    Partition,
    None,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Style {
    Batch,
    BatchInTx,
    SharedTx,
    /// One failure rolls back the whole transaction. This store has no queue for durable retries.
    SharedTxWithoutSavepoints,
}

#[derive(Clone, Copy, Debug)]
struct Case {
    order: Order,
    is_durable: bool,
    style: Style,
}

fn cases(style: Style) -> impl Iterator<Item = Case> {
    let with_order = move |order| [true, false].map(|is_durable| Case { order, is_durable, style });
    let all = [Order::Key, Order::Partition, Order::None].into_iter().flat_map(with_order);
    all.filter(move |case| !case.is_durable || style != Style::SharedTxWithoutSavepoints)
}

fn shared_tx_cases() -> impl Iterator<Item = Case> {
    cases(Style::SharedTx).chain(cases(Style::SharedTxWithoutSavepoints))
}

const fn partition(number: usize) -> usize {
    number % KEYS / (KEYS / PARTITIONS)
}

const fn ten_scattered(key: usize) -> bool {
    key % 20 == 7
}

const fn first_ten(key: usize) -> bool {
    key < 10
}

struct State {
    is_down: fn(usize) -> bool,
    failure: fn() -> Failure,
    /// How long a failing call of a batch handler takes.
    failure_time: Duration,
    calls: usize,
    max_attempt: u32,
    /// The messages of the batches that have succeeded, in order.
    done: Vec<usize>,
}

#[derive(Clone)]
struct Dependency(Rig, Arc<Mutex<State>>);

impl Dependency {
    fn call(&self, batch: &[Context]) -> Result<Vec<usize>, Failure> {
        let mut state = self.1.lock().unwrap();
        state.calls += 1;
        state.max_attempt = batch.iter().map(Context::attempt).fold(state.max_attempt, u32::max);
        let numbers: Vec<usize> =
            batch.iter().map(|context| context.key().id().as_str().parse().unwrap()).collect();
        if numbers.iter().any(|number| (state.is_down)(number % KEYS)) {
            Err((state.failure)())
        } else {
            Ok(numbers)
        }
    }
}

#[async_trait]
impl BatchHandler for Dependency {
    async fn handle(&self, batch: Vec<Context>) -> Result<Answers, Failure> {
        let (numbers, failure_time) = (self.call(&batch), self.1.lock().unwrap().failure_time);
        if numbers.is_err() && !failure_time.is_zero() {
            self.0.clock.sleep(failure_time).await;
        }
        let numbers = numbers?;
        self.1.lock().unwrap().done.extend(numbers);
        Ok(batch.iter().map(|_| Ok(Reply::none())).collect())
    }
}

#[async_trait]
impl TxHandler<MemoryInbox> for Dependency {
    async fn handle(&self, context: Context, tx: &mut Vec<String>) -> Result<Reply, Failure> {
        tx.extend(self.call(&[context])?.iter().map(usize::to_string));
        Ok(Reply::none())
    }
}

#[async_trait]
impl TxHandler<Client> for Dependency {
    async fn handle(&self, context: Context, tx: &mut Tx) -> Result<Reply, Failure> {
        TxHandler::<MemoryInbox>::handle(self, context, &mut tx.rows).await
    }
}

#[async_trait]
impl BatchTxHandler<Client> for Dependency {
    async fn handle(&self, batch: Vec<Context>, tx: &mut Tx) -> Result<Answers, Failure> {
        tx.rows.extend(self.call(&batch)?.iter().map(usize::to_string));
        Ok(batch.iter().map(|_| Ok(Reply::none())).collect())
    }
}

struct Scene {
    case: Case,
    rig: Rig,
    state: Arc<Mutex<State>>,
    inbox: MemoryInbox,
    database: Arc<Database>,
    running: RunningWorker,
}

impl Scene {
    /// Starts a worker with the defaults of a service, and delivers two messages of each key.
    fn start(case: Case, is_down: fn(usize) -> bool) -> Self {
        let rig = Rig::default();
        let state = State {
            is_down,
            failure: unavailable,
            failure_time: Duration::ZERO,
            calls: 0,
            max_attempt: 0,
            done: Vec::new(),
        };
        let (state, inbox) = (Arc::new(Mutex::new(state)), MemoryInbox::new(&rig.clock));
        let builder = match case.order {
            Order::Key => rig.builder(Lanes::Key).order_by_key(),
            // As the adapter's default, this order is not strict.
            Order::Partition => WorkerBuilder::new(rig.clone(), config(Lanes::Partition)),
            Order::None => rig.builder(Lanes::None),
        };
        let builder = builder.durable_retries(case.is_durable.then(DurableRetries::default));
        let handler = Dependency(rig.clone(), Arc::clone(&state));
        let database = Database::new(rig.clock.shared(), rig.store());
        let (client, shared_tx) =
            (database.connect(Arc::new(Direct)), Policy::builder().shared_tx(32).build().unwrap());
        let worker = match case.style {
            Style::Batch => builder.build_batch(rig.store(), AllOrNothing(handler)),
            Style::BatchInTx => builder.build_batch_in_tx(client, handler),
            Style::SharedTx => builder.policy(shared_tx).build_in_tx(client, handler),
            Style::SharedTxWithoutSavepoints => builder.policy(shared_tx).build_in_tx(inbox.clone(), handler),
        };
        let mut running = run(worker.unwrap());
        for number in 0..MESSAGES {
            let delivery = delivery_from(
                partition(number).try_into().unwrap(),
                number.try_into().unwrap(),
                &number.to_string(),
            );
            drop(running.source.push(delivery.with_key(Some((number % KEYS).to_string().into()))));
        }
        Self { case, rig, state, inbox, database, running }
    }

    /// Returns the messages that have had their effect. They are in order, except in the store without savepoints.
    fn done(&self) -> Vec<usize> {
        let counted =
            self.inbox.rows().into_iter().flat_map(|(row, count)| (0..count).map(move |_| row.clone()));
        let rows = counted.chain(self.database.durable_rows()).map(|row| row.parse().unwrap());
        rows.chain(self.state.lock().unwrap().done.clone()).collect()
    }

    async fn wait(&self, time: Duration) {
        let (clock, step) = (&self.rig.clock, time / 30);
        run_until_idle().await;
        for _ in 0..30 {
            clock.advance(step);
            run_until_idle().await;
        }
    }

    fn take_calls(&self) -> usize {
        std::mem::take(&mut self.state.lock().unwrap().calls)
    }

    /// Asserts that exactly the messages are done that neither fail nor have to wait behind one that does.
    #[track_caller]
    fn assert_only_failing_keys_wait(&self) {
        assert_eq!(self.wrongly_waiting(), 0, "messages that wait for other keys in {:?}", self.case);
    }

    fn wrongly_waiting(&self) -> usize {
        let is_down = self.state.lock().unwrap().is_down;
        let done = self.done();
        let blocks_partition = self.case.order == Order::Partition && !self.case.is_durable;
        let must_wait = |number: usize| {
            let is_blocker = |earlier| partition(earlier) == partition(number) && is_down(earlier % KEYS);
            is_down(number % KEYS) || (blocks_partition && (0..number).any(is_blocker))
        };
        (0..MESSAGES).filter(|number| done.contains(number) == must_wait(*number)).count()
    }

    /// Ends the outage, and asserts that each message succeeds once, in order and on its first attempt.
    async fn recover(&self) {
        self.state.lock().unwrap().is_down = |_| false;
        let is_done = async || {
            run_until_idle().await;
            self.done().len() >= MESSAGES
        };
        outbox::run_until(&self.rig.clock, is_done).await;
        let (done, case) = (self.done(), self.case);
        assert_eq!((self.state.lock().unwrap().max_attempt, self.rig.dead_ids()), (1, vec![]), "{case:?}");
        assert_eq!((done.len(), BTreeSet::from_iter(&done).len()), (MESSAGES, MESSAGES), "{case:?}");
        if case.order != Order::None && case.style != Style::SharedTxWithoutSavepoints {
            let place = |number| done.iter().position(|done| *done == number);
            assert!((0..KEYS).all(|key| place(key) < place(key + KEYS)), "{case:?}");
        }
    }
}

async fn only_ten_keys_wait(case: Case) {
    for is_down in [ten_scattered, first_ten] {
        let scene = Scene::start(case, is_down);
        for time in [BEFORE_FIRST_RETRY, 10 * SECOND] {
            scene.wait(time).await;
            scene.assert_only_failing_keys_wait();
        }
        scene.recover().await;
    }
}

#[tokio::test]
async fn only_the_unavailable_keys_of_a_batch_wait() {
    for case in cases(Style::Batch).chain(cases(Style::BatchInTx)) {
        only_ten_keys_wait(case).await;
    }
}

#[tokio::test]
async fn only_the_unavailable_keys_of_a_shared_transaction_wait() {
    for case in shared_tx_cases() {
        only_ten_keys_wait(case).await;
    }
}

#[tokio::test]
async fn snooze_in_a_shared_transaction_delays_only_its_own_key() {
    for case in shared_tx_cases() {
        let scene = Scene::start(case, ten_scattered);
        scene.state.lock().unwrap().failure = || Failure::snooze(5 * SECOND);
        scene.wait(BEFORE_FIRST_RETRY).await;
        scene.assert_only_failing_keys_wait();
        scene.recover().await;
    }
}

#[tokio::test]
async fn retries_finish_when_a_total_outage_becomes_partial() {
    for case in cases(Style::Batch) {
        let scene = Scene::start(case, |_| true);
        scene.wait(BEFORE_FIRST_RETRY).await;
        scene.state.lock().unwrap().is_down = ten_scattered;
        scene.wait(MINUTE / 2).await;
        scene.assert_only_failing_keys_wait();
        scene.recover().await;
    }
}

#[tokio::test]
async fn keys_that_failed_before_leave_the_searches_to_the_others() {
    let mut scene =
        Scene::start(Case { order: Order::None, is_durable: true, style: Style::Batch }, first_ten);
    scene.wait(BEFORE_FIRST_RETRY).await;
    // The retries of the twenty failing messages are now searched without any success.
    scene.wait(SECOND).await;
    for number in [2 * KEYS, 2 * KEYS + 50] {
        drop(scene.running.source.push(delivery_from(0, number.try_into().unwrap(), &number.to_string())));
    }
    scene.wait(SECOND / 10).await;
    assert!(scene.done().contains(&(2 * KEYS + 50)));
}

#[tokio::test]
async fn total_outage_costs_few_calls_and_recovers_in_batches() {
    for case in cases(Style::Batch) {
        let scene = Scene::start(case, |_| true);
        scene.wait(BEFORE_FIRST_RETRY).await;
        let in_outage = scene.take_calls();
        scene.recover().await;
        let in_recovery = scene.take_calls();
        println!("{case:?}: {in_outage} calls in the outage, and {in_recovery} in the recovery");
        assert!(in_outage <= SEARCH_CALLS + MESSAGES / 100);
        assert!(in_recovery <= MESSAGES / 8);
    }
}

#[tokio::test]
async fn long_total_outage_limits_the_searches_in_every_period() {
    let scene =
        Scene::start(Case { order: Order::Partition, is_durable: true, style: Style::Batch }, |_| true);
    for period in 0..3 {
        scene.wait(10 * SECOND).await;
        let calls = scene.take_calls();
        println!("{calls} calls in period {period}");
        // The retries themselves come back in batches too.
        assert!(calls <= SEARCH_CALLS + MESSAGES / 8);
    }
    scene.recover().await;
}

#[tokio::test]
async fn slow_total_outage_has_one_search_at_a_time() {
    for case in cases(Style::Batch).filter(|case| case.is_durable) {
        let scene = Scene::start(case, |_| true);
        scene.state.lock().unwrap().failure_time = 2 * SECOND;
        scene.wait(10 * SECOND).await;
        let calls = scene.take_calls();
        let search_calls = if case.order == Order::Key { KEYS / PARTITIONS } else { 2 * 7 };
        // The retries themselves come back in batches too.
        assert!(calls <= search_calls + MESSAGES / 8, "{calls} calls in {case:?}");
        scene.recover().await;
    }
}

#[tokio::test]
async fn slow_partial_outage_delays_only_its_keys() {
    let scene =
        Scene::start(Case { order: Order::Key, is_durable: true, style: Style::Batch }, ten_scattered);
    scene.state.lock().unwrap().failure_time = 2 * SECOND;
    // The batches that were not searched at first return from the store, and are then bisected call by call.
    for period in 0..30 {
        if scene.wrongly_waiting() > 0 {
            scene.wait(10 * SECOND).await;
            println!("{} wait after period {period}", scene.wrongly_waiting());
        }
    }
    scene.assert_only_failing_keys_wait();
    scene.recover().await;
}

#[tokio::test]
async fn search_that_would_exceed_the_time_limit_does_not_begin() {
    let scene = Scene::start(Case { order: Order::None, is_durable: true, style: Style::Batch }, |_| true);
    scene.state.lock().unwrap().failure_time = MINUTE;
    scene.wait(MINUTE + BEFORE_FIRST_RETRY).await;
    assert_eq!(scene.take_calls(), MESSAGES / 100);
}
