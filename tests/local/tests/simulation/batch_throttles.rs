//! Checks that a batch handler whose dependency throttles it gets large batches and few refused calls, however it reacts to the
//! limit, and that keys which always fail hold no others meanwhile.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use einmal::worker::{Assignment, DurableRetries, Incoming, Lanes, WorkerBuilder, WorkerConfig};
use einmal::{
    Answers, BatchHandler, Context, Delivery, Failure, IdSource, Identify, MemoryConfig, MemoryStore,
    Position, Reply,
};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::batch_outages::{Log, NoAck};
use crate::world::{SECOND, World};
use crate::{Report, on_paused_clock, run_seeds};

const MESSAGES: usize = 10_000;
const KEYS: usize = 1_000;
const CALL_TIME: Duration = Duration::from_millis(10);
/// The dependency accepts one call in each interval, and a burst of five.
const INTERVAL: Duration = Duration::from_millis(200);
const BURST: Duration = Duration::from_millis(800);

/// What the handler does at the limit.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Reaction {
    Waits,
    Snoozes(Duration),
    Unavailable,
}

#[derive(Debug)]
struct Scenario {
    reaction: Reaction,
    interval: Duration,
    is_durable: bool,
    partitions: usize,
    /// The key of each message.
    keys: Vec<usize>,
    /// The keys for which every call is refused.
    down: BTreeSet<usize>,
}

#[derive(Default)]
struct State {
    paid_until: Option<Instant>,
    accepted: usize,
    refused: usize,
    done: Vec<usize>,
}

#[derive(Clone)]
struct Api(Arc<Scenario>, Arc<Mutex<State>>);

#[async_trait]
impl BatchHandler for Api {
    async fn handle(&self, batch: Vec<Context>) -> Result<Answers, Failure> {
        let Self(scenario, state) = self;
        let offset = |context: &Context| usize::try_from(context.delivery().position().offset().unwrap());
        let offsets: Vec<_> = batch.iter().map(|context| offset(context).unwrap()).collect();
        assert!(batch.iter().all(|context| context.attempt() == 1), "an attempt was counted");
        sleep(CALL_TIME).await;
        let start = {
            let (state, now) = (&mut *state.lock().unwrap(), Instant::now());
            let paid_until = state.paid_until.unwrap_or(now).max(now);
            let is_down = offsets.iter().any(|offset| scenario.down.contains(&scenario.keys[*offset]));
            if is_down || (paid_until > now + BURST && scenario.reaction != Reaction::Waits) {
                state.refused += 1;
                return Err(match scenario.reaction {
                    Reaction::Snoozes(delay) => Failure::snooze(delay),
                    _ => Failure::unavailable("too many requests"),
                });
            }
            state.paid_until = Some(paid_until + scenario.interval);
            now + paid_until.duration_since(now).saturating_sub(BURST)
        };
        sleep_until(start).await;
        let mut state = state.lock().unwrap();
        state.accepted += 1;
        state.done.extend(offsets);
        Ok(batch.iter().map(|_| Ok(Reply::none())).collect())
    }
}

/// Delivers all messages, and returns the state when those of the healthy keys are done, with the time until then.
async fn drain(seed: u64, scenario: Scenario, limit: Duration) -> (State, Duration) {
    let (clock, api) = (World::new(seed).process_clock(), Api(Arc::new(scenario), Arc::default()));
    let (Api(scenario, state), began) = (api.clone(), Instant::now());
    let worker = WorkerBuilder::new(Log, WorkerConfig { lanes: Lanes::Partition, ..WorkerConfig::default() })
        .identify(Identify::new([IdSource::Position]))
        .clock(clock.clone())
        .durable_retries(scenario.is_durable.then(DurableRetries::default))
        .order_by_key();
    let worker = worker.build_batch(MemoryStore::new(MemoryConfig::default(), clock), api).unwrap();
    let (source, receiver) = mpsc::channel(MESSAGES);
    tokio::spawn(async move { worker.run(receiver, CancellationToken::new()).await });
    for (offset, key) in (0..).zip(&scenario.keys) {
        let position = Position::in_log("log", (key % scenario.partitions).try_into().unwrap(), offset);
        let delivery = Delivery::new(position, Some("data".into())).with_key(Some(key.to_string().into()));
        assert!(
            source.try_send(Incoming { delivery, assignment: Assignment::default(), ack: NoAck }).is_ok()
        );
    }
    let healthy = scenario.keys.iter().filter(|key| !scenario.down.contains(key)).count();
    while state.lock().unwrap().done.len() < healthy && began.elapsed() < limit {
        sleep(SECOND / 10).await;
    }
    let state = std::mem::take(&mut *state.lock().unwrap());
    let mut by_key = state.done.clone();
    by_key.sort_by_key(|offset| scenario.keys[*offset]);
    assert!(by_key.is_sorted_by(|one, next| scenario.keys[*one] != scenario.keys[*next] || one < next));
    (state, began.elapsed())
}

async fn simulate(seed: u64) -> Report {
    let mut rng = StdRng::seed_from_u64(seed);
    let snoozes = Reaction::Snoozes(*[INTERVAL, SECOND].choose(&mut rng).unwrap());
    let (reaction, is_durable) =
        [(Reaction::Waits, true), (snoozes, true), (Reaction::Unavailable, true), (snoozes, false)]
            [(seed % 4) as usize];
    let (partitions, keys) =
        (rng.random_range(1..=6), (0..MESSAGES).map(|_| rng.random_range(0..KEYS)).collect());
    let scenario = Scenario { reaction, interval: INTERVAL, is_durable, partitions, keys, down: [].into() };
    let (State { accepted, refused, done, .. }, took) = drain(seed, scenario, 300 * SECOND).await;
    let line = format!(
        "{reaction:?}, durable: {is_durable}, {partitions} partitions: {} messages in {took:?}, with {accepted} accepted \
         and {refused} refused calls",
        done.len()
    );
    println!("{line}");
    // Full batches would take 20 s. After `unavailable`, the exponential backoff decides when the last keys finish.
    // Without durable retries, each key is tried separately until the throttling is detected.
    let (max_time, max_refused) = if is_durable { (42 * SECOND, 1000) } else { (60 * SECOND, 3000) };
    let is_in_time = took <= max_time || reaction == Reaction::Unavailable;
    let is_good = done.len() == MESSAGES && is_in_time && refused <= max_refused;
    Report { violations: Vec::from_iter((!is_good).then(|| line.clone())), trace: vec![line] }
}

#[test]
fn throttled_backlog_drains_in_large_batches() {
    run_seeds(|seed| on_paused_clock(simulate(seed)), einmal_services::short_or_long(0..4, 0..24));
}

#[test]
fn key_that_always_snoozes_holds_no_other_key_of_its_batch() {
    for (is_durable, interval) in
        [(true, Duration::ZERO), (false, Duration::ZERO), (true, INTERVAL), (false, INTERVAL)]
    {
        let (keys, down) = ((0..600).map(|offset| offset % 200).collect(), [0, 77, 199].into());
        let scenario =
            Scenario { reaction: Reaction::Snoozes(SECOND), interval, is_durable, partitions: 2, keys, down };
        // Without throttling, the other keys are done at the first retry.
        let limit = if interval.is_zero() { 2 * SECOND } else { 120 * SECOND };
        let (state, took) = on_paused_clock(drain(0, scenario, limit));
        println!("durable: {is_durable}, {interval:?}: {took:?}, {} refused calls", state.refused);
        assert_eq!(state.done.len(), 591, "durable: {is_durable}, a call in each {interval:?}");
    }
}
