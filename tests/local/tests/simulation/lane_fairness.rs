//! Checks that a worker leaves no capacity idle and isolates its lanes, over random mixes of stuck, hanging and slow
//! lanes. The source can read messages again, but has no quotas, so all fairness comes from the worker.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use einmal::format::{Decoded, Event, Format, async_trait};
use einmal::worker::{Ack, Assignment, Incoming, Lanes, Limits, Refetch, Worker, WorkerConfig};
use einmal::{
    Context, Delivery, Failure, IdSource, Idempotent, Identify, MemoryConfig, MemoryStore, NotNow, Position,
    Scope, Settings, Undecoded,
};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::number_from_env;
use crate::world::{SECOND, World};

const HEALTHY_RUN: Duration = Duration::from_millis(10);
const STALLED_AFTER: Duration = Duration::from_secs(60);

/// What a lane's handler does until the lanes are released.
#[derive(Clone, Copy)]
enum Behaviour {
    Snoozes(Duration),
    Takes(Duration),
    /// The format fails for the first message, after this time.
    Undecoded(Duration),
}

/// Has the delivery if the source can read it again.
struct LogAck(Option<Delivery>);

impl Ack for LogAck {
    fn settle(self) {}

    fn can_offload(&self) -> bool {
        self.0.is_some()
    }

    fn offload(&mut self) -> Option<Refetch> {
        let delivery = self.0.clone()?;
        Some(Box::pin(async {
            sleep(HEALTHY_RUN).await;
            Some(delivery)
        }))
    }
}

#[derive(Default)]
struct State {
    behaviours: Vec<Behaviour>,
    running: usize,
    /// The messages that ran ahead of an undecoded one in their lane.
    overtakers: usize,
    sent: BTreeMap<usize, Vec<i64>>,
    succeeded: BTreeMap<usize, Vec<i64>>,
}

struct Decoder(Arc<Mutex<State>>, CancellationToken);

#[async_trait]
impl Format for Decoder {
    async fn decode(&self, delivery: &Delivery) -> Result<Decoded, Undecoded> {
        let (Self(state, release), position) = (self, delivery.position());
        let behaviour =
            state.lock().unwrap().behaviours[usize::try_from(position.partition().unwrap()).unwrap()];
        match behaviour {
            Behaviour::Undecoded(time) if position.offset() == Some(0) && !release.is_cancelled() => {
                sleep(time).await;
                Err(Undecoded::NotNow(NotNow::new("the schema is forbidden")))
            }
            _ => Ok(Decoded::One(Event::new(delivery.payload().unwrap().clone()))),
        }
    }
}

struct Fixture {
    can_offload: bool,
    assignment: Assignment,
    worker: Arc<Worker>,
    source: mpsc::Sender<Incoming<LogAck>>,
    state: Arc<Mutex<State>>,
    release: CancellationToken,
}

impl Fixture {
    fn start(seed: u64, lanes: Lanes, limits: Limits) -> Self {
        Self::start_with(seed, lanes, limits, /* has_format */ false)
    }

    fn start_with(seed: u64, lanes: Lanes, limits: Limits, has_format: bool) -> Self {
        let (state, release) = (Arc::<Mutex<State>>::default(), CancellationToken::new());
        let shared = (Arc::clone(&state), release.clone());
        let handler = move |context: Context| {
            let (state, release) = shared.clone();
            async move {
                assert!(!context.payload().is_empty(), "a placeholder reached the handler");
                let position = context.delivery().position();
                let lane = usize::try_from(position.partition().unwrap()).unwrap();
                let behaviour = state.lock().unwrap().behaviours[lane];
                match behaviour {
                    _ if release.is_cancelled() => {}
                    Behaviour::Undecoded(_) => state.lock().unwrap().overtakers += 1,
                    Behaviour::Snoozes(delay) => return Err(Failure::snooze(delay)),
                    Behaviour::Takes(time) => {
                        state.lock().unwrap().running += 1;
                        release.run_until_cancelled(sleep(time)).await;
                        state.lock().unwrap().running -= 1;
                    }
                }
                state.lock().unwrap().succeeded.entry(lane).or_default().push(position.offset().unwrap());
                Ok(())
            }
        };
        let clock = World::new(seed).process_clock();
        let settings = Settings::new(Scope::new("lanes").unwrap())
            .identify(Identify::new([IdSource::Position]))
            .clock(clock.clone());
        let settings =
            if has_format { settings.format(Decoder(Arc::clone(&state), release.clone())) } else { settings };
        let idempotent =
            Idempotent::new(MemoryStore::new(MemoryConfig::default(), clock), handler, settings).unwrap();
        let config = WorkerConfig { lanes, limits, stalled_after: STALLED_AFTER, ..WorkerConfig::default() };
        let worker = Arc::new(Worker::new(&idempotent, config).unwrap());
        let ((source, receiver), running) = (mpsc::channel(100_000), Arc::clone(&worker));
        tokio::spawn(async move { running.run(receiver, CancellationToken::new()).await });
        Self { can_offload: true, assignment: Assignment::default(), worker, source, state, release }
    }

    /// Adds a lane with a backlog, and returns its number.
    fn add_lane(&self, behaviour: Behaviour, count: u32, size: usize) -> usize {
        let mut state = self.state.lock().unwrap();
        let (lane, payload) = (state.behaviours.len(), Bytes::from(vec![0; size]));
        state.behaviours.push(behaviour);
        for offset in 0..count.into() {
            let position = Position::in_log("log", lane.try_into().unwrap(), offset);
            let delivery = Delivery::new(position, Some(payload.clone())).with_key(Some("key".into()));
            let ack = LogAck(self.can_offload.then(|| delivery.clone()));
            assert!(
                self.source.try_send(Incoming { delivery, assignment: self.assignment.clone(), ack }).is_ok()
            );
            state.sent.entry(lane).or_default().push(offset);
        }
        lane
    }

    async fn within(&self, limit: Duration, rule: &str, condition: impl Fn(&State) -> bool) {
        let deadline = Instant::now() + limit;
        while !condition(&self.state.lock().unwrap()) {
            assert!(Instant::now() < deadline, "{rule}: {:?}", self.worker.summary());
            sleep(HEALTHY_RUN).await;
        }
    }

    async fn check_that_a_new_lane_runs_at_full_speed(&self) {
        let lane = self.add_lane(Behaviour::Takes(HEALTHY_RUN), 300, 10);
        let is_done = |state: &State| state.succeeded.get(&lane).is_some_and(|offsets| offsets.len() == 300);
        self.within(330 * HEALTHY_RUN, "isolation", is_done).await;
    }

    async fn finish(&self, lanes: Lanes) {
        self.release.cancel();
        let count = |lanes: &BTreeMap<usize, Vec<i64>>| lanes.values().map(Vec::len).sum::<usize>();
        let is_done = |state: &State| {
            count(&state.succeeded) >= count(&state.sent)
                && self.worker.summary().in_flight == 0
                && self.worker.health().read().ready
        };
        self.within(100 * SECOND, "recovery", is_done).await;
        let (mut state, summary) = (self.state.lock().unwrap(), self.worker.summary());
        if lanes == Lanes::None {
            state.succeeded.values_mut().for_each(|offsets| offsets.sort_unstable());
        }
        assert_eq!(state.succeeded, state.sent);
        assert_eq!(state.overtakers, 0);
        assert_eq!(summary.received, summary.ran_ok);
    }
}

fn for_each_seed(check: impl AsyncFn(u64, StdRng)) {
    // Seeds 1 to 3 draw each kind of lane, and workers with and without a reserve.
    let seeds = einmal_services::short_or_long(1..=3, 0..=11);
    for seed in number_from_env("EINMAL_SIM_SEED").map_or(seeds, |seed| seed..=seed) {
        println!("seed {seed}");
        let _running = crate::ONE_AT_A_TIME.lock();
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        runtime.block_on(check(seed, StdRng::seed_from_u64(seed)));
    }
}

#[test]
fn stuck_backlogs_hold_no_capacity_and_are_still_reported_as_stalled() {
    for_each_seed(async |seed, mut random| {
        let lanes = *[Lanes::Partition, Lanes::Key, Lanes::None].choose(&mut random).unwrap();
        let handlers = random.random_range(1..=16);
        let fixture =
            Fixture::start(seed, lanes, Limits { handlers, deliveries: 128, bytes: 64_000, waiting: 96 });
        let hanging = if lanes == Lanes::None { 0 } else { random.random_range(0..handlers) };
        for lane in 0..random.random_range(16..200) {
            let behaviour = match lane {
                _ if lane < hanging => Behaviour::Takes(290 * SECOND),
                15 => Behaviour::Snoozes(SECOND / 3),
                _ => Behaviour::Snoozes(random.random_range(20..60) * SECOND),
            };
            let count = random.random_range(1..if lane < 10 { 300 } else { 10 });
            fixture.add_lane(behaviour, count, *[10, 900].choose(&mut random).unwrap());
        }
        let is_all_received = |_: &State| fixture.source.capacity() == fixture.source.max_capacity();
        fixture.within(100 * SECOND, "no idle capacity", is_all_received).await;
        sleep(2 * SECOND).await;
        fixture.check_that_a_new_lane_runs_at_full_speed().await;
        fixture.within(STALLED_AFTER, "no silent stall", |_| !fixture.worker.health().read().ready).await;
        fixture.finish(lanes).await;
    });
}

#[test]
fn slow_lanes_use_every_slot_except_the_reserve() {
    for_each_seed(async |seed, mut random| {
        let lanes = *[Lanes::Partition, Lanes::Key].choose(&mut random).unwrap();
        let (handlers, usable) = *[(1, 1), (4, 4), (16, 16), (32, 28), (64, 56)].choose(&mut random).unwrap();
        let fixture = Fixture::start(seed, lanes, Limits { handlers, ..Limits::default() });
        for _ in 0..random.random_range(handlers..=3 * handlers) {
            let time = random.random_range(3..10) * SECOND;
            fixture.add_lane(Behaviour::Takes(time), random.random_range(30..50), 100);
        }
        fixture
            .within(60 * SECOND, "every lane runs", |state| state.succeeded.len() == state.sent.len())
            .await;
        for _ in 0..5 {
            sleep(SECOND).await;
            fixture.within(SECOND / 4, "no idle capacity", |state| state.running == usable).await;
        }
        if usable < handlers {
            fixture.check_that_a_new_lane_runs_at_full_speed().await;
        }
        fixture.finish(lanes).await;
    });
}

#[test]
fn undecodable_message_pauses_only_its_partition() {
    for_each_seed(async |seed, mut random| {
        let lanes = *[Lanes::Partition, Lanes::Key, Lanes::None].choose(&mut random).unwrap();
        let limits = Limits { handlers: 8, deliveries: 128, bytes: 64_000, waiting: 96 };
        let fixture = Fixture::start_with(seed, lanes, limits, /* has_format */ true);
        for lane in 0..random.random_range(1..40) {
            let time = *[Duration::ZERO, 3600 * SECOND].choose(&mut random).unwrap();
            let count = random.random_range(1..if lane < 3 { 300 } else { 10 });
            fixture.add_lane(Behaviour::Undecoded(time), count, *[10, 900].choose(&mut random).unwrap());
        }
        let is_all_received = |_: &State| fixture.source.capacity() == fixture.source.max_capacity();
        fixture.within(100 * SECOND, "no idle capacity", is_all_received).await;
        sleep(2 * SECOND).await;
        fixture.check_that_a_new_lane_runs_at_full_speed().await;
        let is_reported =
            |_: &State| fixture.worker.health().read().reasons.concat().contains("can't be decoded");
        fixture.within(STALLED_AFTER, "no silent stall", is_reported).await;
        fixture.finish(lanes).await;
    });
}

#[test]
fn undecoded_backlog_is_bounded_and_ends_with_its_assignment() {
    for_each_seed(async |seed, mut random| {
        let limits = Limits { deliveries: 32, bytes: 64_000, ..Limits::default() };
        let (size, held) = *[(10, 32), (10_000, 7)].choose(&mut random).unwrap();
        let mut fixture = Fixture::start_with(seed, Lanes::Key, limits, /* has_format */ true);
        fixture.can_offload = false;
        let blocked = fixture.add_lane(Behaviour::Undecoded(SECOND), 100, size);
        sleep(30 * SECOND).await;
        assert_eq!(fixture.source.max_capacity() - fixture.source.capacity(), 100 - held);

        std::mem::take(&mut fixture.assignment).closing.cancel();
        fixture.check_that_a_new_lane_runs_at_full_speed().await;
        assert!(!fixture.state.lock().unwrap().succeeded.contains_key(&blocked));
        assert!(fixture.worker.health().read().ready);
    });
}
