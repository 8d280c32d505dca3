//! Checks that a batch handler whose dependency throttles it drains its backlog in order, with large batches and few
//! refused calls if it waits or snoozes, and that keys which always fail hold no others meanwhile.

use std::collections::BTreeSet;
use std::iter::repeat_n;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use einmal::worker::{
    Ack, Assignment, DurableRetries, Incoming, Lanes, Refetch, WorkerBuilder, WorkerConfig,
};
use einmal::{
    Answers, BatchHandler, BatchTxHandler, Context, Delivery, Failure, IdSource, Identify, InboxMode,
    MemoryConfig, MemoryStore, Position, Reply, StoreError,
};
use einmal_test_support::database::{Client, Database, Network, Tx, connection_lost};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::batch_outages::Log;
use crate::world::{SECOND, SimClock, World};
use crate::{Report, on_paused_clock, run_seeds};

const MESSAGES: usize = 10_000;
const KEYS: usize = 1_000;
/// A backlog that has not drained by then has stalled.
const DRAIN_LIMIT: Duration = Duration::from_secs(3 * 3600);
/// By default, the dependency accepts one call in each interval, and a burst of five.
const INTERVAL: Duration = Duration::from_millis(200);
const BURST: Duration = Duration::from_millis(800);

/// What the handler does at the limit.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Reaction {
    /// It waits in a first-come queue, which another process has filled for this long.
    Waits(Duration),
    /// It tries again after this interval, without returning.
    Polls(Duration),
    Snoozes(Duration),
    Unavailable,
}

#[derive(Debug)]
struct Scenario {
    reaction: Reaction,
    interval: Duration,
    burst: Duration,
    /// The time of a call, and the further time for each of its messages.
    cost: (Duration, Duration),
    is_durable: bool,
    is_ordered: bool,
    /// With an inbox, each call holds one of seven connections.
    inbox: Option<InboxMode>,
    /// How long it takes to read the whole log again.
    refetch_time: Duration,
    /// When the process is killed, and how long it takes until another receives its messages.
    crash: Option<(Duration, Duration)>,
    /// Whether every twentieth message is sent twice.
    has_duplicates: bool,
    partitions: usize,
    /// The key of each message.
    keys: Vec<usize>,
    /// The keys for which every call is refused.
    down: BTreeSet<usize>,
    /// Whether such a call first passes the limit, like any other.
    fails_after_limit: bool,
    /// The time after which it then returns an error, instead of a refusal.
    error_after: Option<Duration>,
    /// The keys whose messages are `unavailable` in a call that is accepted.
    down_in_call: BTreeSet<usize>,
    /// Whether the handler may complete a message after another one has failed, as opposed to returning `Ok(())`.
    has_separate_results: bool,
    /// The offset of a message that can't move into the store.
    unstorable: Option<i64>,
}

impl Scenario {
    fn has_down_key(&self, ids: &[usize]) -> bool {
        ids.iter().any(|id| self.down.contains(&self.keys[*id]))
    }

    fn healthy_messages(&self) -> usize {
        self.keys.iter().filter(|key| !self.down.contains(key) && !self.down_in_call.contains(key)).count()
    }

    fn refusal(&self) -> Failure {
        match self.reaction {
            Reaction::Snoozes(delay) => Failure::snooze(delay),
            _ => Failure::unavailable("too many requests"),
        }
    }

    /// Returns a backlog over this many random keys, for a quick handler whose dependency has no limit.
    fn new(rng: &mut StdRng, key_count: usize) -> Self {
        Self {
            reaction: Reaction::Unavailable,
            interval: Duration::ZERO,
            burst: BURST,
            cost: (Duration::from_millis(10), Duration::ZERO),
            is_durable: true,
            is_ordered: true,
            inbox: None,
            refetch_time: SECOND,
            crash: None,
            has_duplicates: false,
            partitions: 6,
            keys: (0..MESSAGES).map(|_| rng.random_range(0..key_count)).collect(),
            down: BTreeSet::new(),
            fails_after_limit: false,
            error_after: None,
            down_in_call: BTreeSet::new(),
            has_separate_results: false,
            unstorable: None,
        }
    }
}

#[derive(Default)]
struct State {
    paid_until: Option<Instant>,
    accepted: usize,
    refused: usize,
    offloaded: usize,
    settled: usize,
    done: Vec<usize>,
}

#[derive(Clone)]
struct Api(Arc<Scenario>, Arc<Mutex<State>>);

impl Api {
    /// Returns when the call is served, or `None` if it is refused.
    fn request(&self, ids: &[usize]) -> Option<Instant> {
        let (scenario, state, now) = (&self.0, &mut *self.1.lock().unwrap(), Instant::now());
        let queue = if let Reaction::Waits(queue) = scenario.reaction { Some(queue) } else { None };
        let paid_until = state.paid_until.unwrap_or(now + queue.unwrap_or_default()).max(now);
        let is_down = scenario.has_down_key(ids) && !scenario.fails_after_limit;
        if is_down || (paid_until > now + scenario.burst && queue.is_none()) {
            state.refused += 1;
            return None;
        }
        state.paid_until = Some(paid_until + scenario.interval);
        Some(now + paid_until.duration_since(now).saturating_sub(scenario.burst))
    }
}

#[async_trait]
impl BatchHandler for Api {
    async fn handle(&self, batch: Vec<Context>) -> Result<Answers, Failure> {
        let Self(scenario, state) = self;
        let ids: Vec<_> = batch.iter().map(|context| context.key().id().as_str().parse().unwrap()).collect();
        for context in batch.iter().filter(|_| scenario.error_after.is_none() || !scenario.has_down_key(&ids))
        {
            let interruptions = u32::from(scenario.crash.is_some() && context.interrupted());
            // A crash under a provisional claim leaves nothing to count.
            let is_uncounted = scenario.inbox == Some(InboxMode::SingleWrite) && context.attempt() == 1;
            let expected = if is_uncounted { 1 } else { 1 + interruptions };
            assert_eq!(context.attempt(), expected, "an attempt was counted");
        }
        sleep(scenario.cost.0 + scenario.cost.1 * batch.len() as u32).await;
        loop {
            match (self.request(&ids), scenario.reaction) {
                (Some(start), _) => break sleep_until(start).await,
                (None, Reaction::Polls(interval)) => sleep(interval).await,
                (None, _) => return Err(scenario.refusal()),
            }
        }
        if scenario.has_down_key(&ids) {
            let Some(time) = scenario.error_after else { return Err(scenario.refusal()) };
            sleep(time).await;
            return Err(Failure::retry("the request failed"));
        }
        let mut state = state.lock().unwrap();
        state.accepted += 1;
        let is_down = |id: &usize| scenario.down_in_call.contains(&scenario.keys[*id]);
        state.done.extend(ids.iter().filter(|id| !is_down(id)));
        let answer = |id| if is_down(id) { Err(Failure::unavailable("down")) } else { Ok(Reply::none()) };
        Ok(ids.iter().map(answer).collect())
    }

    fn may_succeed_after_failure(&self) -> bool {
        self.0.has_separate_results || !self.0.down_in_call.is_empty()
    }
}

#[async_trait]
impl BatchTxHandler<Client> for Api {
    async fn handle(&self, batch: Vec<Context>, _: &mut Tx) -> Result<Answers, Failure> {
        BatchHandler::handle(self, batch).await
    }
}

/// Like Kafka, this returns offloaded content in the order of the log, and not in the order of the requests.
struct Refetches(Delivery, Api);

impl Ack for Refetches {
    fn settle(self) {
        self.1.1.lock().unwrap().settled += 1;
    }

    fn can_hand_over(&self) -> bool {
        self.0.position().offset() != self.1.0.unstorable
    }

    fn can_offload(&self) -> bool {
        true
    }

    fn offload(&mut self) -> Option<Refetch> {
        self.1.1.lock().unwrap().offloaded += 1;
        let (delivery, log_time) = (self.0.clone(), self.1.0.refetch_time);
        Some(Box::pin(async move {
            let offset = u32::try_from(delivery.position().offset().unwrap()).unwrap();
            sleep(log_time * offset / MESSAGES as u32).await;
            Some(delivery)
        }))
    }
}

/// The connection of one process to its database, which ends when the clock of that process stops.
#[derive(Debug)]
struct Link(Arc<SimClock>);

#[async_trait]
impl Network for Link {
    async fn request(&self, _: &str) -> Result<(), StoreError> {
        if self.0.is_stopped() { Err(connection_lost()) } else { Ok(()) }
    }

    async fn response(&self, _: &str) -> Result<(), StoreError> {
        Ok(())
    }

    fn rollback_time(&self) -> Duration {
        Duration::ZERO
    }
}

/// Starts a process that receives all messages. Returns its source, which must stay open, and its task.
fn start(
    api: &Api,
    clock: &Arc<SimClock>,
    store: &MemoryStore,
    database: &Arc<Database>,
) -> (mpsc::Sender<Incoming<Refetches>>, AbortHandle) {
    let scenario = &api.0;
    let worker = WorkerBuilder::new(Log, WorkerConfig { lanes: Lanes::Partition, ..WorkerConfig::default() })
        .identify(Identify::new([IdSource::JsonPointer("/id".into())]))
        .clock(clock.clone())
        .durable_retries(scenario.is_durable.then(DurableRetries::default));
    let worker = if scenario.is_ordered { worker.order_by_key() } else { worker.lanes(Lanes::None) };
    let client = database.connect(Arc::new(Link(Arc::clone(clock))));
    let worker = match scenario.inbox {
        Some(mode) => worker.inbox_mode(mode).build_batch_in_tx(client.with_pool(10), api.clone()),
        None if scenario.crash.is_some() => worker.build_batch(client, api.clone()),
        None => worker.build_batch(store.clone(), api.clone()),
    };
    let (worker, (source, receiver)) = (worker.unwrap(), mpsc::channel(2 * MESSAGES));
    let task = tokio::spawn(async move { worker.run(receiver, CancellationToken::new()).await });
    let copies = |id: usize| repeat_n(id, 1 + usize::from(scenario.has_duplicates && id.is_multiple_of(20)));
    for (offset, id) in (0..).zip((0..scenario.keys.len()).flat_map(copies)) {
        let key = scenario.keys[id];
        let position = Position::in_log("log", (key % scenario.partitions).try_into().unwrap(), offset);
        let delivery = Delivery::new(position, Some(format!(r#"{{"id":"{id}"}}"#).into()))
            .with_key(Some(key.to_string().into()));
        let ack = Refetches(delivery.clone(), api.clone());
        assert!(source.try_send(Incoming { delivery, assignment: Assignment::default(), ack }).is_ok());
    }
    (source, task.abort_handle())
}

/// Delivers all messages, and returns the state when those of the healthy keys are done, with the time until then.
async fn drain(seed: u64, scenario: Scenario, limit: Duration) -> (State, Duration) {
    let (world, api) = (World::new(seed), Api(Arc::new(scenario), Arc::default()));
    let (Api(scenario, state), began) = (api.clone(), Instant::now());
    let store = MemoryStore::new(MemoryConfig::default(), world.process_clock());
    let database = Database::new(world.process_clock(), store.clone());
    if let Some((killed_after, replaced_after)) = scenario.crash {
        let clock = world.process_clock();
        let (_source, task) = start(&api, &clock, &store, &database);
        // Between two calls, so that no effect is left without its outcome.
        sleep(killed_after + Duration::from_millis(3)).await;
        clock.stop();
        task.abort();
        sleep(replaced_after).await;
    }
    let _process = start(&api, &world.process_clock(), &store, &database);
    let healthy = scenario.healthy_messages();
    while state.lock().unwrap().done.len() < healthy && began.elapsed() < limit {
        sleep(SECOND / 10).await;
    }
    let state = std::mem::take(&mut *state.lock().unwrap());
    let mut by_key = state.done.clone();
    if !scenario.is_ordered {
        by_key.sort_unstable();
    }
    by_key.sort_by_key(|id| scenario.keys[*id]);
    assert!(by_key.is_sorted_by(|one, next| scenario.keys[*one] != scenario.keys[*next] || one < next));
    (state, began.elapsed())
}

async fn simulate(seed: u64) -> Report {
    let mut rng = StdRng::seed_from_u64(seed);
    let snoozes = Reaction::Snoozes(*[INTERVAL, SECOND].choose(&mut rng).unwrap());
    let polls = Reaction::Polls(*[INTERVAL / 4, INTERVAL, SECOND].choose(&mut rng).unwrap());
    let (reaction, is_durable) = [
        (Reaction::Waits(Duration::ZERO), true),
        (Reaction::Waits(3 * SECOND), true),
        (polls, true),
        (snoozes, true),
        (Reaction::Unavailable, true),
        (snoozes, false),
    ][(seed % 6) as usize];
    let partitions = rng.random_range(1..=6);
    let mut scenario =
        Scenario { reaction, interval: INTERVAL, is_durable, partitions, ..Scenario::new(&mut rng, KEYS) };
    // `unavailable` means an outage, so such a backlog only has to drain, which takes many calls.
    let messages = if reaction == Reaction::Unavailable { MESSAGES / 10 } else { MESSAGES };
    scenario.keys.truncate(messages);
    let (State { accepted, refused, done, .. }, took) = drain(seed, scenario, DRAIN_LIMIT).await;
    let line = format!(
        "{reaction:?}, durable: {is_durable}, {partitions} partitions: {} messages in {took:?}, with {accepted} accepted \
         and {refused} refused calls",
        done.len()
    );
    println!("{line}");
    // Full batches would take 20 s.
    let max_time = if is_durable { 42 * SECOND } else { 60 * SECOND };
    let is_quick = took <= max_time && refused <= 1000;
    // No speed is promised for a handler that retries inside its call either, because the window can miss its throttle.
    let only_has_to_drain = matches!(reaction, Reaction::Unavailable | Reaction::Polls(_));
    let is_good = done.len() == messages && (is_quick || only_has_to_drain);
    Report { violations: Vec::from_iter((!is_good).then(|| line.clone())), trace: vec![line] }
}

#[test]
fn throttled_backlog_drains_in_large_batches() {
    run_seeds(|seed| on_paused_clock(simulate(seed)), einmal_services::short_or_long(0..6, 0..24));
}

#[test]
fn key_that_always_snoozes_holds_no_other_key_of_its_batch() {
    for (is_durable, interval) in
        [(true, Duration::ZERO), (false, Duration::ZERO), (true, INTERVAL), (false, INTERVAL)]
    {
        let (keys, down) = ((0..600).map(|id| id % 200).collect(), [0, 77, 199].into());
        let (reaction, base) = (Reaction::Snoozes(SECOND), Scenario::new(&mut StdRng::seed_from_u64(0), 1));
        let scenario = Scenario { reaction, interval, is_durable, partitions: 2, keys, down, ..base };
        let (state, took) = on_paused_clock(drain(0, scenario, 120 * SECOND));
        println!("durable: {is_durable}, {interval:?}: {took:?}, {} refused calls", state.refused);
        assert_eq!(state.done.len(), 591, "durable: {is_durable}, a call in each {interval:?}");
    }
}

/// Drains a backlog over this many keys, after `change` has adapted its scenario.
fn drain_with(key_count: usize, change: impl FnOnce(&mut Scenario)) -> (State, Duration) {
    let mut scenario = Scenario::new(&mut StdRng::seed_from_u64(0), key_count);
    change(&mut scenario);
    let (state, took) = on_paused_clock(drain(0, scenario, 300 * SECOND));
    println!("{took:?}, {} calls, {} refused, {} offloaded", state.accepted, state.refused, state.offloaded);
    assert_eq!(state.done.len(), MESSAGES);
    (state, took)
}

#[test]
fn duplicates_do_not_split_a_snoozed_batch_by_key() {
    for (is_durable, max_refused) in [(true, 200), (false, 200)] {
        let (state, _) = drain_with(KEYS, |scenario| {
            (scenario.reaction, scenario.interval) = (Reaction::Snoozes(SECOND), INTERVAL);
            (scenario.has_duplicates, scenario.is_durable) = (true, is_durable);
        });
        assert!(state.refused <= max_refused, "durable: {is_durable}, {} refused calls", state.refused);
    }
}

/// Requires that the healthy keys of each of several backlogs drain.
fn assert_drains(change: impl Fn(&mut Scenario)) {
    for seed in einmal_services::short_or_long(0..2, 0..5) {
        let mut scenario = Scenario::new(&mut StdRng::seed_from_u64(seed), KEYS);
        change(&mut scenario);
        let healthy = scenario.healthy_messages();
        let (state, took) = on_paused_clock(drain(seed, scenario, DRAIN_LIMIT));
        println!("seed {seed}: {took:?}, {} refused calls", state.refused);
        assert_eq!(state.done.len(), healthy, "seed {seed} has stalled");
    }
}

#[test]
fn few_failing_keys_hold_no_throttled_backlog() {
    let (waits, snoozes) = (Reaction::Waits(Duration::ZERO), Reaction::Snoozes(SECOND));
    for (reaction, failing) in [(waits, 3), (snoozes, 3), (snoozes, 10)] {
        assert_drains(|scenario| {
            (scenario.reaction, scenario.interval) = (reaction, INTERVAL);
            (scenario.down, scenario.fails_after_limit) = ((0..failing).collect(), true);
        });
    }
}

#[test]
fn few_failing_keys_hold_no_backlog_without_order_or_bursts() {
    for (is_ordered, burst) in [(false, BURST), (true, Duration::ZERO)] {
        assert_drains(|scenario| {
            (scenario.reaction, scenario.interval) = (Reaction::Snoozes(SECOND), INTERVAL);
            (scenario.is_ordered, scenario.burst) = (is_ordered, burst);
            (scenario.down, scenario.fails_after_limit) = ((0..3).collect(), true);
        });
    }
}

#[test]
fn slow_failure_holds_no_throttled_backlog() {
    assert_drains(|scenario| {
        (scenario.reaction, scenario.interval) = (Reaction::Waits(Duration::ZERO), 2 * INTERVAL);
        // The call fails after the window has shrunk, and long before the backlog has drained.
        scenario.keys[MESSAGES / 4] = KEYS;
        (scenario.down, scenario.fails_after_limit) = ([KEYS].into(), true);
        scenario.error_after = Some(15 * SECOND);
    });
}

#[test]
fn backlog_drains_if_throttling_is_reported_as_unavailable() {
    for down in [0, 10] {
        assert_drains(|scenario| {
            (scenario.interval, scenario.down_in_call) = (3 * INTERVAL, (0..down).collect());
            scenario.keys.truncate(MESSAGES / 20);
        });
    }
}

#[test]
fn duplicate_does_not_wait_for_another_key_that_stays_in_place() {
    // The first partition has a message, its duplicate and the unstorable message. The second is healthy.
    let scenario = Scenario {
        reaction: Reaction::Snoozes(60 * SECOND),
        has_duplicates: true,
        partitions: 2,
        keys: vec![0, 2, 1],
        down: [0, 2].into(),
        unstorable: Some(2),
        ..Scenario::new(&mut StdRng::seed_from_u64(0), 1)
    };
    assert_eq!(on_paused_clock(drain(0, scenario, SECOND)).0.settled, 3);
}

#[test]
fn slow_handler_that_is_not_throttled_keeps_its_rate() {
    // With one partial batch at a time for each partition, these would take 34 s and 18 s.
    for (fixed, per_message, limit) in [(2000, 0, 25), (300, 10, 10)] {
        let cost = (Duration::from_millis(fixed), Duration::from_millis(per_message));
        let (_, took) = drain_with(MESSAGES, |scenario| scenario.cost = cost);
        assert!(took <= limit * SECOND, "{cost:?}: {took:?}");
    }
}

#[test]
fn slow_handler_fills_its_few_connections_with_large_batches() {
    let (state, _) = drain_with(400, |scenario| {
        (scenario.cost.0, scenario.inbox) = (2 * SECOND, Some(InboxMode::ClaimFirst));
    });
    assert_eq!(state.offloaded, 0);
    assert!(state.accepted <= 200, "{} calls", state.accepted);
}

#[test]
fn offloaded_backlog_returns_in_large_batches() {
    let (state, _) = drain_with(400, |scenario| {
        (scenario.reaction, scenario.cost.0) = (Reaction::Waits(10 * SECOND), SECOND / 5);
        scenario.refetch_time = 5 * SECOND;
    });
    assert!(state.offloaded > 1000 && state.accepted <= 400, "{} calls", state.accepted);
}

#[test]
fn batches_with_one_message_of_each_key_stay_large_after_a_crash() {
    let (state, _) = drain_with(1000, |scenario| {
        (scenario.reaction, scenario.interval) = (Reaction::Waits(Duration::ZERO), SECOND);
        (scenario.crash, scenario.has_separate_results) = (Some((15 * SECOND, 6 * SECOND)), true);
    });
    assert!(state.accepted <= 280, "{} calls", state.accepted);
}

/// Returns the calls of a waiting handler whose process is killed, and replaced after this time. Full batches would
/// need 100.
fn calls_with_crash(inbox: Option<InboxMode>, is_durable: bool, replaced_after: Duration) -> usize {
    let (state, _) = drain_with(300, |scenario| {
        (scenario.reaction, scenario.interval) = (Reaction::Waits(Duration::ZERO), SECOND);
        (scenario.inbox, scenario.is_durable) = (inbox, is_durable);
        scenario.crash = Some((15 * SECOND, replaced_after));
    });
    state.accepted
}

#[test]
fn keys_that_waited_for_the_claims_of_a_crashed_process_share_batches_again() {
    for (inbox, is_durable) in [(None, true), (None, false), (Some(InboxMode::ClaimFirst), true)] {
        let calls = calls_with_crash(inbox, is_durable, 6 * SECOND);
        assert!(calls <= 280, "{inbox:?}, durable: {is_durable}: {calls} calls");
    }
}

#[test]
fn suspects_of_a_crashed_process_share_batches_with_new_messages() {
    // Before and after the leases have expired.
    for replaced_after in [6 * SECOND, 45 * SECOND] {
        let calls = calls_with_crash(Some(InboxMode::SingleWrite), true, replaced_after);
        assert!(calls <= 160, "replaced after {replaced_after:?}: {calls} calls");
    }
}
