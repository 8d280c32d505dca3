//! Checks that `unavailable` for a whole batch delays only the keys that cause it, over random batch sizes, orders,
//! call times and sets of failing keys. Messages keep arriving, and the outage may begin as a total one.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::worker::{
    Ack, Adapter, Assignment, Chosen, DurableRetries, Incoming, Lanes, Worker, WorkerBuilder, WorkerConfig,
};
use einmal::{
    Answers, Context, Delivery, Failure, IdSource, Identify, InvalidSetting, MemoryConfig, MemoryStore,
    Policy, Position, Reply, Settings,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::world::{SECOND, World};
use crate::{Report, on_paused_clock, run_seeds};

const KEYS: i64 = 100;
const ROUNDS: i64 = 4;

pub(crate) struct Log;

impl Adapter for Log {
    type Letters = ();
    type Worker = Worker;
    type Error = InvalidSetting;

    fn scope(&self) -> &str {
        "outages"
    }

    fn join(
        self,
        chosen: Chosen<()>,
        worker: impl FnOnce(Settings) -> Result<Worker, InvalidSetting>,
    ) -> Result<Worker, InvalidSetting> {
        worker(chosen.settings)
    }
}

pub(crate) struct NoAck;

impl Ack for NoAck {
    fn settle(self) {}
}

#[derive(Default)]
struct State {
    down: BTreeSet<i64>,
    /// The offsets that have succeeded, in order.
    done: Vec<i64>,
    violations: Vec<String>,
}

impl State {
    fn call(&mut self, batch: &[Context], is_ordered: bool) -> Result<Answers, Failure> {
        let offsets: Vec<_> =
            batch.iter().map(|context| context.delivery().position().offset().unwrap()).collect();
        if batch.iter().any(|context| context.attempt() > 1) {
            self.violations.push(format!("an attempt was counted in {offsets:?}"));
        }
        if offsets.iter().any(|offset| self.down.contains(&(offset % KEYS))) {
            return Err(Failure::unavailable("its tenant is down"));
        }
        for offset in offsets {
            if self.done.contains(&offset)
                || (is_ordered && offset >= KEYS && !self.done.contains(&(offset - KEYS)))
            {
                self.violations.push(format!("{offset} succeeded twice, or out of order"));
            }
            self.done.push(offset);
        }
        Ok(batch.iter().map(|_| Ok(Reply::none())).collect())
    }

    /// Requires that all of the first `sent` messages are done, unless their key is down.
    fn check_done(&mut self, sent: i64, when: &str) {
        let is_late = |offset: &i64| !self.down.contains(&(offset % KEYS)) && !self.done.contains(offset);
        let late = (0..sent).filter(is_late).count();
        if late > 0 {
            self.violations.push(format!("{late} messages of healthy keys still wait {when}"));
        }
    }
}

async fn simulate(seed: u64) -> Report {
    let (mut rng, state) = (StdRng::seed_from_u64(seed), Arc::<Mutex<State>>::default());
    // Without durable retries, a failing message blocks its whole partition.
    let (lanes, by_key, is_durable) = [
        (Lanes::Partition, true, true),
        (Lanes::Partition, true, false),
        (Lanes::Partition, false, true),
        (Lanes::None, false, true),
        (Lanes::None, false, false),
    ][(seed % 5) as usize];
    let (size, partitions, call_time) =
        (rng.random_range(2..=100), rng.random_range(1..=4), Duration::from_millis(rng.random_range(0..20)));
    let down: BTreeSet<_> = (0..rng.random_range(1..=10)).map(|_| rng.random_range(0..KEYS)).collect();
    let begins_total = seed % 2 == 1;
    let trace = vec![format!(
        "{lanes:?}, by key: {by_key}, durable: {is_durable}, batches of {size} in {call_time:?}, {partitions} partitions, \
         total at first: {begins_total}, down: {down:?}"
    )];
    let (clock, shared) = (World::new(seed).process_clock(), Arc::clone(&state));
    let handler = move |batch: Vec<Context>| {
        let state = Arc::clone(&shared);
        async move {
            sleep(call_time).await;
            state.lock().unwrap().call(&batch, lanes != Lanes::None)
        }
    };
    let builder = WorkerBuilder::new(Log, WorkerConfig { lanes, ..WorkerConfig::default() })
        .identify(Identify::new([IdSource::Position]))
        .clock(clock.clone())
        .policy(Policy::builder().batch(size, Duration::from_millis(10)).build().unwrap())
        .durable_retries(is_durable.then(DurableRetries::default));
    let builder = if by_key { builder.order_by_key() } else { builder };
    let worker = builder.build_batch(MemoryStore::new(MemoryConfig::default(), clock), handler).unwrap();
    let (source, receiver) = mpsc::channel(1024);
    tokio::spawn(async move { worker.run(receiver, CancellationToken::new()).await });

    for round in 0..ROUNDS {
        let is_total = begins_total && round == 0;
        state.lock().unwrap().down = if is_total { (0..KEYS).collect() } else { down.clone() };
        for offset in round * KEYS..(round + 1) * KEYS {
            let position =
                Position::in_log("log", i32::try_from(offset % KEYS).unwrap() % partitions, offset);
            let delivery = Delivery::new(position, Some("data".into()))
                .with_key(Some((offset % KEYS).to_string().into()));
            assert!(
                source.try_send(Incoming { delivery, assignment: Assignment::default(), ack: NoAck }).is_ok()
            );
        }
        sleep(if is_total { 2 * SECOND } else { 20 * SECOND }).await;
        state.lock().unwrap().check_done((round + 1) * KEYS, &format!("after round {round}"));
    }
    state.lock().unwrap().down.clear();
    sleep(180 * SECOND).await;
    let mut state = state.lock().unwrap();
    state.check_done(ROUNDS * KEYS, "after the outage");
    Report { trace, violations: std::mem::take(&mut state.violations) }
}

#[test]
fn unavailable_batches_delay_only_their_failing_keys() {
    run_seeds(|seed| on_paused_clock(simulate(seed)), einmal_services::short_or_long(0..10, 0..100));
}
