//! Runs a backlog through a bad deploy, whose slow rejections become dead letters while the messages behind them are
//! offloaded. Each seed draws the kind of handler, the keys, the concurrency and the messages that lack an ID.
//!
//! - No message starts before the earlier messages of its key have completed, or run in the same call.
//! - Every key that has no bad message completes during the bad deploy.
//! - After the fix and one redrive, every message has one row.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use einmal::operator::{Actor, Filter, Operator, RedriveOptions};
use einmal::worker::{
    Ack, Adapter, Assignment, Chosen, Incoming, Refetch, Worker, WorkerBuilder, WorkerConfig,
};
use einmal::{
    Answers, BatchTxHandler, Clock, Context, DeadLetter, DeadLetterError, DeadLetters, Delivery, Failure,
    IdSource, Identify, InvalidSetting, Policy, Position, Reply, Settings, Timestamp, TxHandler,
};
use einmal_test_support::ledger::{Ledger, LedgerTx};
use futures_util::future::BoxFuture;
use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::inbox::Style;
use crate::world::{SECOND, SimClock, World};
use crate::{Report, on_paused_clock};

const MESSAGES: usize = 2400;
const PARTITIONS: usize = 3;
const MAX_TIMER_DELAY: Duration = Duration::from_millis(30);
const LIMIT: Duration = Duration::from_secs(3600);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Flaw {
    None,
    Rejected,
    /// Its producer has renamed the field of the ID.
    NoId,
}

/// The number of a message is its ID and its offset. The keys take turns.
struct Incident {
    world: Arc<World>,
    store: Ledger,
    style: Style,
    /// Whether the ordering key is in the payload, so that a message must be decoded again after it was offloaded.
    orders_by_field: bool,
    handlers: usize,
    keys: usize,
    flaws: Vec<Flaw>,
    is_fixed: AtomicBool,
    /// The messages whose handlers have succeeded.
    succeeded: std::sync::Mutex<BTreeSet<usize>>,
}

#[derive(Clone)]
struct App(Arc<Incident>);

/// Its timers fire late, as on a busy machine, so that other events can come between a deadline and its timer.
#[derive(Debug)]
struct BusyClock(Arc<SimClock>);

impl Clock for BusyClock {
    fn wall(&self) -> Timestamp {
        self.0.wall()
    }

    fn monotonic(&self) -> Duration {
        self.0.monotonic()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        self.0.sleep(duration.saturating_add(MAX_TIMER_DELAY.mul_f64(self.jitter())))
    }

    fn jitter(&self) -> f64 {
        self.0.jitter()
    }
}

struct Receipt(Arc<World>, Delivery);

impl Ack for Receipt {
    fn settle(self) {}

    fn can_offload(&self) -> bool {
        true
    }

    fn offload(&mut self) -> Option<Refetch> {
        let (fetch_time, delivery) = (self.0.millis(0..50), self.1.clone());
        Some(Box::pin(async move {
            sleep(fetch_time).await;
            Some(delivery)
        }))
    }
}

impl Adapter for App {
    type Letters = ();
    type Worker = Worker;
    type Error = InvalidSetting;

    fn scope(&self) -> &str {
        "bad-deploy"
    }

    fn join(
        self,
        chosen: Chosen<()>,
        worker: impl FnOnce(Settings) -> Result<Worker, InvalidSetting>,
    ) -> Result<Worker, InvalidSetting> {
        worker(chosen.settings.dead_letters(SlowTopic(self.0.world.process_clock())))
    }
}

#[derive(Debug)]
struct SlowTopic(Arc<SimClock>);

#[async_trait]
impl DeadLetters for SlowTopic {
    async fn publish(&self, _: DeadLetter) -> Result<(), DeadLetterError> {
        sleep((SECOND / 3).mul_f64(self.0.jitter())).await;
        Ok(())
    }
}

#[async_trait]
impl TxHandler<Ledger> for App {
    async fn handle(&self, context: Context, tx: &mut LedgerTx) -> Result<Reply, Failure> {
        let Incident { world, keys, flaws, is_fixed, succeeded, .. } = &*self.0;
        let Ok(number) = context.key().id().as_str().parse::<usize>() else {
            world.violation(format!("{} runs without an ID", context.key()));
            return Ok(Reply::none());
        };
        if number >= *keys && !succeeded.lock().unwrap().contains(&(number - keys)) {
            world.violation(format!("m{number} overtakes m{}", number - keys));
        }
        if flaws[number] == Flaw::Rejected && !is_fixed.load(Ordering::Relaxed) {
            sleep(world.millis(1000..1500)).await;
            return Err(Failure::reject("a bug"));
        }
        sleep(world.millis(0..5)).await;
        succeeded.lock().unwrap().insert(number);
        tx.rows.push(number.to_string());
        Ok(Reply::none())
    }
}

#[async_trait]
impl BatchTxHandler<Ledger> for App {
    async fn handle(&self, batch: Vec<Context>, tx: &mut LedgerTx) -> Result<Answers, Failure> {
        let mut results = Vec::new();
        for context in batch {
            results.push(Ok(TxHandler::handle(self, context, tx).await?));
        }
        Ok(results)
    }
}

impl App {
    fn draw(seed: u64) -> Self {
        let world = World::new(seed);
        let rejected_percent = [10, 50][world.pick(0..2)];
        let flaw = |_| match world.pick(0..100) {
            0..3 if seed % 4 >= 2 => Flaw::NoId,
            percent if percent < rejected_percent => Flaw::Rejected,
            _ => Flaw::None,
        };
        Self(Arc::new(Incident {
            store: Ledger::new(world.process_clock()),
            style: [Style::Single, Style::Shared, Style::Batch][(seed % 3) as usize],
            orders_by_field: seed % 5 == 4,
            handlers: [64, 1024][world.pick(0..2)],
            keys: MESSAGES / [2, 3, 8][world.pick(0..3)],
            flaws: (0..MESSAGES).map(flaw).collect(),
            is_fixed: AtomicBool::new(false),
            succeeded: Default::default(),
            world,
        }))
    }

    fn delivery(&self, number: usize) -> Incoming<Receipt> {
        let key = number % self.0.keys;
        let field = if self.0.flaws[number] == Flaw::NoId { "renamed" } else { "id" };
        let position =
            Position::in_log("log", (key % PARTITIONS).try_into().unwrap(), number.try_into().unwrap());
        let payload = format!(r#"{{"{field}":"{number}","key":"{key}"}}"#);
        let record_key = (!self.0.orders_by_field).then(|| key.to_string().into());
        let delivery = Delivery::new(position, Some(payload.into())).with_key(record_key);
        let ack = Receipt(Arc::clone(&self.0.world), delivery.clone());
        Incoming { delivery, assignment: Assignment::default(), ack }
    }

    /// Runs a worker that reads IDs at `pointers`, and gets `messages`, until `work` has ended.
    async fn deploy(
        &self,
        pointers: &[&str],
        messages: std::ops::Range<usize>,
        work: impl Future<Output = ()>,
    ) {
        let incident = &*self.0;
        let mut config = WorkerConfig::default();
        config.limits.handlers = incident.handlers;
        let policy = Policy::builder().shared_tx(if incident.style == Style::Shared { 8 } else { 1 });
        let builder = WorkerBuilder::new(self.clone(), config)
            .identify(Identify::new(pointers.iter().map(|pointer| IdSource::JsonPointer((*pointer).into()))))
            .clock(Arc::new(BusyClock(incident.world.process_clock())))
            .policy(policy.build().unwrap());
        let builder =
            if incident.orders_by_field { builder.order_by_field("/key") } else { builder.order_by_key() };
        let store = incident.store.for_new_process();
        let worker = match incident.style {
            Style::Batch => builder.build_batch_in_tx(store, self.clone()),
            Style::Single | Style::Shared => builder.build_in_tx(store, self.clone()),
        };
        let (sender, source) = mpsc::channel(MESSAGES);
        let assignment = Assignment::default();
        for number in messages {
            assert!(
                sender.try_send(Incoming { assignment: assignment.clone(), ..self.delivery(number) }).is_ok()
            );
        }
        let (worker, shutdown) = (worker.unwrap(), CancellationToken::new());
        let work = async {
            work.await;
            shutdown.cancel();
        };
        let (result, ()) = tokio::join!(worker.run(source, shutdown.clone()), work);
        result.unwrap();
    }
}

pub(crate) fn simulate(seed: u64) -> Report {
    on_paused_clock(async {
        let app = App::draw(seed);
        let Incident { world, store, keys, flaws, .. } = &*app.0;
        let operator = Operator::new(store.clone()).with_clock(world.process_clock());
        let first_flaw = |key| (key..MESSAGES).step_by(*keys).position(|number| flaws[number] != Flaw::None);
        let held_keys = (0..*keys).filter_map(first_flaw).count();
        let unaffected: usize = (0..*keys).map(|key| first_flaw(key).unwrap_or(MESSAGES / keys)).sum();
        let waiting =
            async || operator.overview().await.unwrap().queues.iter().map(|queue| queue.waiting).sum::<u64>();

        let until_held = async {
            while world.now() < 600 * SECOND && store.rows().len() + (waiting().await as usize) < MESSAGES {
                sleep(SECOND).await;
            }
        };
        app.deploy(&["/id"], 0..MESSAGES, until_held).await;
        let dead_letters = operator.select(&Filter::default()).await.unwrap();
        if (store.rows().len(), dead_letters.len()) != (unaffected, held_keys) {
            let actual = format!("{} rows and {} dead letters", store.rows().len(), dead_letters.len());
            world.violation(format!("there are {actual}, instead of {unaffected} and {held_keys}"));
            return world.report();
        }

        app.0.is_fixed.store(true, Ordering::Relaxed);
        let redrive = async {
            operator
                .redrive(&dead_letters, &RedriveOptions::default(), &Actor::new("operator", ""))
                .await
                .unwrap();
            world.wait_until(LIMIT, || store.rows().len() >= MESSAGES).await;
        };
        app.deploy(&["/id", "/renamed"], 0..0, redrive).await;
        let mut rows: Vec<usize> = store.rows().iter().map(|row| row.parse().unwrap()).collect();
        rows.sort_by_key(|number| number % keys);
        if !rows.iter().copied().eq((0..*keys).flat_map(|key| (key..MESSAGES).step_by(*keys))) {
            world
                .violation(format!("the {} rows are not the {MESSAGES} messages in their order", rows.len()));
        }
        world.report()
    })
}

#[test]
fn no_message_overtakes_a_dead_letter_in_a_backlog() {
    // The short list has each kind of handler with and without missing IDs. In seeds 9, 15 and 24, a rejected message
    // returns to the gate just before a sweep. In 19 and 29, a batch has refetched messages that are not decoded yet.
    let short = vec![1, 2, 5, 9, 15, 19, 24, 29];
    crate::run_seeds(simulate, einmal_services::short_or_long(short, (0..36).collect()));
}
