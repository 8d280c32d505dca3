//! A payment service during an incident. Its dead letters have four causes, and only the gateway's outage is over.

use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::jobs::{Job, Jobs};
use einmal::worker::{Lanes, Worker, WorkerConfig};
use einmal::{
    Backoff, Clock, Context, Delivery, Failure, Idempotent, Policy, Position, Scope, Settings, SledConfig,
    SledStore, SystemClock, Timestamp,
};
use einmal_testkit::manual_source;
use futures_util::future::BoxFuture;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

/// When the gateway was unavailable, in minutes before now.
const OUTAGE: Range<u32> = 12..30;

/// The order numbers of the handler's runs.
#[derive(Default)]
pub(super) struct Runs {
    /// The runs that failed because of the outage.
    pub(super) in_outage: Vec<u32>,
    /// All runs of the live worker.
    pub(super) live: Vec<u32>,
}

pub(super) struct Service {
    pub(super) runs: Arc<Mutex<Runs>>,
    /// The number of the first order that the broker delivers to the live worker.
    pub(super) first_live_order: u32,
}

impl Service {
    /// Processes the last hour's orders, about `per_minute` for each minute, and then starts the live workers.
    pub(super) async fn start(address: &str, per_minute: u32) -> Self {
        let store = SledStore::open(SledConfig::new(address).unwrap()).await.unwrap();
        let (runs, mut next) = (Arc::default(), 10_000);
        for minutes_ago in (1..60).rev() {
            let (mut broker, source) = manual_source();
            let orders = next..next + per_minute * (16 + minutes_ago * minutes_ago % 11) / 20;
            let duplicates = (next - per_minute..next).filter(|order| order % 9 == 0 && minutes_ago < 59);
            next = orders.end;
            orders.chain(duplicates).for_each(|order| drop(broker.push(delivery(order))));
            broker.end();
            worker(&store, minutes_ago, &runs).run(source, CancellationToken::new()).await.unwrap();
        }
        tokio::spawn(consume(worker(&store, 0, &runs), next, Duration::from_secs(60) / per_minute));

        let jobs = Jobs::builder(store, "reminders").build().unwrap();
        let reminder =
            |day: u64| Job::new(format!("invoice-{day}"), "{}").after(Duration::from_secs(day * 86_400));
        jobs.enqueue_all((1..=3).map(reminder)).await.unwrap();
        let worker = jobs.worker().handle(|_: Context| async { Ok::<_, Failure>(()) }).unwrap();
        tokio::spawn(async move { worker.run(CancellationToken::new()).await.unwrap() });
        Self { runs, first_live_order: next }
    }
}

/// Runs `worker` with one new order for each `interval`, and reports the lag as a broker's adapter does.
async fn consume(worker: Worker, first_order: u32, interval: Duration) {
    let (mut broker, source) = manual_source();
    let produce = async {
        for (produced, order) in (first_order..).enumerate() {
            worker.health().set_lag(Some((produced - broker.settled().len()) as u64), false);
            drop(broker.push(delivery(order)));
            tokio::time::sleep(interval).await;
        }
    };
    tokio::select! {
        ended = worker.run(source, CancellationToken::new()) => panic!("{ended:?}"),
        () = produce => {}
    }
}

fn delivery(order: u32) -> Delivery {
    let payload = json!({ "order": order, "customer": customer(order), "cents": 500 + order % 97 * 100 });
    Delivery::new(Position::in_log("orders", 0, order.into()), Some(payload.to_string().into()))
        .with_headers(vec![("message-id".into(), Some(format!("order-{order}").into()))])
}

fn customer(order: u32) -> String {
    format!("cus_Xk{:08x}Q", order.wrapping_mul(2_654_435_761))
}

fn worker(store: &SledStore, minutes_ago: u32, runs: &Arc<Mutex<Runs>>) -> Worker {
    let runs = Arc::clone(runs);
    let handler = move |context: Context| {
        let order = context.json::<Value>().unwrap()["order"].as_u64().unwrap().try_into().unwrap();
        std::future::ready(charge(order, minutes_ago, &mut runs.lock().unwrap()))
    };
    let backoff = Backoff { initial: Duration::from_millis(1), ..Backoff::default() };
    let settings = Settings::new(Scope::new("payments").unwrap())
        .policy(Policy::builder().max_attempts(2).backoff(backoff).build().unwrap())
        .clock(Arc::new(PastClock { minutes_ago }))
        .store_dead_letters();
    let config = WorkerConfig { lanes: Lanes::None, ..WorkerConfig::default() };
    Worker::new(&Idempotent::new(store.clone(), handler, settings).unwrap(), config).unwrap()
}

fn charge(order: u32, minutes_ago: u32, runs: &mut Runs) -> Result<(), Failure> {
    runs.live.extend((minutes_ago == 0).then_some(order));
    let gateway = |status| Failure::retry(format!("charging {} failed: HTTP {status}", customer(order)));
    if order.is_multiple_of(23) {
        Err(gateway(402))
    } else if order.is_multiple_of(53) {
        let region = if order.is_multiple_of(3) { 12 } else { 7 };
        Err(Failure::reject(format!("no tax rate for region {region}")))
    } else if order.is_multiple_of(101) {
        Err(Failure::reject("invalid order: missing field `currency`"))
    } else if OUTAGE.contains(&minutes_ago) && !order.is_multiple_of(4) {
        runs.in_outage.push(order);
        Err(gateway(503))
    } else {
        Ok(())
    }
}

#[derive(Debug)]
struct PastClock {
    minutes_ago: u32,
}

impl Clock for PastClock {
    fn wall(&self) -> Timestamp {
        Timestamp::from_micros(SystemClock.wall().as_micros() - u64::from(self.minutes_ago) * 60_000_000)
    }

    fn monotonic(&self) -> Duration {
        SystemClock.monotonic()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        SystemClock.sleep(duration)
    }
}
