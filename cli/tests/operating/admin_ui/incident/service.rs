//! A payment service with the default retries during an incident.
//!
//! Its dead letters have four permanent causes, of which only the missing tax rates are fixed. Its gateway has just
//! become unavailable, and the orders that fail because of that wait in the store for a retry.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::jobs::{Job, Jobs};
use einmal::outbox::Bound;
use einmal::worker::{Adapter, Chosen, DurableRetries, Worker, WorkerBuilder, WorkerConfig};
use einmal::{
    Clock, Context, Delivery, Failure, InvalidSetting, Position, Settings, SledConfig, SledStore,
    SystemClock, Timestamp,
};
use einmal_testkit::manual_source;
use futures_util::future::BoxFuture;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

/// When most tax rates were missing, in minutes before now.
const WITHOUT_TAX_RATES: Range<u32> = 12..30;
/// The number of orders that the live worker receives together when it starts.
const FIRST_ORDERS: usize = 150;

/// The order numbers of the handler's runs.
#[derive(Default)]
pub(super) struct Runs {
    /// The runs that failed because a tax rate was missing.
    pub(super) without_tax_rate: Vec<u32>,
    /// All runs of the live worker.
    pub(super) live: Vec<u32>,
}

pub(super) struct Service {
    pub(super) runs: Arc<Mutex<Runs>>,
    /// The number of the first order that the broker delivers to the live worker.
    pub(super) first_live_order: u32,
    is_gateway_down: Arc<AtomicBool>,
}

impl Service {
    /// Processes the last hour's orders, about `per_minute` for each minute, and then starts the live workers.
    pub(super) async fn start(address: &str, per_minute: u32) -> Self {
        let store = SledStore::open(SledConfig::new(address).unwrap()).await.unwrap();
        let runs = Arc::default();
        let is_gateway_down = Arc::new(AtomicBool::new(false));
        let mut next = 10_000;
        for minutes_ago in (1..60).rev() {
            let (mut broker, source) = manual_source();
            let orders = next..next + per_minute * (16 + minutes_ago * minutes_ago % 11) / 20;
            let duplicates = (next - per_minute..next).filter(|order| order % 9 == 0 && minutes_ago < 59);
            next = orders.end;
            orders.chain(duplicates).for_each(|order| drop(broker.push(delivery(order))));
            broker.end();
            let past_worker = worker(&store, minutes_ago, &runs, &is_gateway_down);
            past_worker.run(source, CancellationToken::new()).await.unwrap();
        }
        is_gateway_down.store(true, Ordering::SeqCst);
        let live_worker = worker(&store, 0, &runs, &is_gateway_down);
        tokio::spawn(consume(live_worker, next, Duration::from_secs(60) / per_minute));

        let jobs = Jobs::builder(store, "reminders").build().unwrap();
        let reminder =
            |day: u64| Job::new(format!("invoice-{day}"), "{}").after(Duration::from_secs(day * 86_400));
        jobs.enqueue_all((1..=3).map(reminder)).await.unwrap();
        let worker = jobs.worker().handle(|_: Context| async { Ok::<_, Failure>(()) }).unwrap();
        tokio::spawn(async move { worker.run(CancellationToken::new()).await.unwrap() });
        Self { runs, first_live_order: next, is_gateway_down }
    }

    pub(super) fn end_outage(&self) {
        self.is_gateway_down.store(false, Ordering::SeqCst);
    }
}

/// Runs `worker` with one new order for each `interval`, and reports the lag as a broker's adapter does.
async fn consume(worker: Worker, first_order: u32, interval: Duration) {
    let (mut broker, source) = manual_source();
    let produce = async {
        worker.health().set_lag(Some(0), false);
        for (produced, order) in (1_usize..).zip(first_order..) {
            drop(broker.push(delivery(order)));
            if produced >= FIRST_ORDERS {
                tokio::time::sleep(interval).await;
                worker.health().set_lag(Some((produced - broker.settled().len()) as u64), false);
            }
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
        .with_key(Some(customer(order).into()))
        .with_headers(vec![("message-id".into(), Some(format!("order-{order}").into()))])
}

fn customer(order: u32) -> String {
    format!("cus_Xk{:08x}Q", order.wrapping_mul(2_654_435_761))
}

/// Stands in for a broker's adapter, because only a `WorkerBuilder` can turn durable retries on.
struct Payments;

impl Adapter for Payments {
    type Letters = ();
    type Worker = Worker;
    type Error = InvalidSetting;

    fn scope(&self) -> &str {
        "payments"
    }

    fn join(
        self,
        chosen: Chosen<()>,
        worker: impl FnOnce(Settings) -> Result<Worker, InvalidSetting>,
    ) -> Result<Worker, InvalidSetting> {
        worker(chosen.settings.store_dead_letters())
    }
}

fn worker(
    store: &SledStore,
    minutes_ago: u32,
    runs: &Arc<Mutex<Runs>>,
    is_gateway_down: &Arc<AtomicBool>,
) -> Worker {
    let runs = Arc::clone(runs);
    let is_gateway_down = Arc::clone(is_gateway_down);
    let handler = move |context: Context| {
        let order = context.json::<Value>().unwrap()["order"].as_u64().unwrap().try_into().unwrap();
        let is_down = is_gateway_down.load(Ordering::SeqCst);
        std::future::ready(charge(order, minutes_ago, is_down, &mut runs.lock().unwrap()))
    };
    // All failures of the past hour are permanent, so only the live worker has anything to retry.
    // The limit lets messages wait in the store even if the temporary folder is not persistent.
    let retries = DurableRetries::default().dead_letter_holds_key(false).limit(Bound::default());
    let retries = (minutes_ago == 0).then_some(retries);
    WorkerBuilder::new(Payments, WorkerConfig::default())
        .order_by_key()
        .durable_retries(retries)
        .clock(Arc::new(PastClock { minutes_ago }))
        .build(store.clone(), handler)
        .unwrap()
}

fn charge(order: u32, minutes_ago: u32, is_gateway_down: bool, runs: &mut Runs) -> Result<(), Failure> {
    runs.live.extend((minutes_ago == 0).then_some(order));
    let gateway_error = |status: u16| format!("charging {} failed: HTTP {status}", customer(order));
    if order.is_multiple_of(23) {
        Err(Failure::reject(gateway_error(402)))
    } else if order.is_multiple_of(53) {
        let product = if order.is_multiple_of(3) { 12 } else { 7 };
        Err(Failure::reject(format!("unknown product {product}")))
    } else if order.is_multiple_of(101) {
        Err(Failure::reject("invalid order: missing field `currency`"))
    } else if order.is_multiple_of(4) {
        Ok(())
    } else if WITHOUT_TAX_RATES.contains(&minutes_ago) {
        runs.without_tax_rate.push(order);
        let region = if order.is_multiple_of(3) { 12 } else { 7 };
        Err(Failure::reject(format!("no tax rate for region {region}")))
    } else if is_gateway_down {
        Err(Failure::retry(gateway_error(503)))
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
