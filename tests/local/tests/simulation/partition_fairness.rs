//! Checks that partitions take turns under `order_by_key`, over random floods of slow keys, handlers and pools.
//!
//! A message of a quiet partition waits for one turn of each flooded partition, however many keys those have. No
//! handler is idle meanwhile, and every key keeps its order.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use einmal::worker::{Adapter, Chosen, Worker, WorkerBuilder, WorkerConfig};
use einmal::{
    Answers, BatchHandler, Clock, Context, Failure, Handler, InboxMode, InvalidSetting, Policy, Reply,
    StoreError,
};
use einmal::{MemoryConfig, MemoryStore, Settings, TxHandler};
use einmal_test_support::database::{Client, Database, Network, Tx};
use einmal_test_support::worker::{SCOPE, delivery_from, run};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;

use crate::world::{SECOND, World};
use crate::{Report, on_paused_clock};

/// The longest run of a handler. Each run takes over a second, and so is a whole turn of its lane.
const SLOWEST: Duration = Duration::from_secs(2);
const POOL: usize = 4;

struct Message {
    key: (i32, usize),
    takes: Duration,
    started_at: Option<Duration>,
}

#[derive(Clone)]
struct App {
    clock: Arc<dyn Clock>,
    /// The messages by their offsets.
    messages: Arc<Mutex<Vec<Message>>>,
}

impl App {
    async fn call(&self, batch: &[Context]) -> Result<Reply, Failure> {
        let start = |context: &Context| {
            let offset = usize::try_from(context.delivery().position().offset().unwrap()).unwrap();
            let mut messages = self.messages.lock().unwrap();
            messages[offset].started_at = Some(self.clock.monotonic());
            messages[offset].takes
        };
        let takes = batch.iter().map(start).max().unwrap();
        sleep(takes).await;
        Ok(Reply::default())
    }
}

#[async_trait]
impl Handler for App {
    async fn handle(&self, context: Context) -> Result<Reply, Failure> {
        self.call(&[context]).await
    }
}

#[async_trait]
impl TxHandler<Client> for App {
    async fn handle(&self, context: Context, _: &mut Tx) -> Result<Reply, Failure> {
        self.call(&[context]).await
    }
}

#[async_trait]
impl BatchHandler for App {
    async fn handle(&self, batch: Vec<Context>) -> Result<Answers, Failure> {
        self.call(&batch).await.map(|reply| batch.iter().map(|_| Ok(reply.clone())).collect())
    }
}

impl Adapter for App {
    type Letters = ();
    type Worker = Worker;
    type Error = InvalidSetting;

    fn scope(&self) -> &str {
        SCOPE
    }

    fn join(
        self,
        chosen: Chosen<()>,
        worker: impl FnOnce(Settings) -> Result<Worker, InvalidSetting>,
    ) -> Result<Worker, InvalidSetting> {
        worker(chosen.settings.clock(self.clock))
    }
}

/// Returns a worker, and how many of its handlers can run concurrently.
fn worker(seed: u64, app: &App, handlers: usize) -> (Worker, usize) {
    let store = MemoryStore::new(MemoryConfig::default(), Arc::clone(&app.clock));
    let policy = Policy::builder().batch(3, Duration::ZERO).shared_tx(if seed % 4 == 3 { 3 } else { 1 });
    let builder = WorkerBuilder::new(app.clone(), WorkerConfig::default())
        .order_by_key()
        .concurrency(handlers)
        .policy(policy.build().unwrap());
    match seed % 4 {
        0 => (builder.build(store, app.clone()).unwrap(), handlers),
        1 => (builder.build_batch(store, app.clone()).unwrap(), handlers),
        _ => {
            let client = Database::new(Arc::clone(&app.clock), store).connect(Arc::new(SlowCommits));
            // With single writes, the next handler is chosen when a commit begins.
            let mode = if seed % 8 < 4 { InboxMode::SingleWrite } else { InboxMode::ClaimFirst };
            let builder = builder.inbox_mode(mode);
            (builder.build_in_tx(client.with_own_pool(POOL), app.clone()).unwrap(), handlers.min(POOL))
        }
    }
}

#[derive(Debug)]
struct SlowCommits;

#[async_trait]
impl Network for SlowCommits {
    async fn request(&self, call: &str) -> Result<(), StoreError> {
        if call.starts_with("commit") {
            sleep(Duration::from_millis(1)).await;
        }
        Ok(())
    }

    async fn response(&self, _: &str) -> Result<(), StoreError> {
        Ok(())
    }

    fn rollback_time(&self) -> Duration {
        Duration::ZERO
    }
}

fn simulate(seed: u64) -> Report {
    on_paused_clock(async {
        let mut random = StdRng::seed_from_u64(seed);
        let app = App { clock: World::new(seed).process_clock(), messages: Arc::default() };
        let (handlers, flooded) = (*[1, 3, 8, 32].choose(&mut random).unwrap(), random.random_range(1..=3));
        let (worker, concurrent) = worker(seed, &app, handlers);
        let mut running = run(worker);
        let mut send = |key: (i32, usize), takes| {
            let mut messages = app.messages.lock().unwrap();
            let offset = messages.len();
            messages.push(Message { key, takes, started_at: None });
            let delivery = delivery_from(key.0, offset.try_into().unwrap(), &offset.to_string());
            drop(running.source.push(delivery.with_key(Some(key.1.to_string().into()))));
            offset
        };
        for partition in 0..flooded {
            for key in 0..random.random_range(30..60) {
                for _ in 0..*[1, 1, 2, 5].choose(&mut random).unwrap() {
                    send((partition, key), random.random_range(SECOND..SLOWEST));
                }
            }
        }
        let mut probes = Vec::new();
        for partition in flooded..flooded + 3 {
            sleep(random.random_range(SECOND / 10..4 * SECOND)).await;
            probes.push((send((partition, 0), Duration::ZERO), app.clock.monotonic()));
        }
        let total = app.messages.lock().unwrap().len();
        let deadline = SLOWEST * u32::try_from(total / concurrent + 10).unwrap();
        while running.worker.summary().ran_ok < total as u64 && app.clock.monotonic() < deadline {
            sleep(SLOWEST).await;
        }

        let mut violations = Vec::new();
        let (messages, mut latest) = (app.messages.lock().unwrap(), BTreeMap::new());
        for (offset, Message { key, started_at, .. }) in messages.iter().enumerate() {
            if started_at.is_none() || latest.insert(key, *started_at).flatten() > *started_at {
                violations.push(format!("message {offset} has not run in time, or ran out of order"));
            }
        }
        // It waits for a slot, and then for a connection if those are fewer.
        let rounds = (usize::try_from(flooded).unwrap() + 1).div_ceil(concurrent);
        let limit = SLOWEST * u32::try_from(rounds * if concurrent < handlers { 2 } else { 1 }).unwrap();
        let mut trace = vec![format!("{flooded} partitions flood {concurrent} of {handlers} handlers")];
        for (offset, sent_at) in probes {
            let waited = messages[offset].started_at.unwrap_or(Duration::MAX).saturating_sub(sent_at);
            trace.push(format!("a quiet partition waited {waited:?}, and may wait {limit:?}"));
            violations.extend(trace.last().filter(|_| waited > limit).cloned());
        }
        Report { trace, violations }
    })
}

#[test]
fn partitions_take_turns_however_many_keys_they_have() {
    // Four seeds in a row have each kind of handler.
    crate::run_seeds(simulate, einmal_services::short_or_long(0..8, 0..48));
}
