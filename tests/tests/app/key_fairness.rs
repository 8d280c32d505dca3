//! Keys that delay each other through the database, with a sqlx inbox: deadlocks on shared rows, and slow transactions
//! that fill the pool. Einmal can prevent neither, so it must name the cause and a remedy that works.

mod broken_pool;
mod sorted_locks;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use einmal_app::postgres::{Inbox, PostgresConfig, PostgresStore};
use einmal_app::{
    Consumer, Delivery, IntoHandler, Json, Policy, Position, Prepared, Service, ServiceHandle, State, handler,
};
use einmal_services::postgres::drop_schema_sql;
use einmal_services::wait::until_async;
use einmal_services::{Service as Server, address_or_skip};
use einmal_test_support::clock::SkippingClock;
use einmal_test_support::logs::Logs;
use einmal_testkit::Settlement;
use sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use sqlx::{Executor, PgPool, PgTransaction};
use tokio::sync::Semaphore;
use tracing::Level;

use self::sorted_locks::Order;
use crate::common::{TIMEOUT, until};

const ORDERS: usize = 200;
const SECOND: Duration = Duration::from_secs(1);
const DEADLOCK_ADVICE: &str = "in sorted order";

type Tx = PgTransaction<'static>;

/// A pool, and a schema with a store and the 20 rows of `stock`.
struct Shop {
    schema: String,
    pool: PgPool,
    inbox: Inbox<PgPool>,
    clock: SkippingClock,
    logs: Logs,
}

/// A service that has received the orders.
struct Run<'a> {
    service: ServiceHandle,
    settled: &'a dyn Fn() -> usize,
}

impl Shop {
    async fn open(connections: u32) -> Option<Self> {
        let url = address_or_skip(Server::Postgres, "key_fairness")?;
        let schema = format!("fairness_{:x}", rand::random::<u64>());
        let config = PostgresConfig::builder(&url).schema(&schema).build().unwrap();
        let store = PostgresStore::migrate_and_connect(config).await.unwrap();
        let settings = [("search_path", schema.as_str()), ("deadlock_timeout", "20ms")];
        let options = url.parse::<PgConnectOptions>().unwrap().options(settings);
        let pool = PgPoolOptions::new().max_connections(connections).connect_with(options).await.unwrap();
        let table = "CREATE TABLE stock (item int PRIMARY KEY, reserved int DEFAULT 0);
            INSERT INTO stock SELECT generate_series(0, 19)";
        pool.execute(table).await.unwrap();
        let inbox = Inbox::new(store, pool.clone()).await.unwrap();
        Some(Self { schema, pool, inbox, clock: SkippingClock::default(), logs: Logs::default() })
    }

    /// Runs `check` while a service consumes the orders, each of which has its own key, and then removes the schema.
    async fn run(
        &self,
        policy: Policy,
        handler: impl IntoHandler<Inbox<PgPool>>,
        check: impl AsyncFnOnce(Run<'_>),
    ) {
        let _guard = tracing::dispatcher::set_default(&self.logs.subscriber(Level::WARN));
        let (mut broker, source) = einmal_testkit::manual_source();
        let handles = Vec::from_iter((0..ORDERS).map(|id| {
            // Consecutive orders name the items in no common order.
            let payload = format!(r#"{{"id": {id}, "item": {}}}"#, id * id % 97 % 20);
            let position = Position::in_log("orders", 0, id.try_into().unwrap());
            broker.push(Delivery::new(position, Some(payload.into())).with_key(Some(id.to_string().into())))
        }));
        let consumer = Consumer::from_source(source, "stock").id_at("/id").order_by_key().policy(policy);
        let service = Service::builder(self.inbox.clone()).clock(self.clock.shared());
        let (service, running) = service.consume(consumer, handler).start().await.unwrap();
        let settled = || handles.iter().filter(|handle| handle.fate() != Settlement::Pending).count();
        running.run_until(check(Run { service, settled: &settled })).await.unwrap();
        self.pool.execute(drop_schema_sql(&self.schema).as_str()).await.unwrap();
    }

    /// Checks that every order is reserved once, without any advice about deadlocks.
    async fn assert_completes(&self, run: Run<'_>) {
        until("all orders", || (run.settled)() == ORDERS).await;
        let total = sqlx::query_scalar::<_, i64>("SELECT sum(reserved) FROM stock").fetch_one(&self.pool);
        assert_eq!(usize::try_from(total.await.unwrap()), Ok(ORDERS));
        assert_eq!(self.logs.lines(&[DEADLOCK_ADVICE]), [""; 0]);
    }

    async fn until_deadlock_advice(&self, event: &str) {
        until("a deadlock", || self.logs.count(&["WARN", event, "40P01"]) > 0).await;
        assert!(self.logs.count(&[event, DEADLOCK_ADVICE, "`shared_tx`"]) > 0, "{}", self.logs.text());
    }

    /// Skips one second after another until `condition` holds, for less than the 55 s after which any wait is a stall.
    async fn skip_until(&self, description: &str, condition: impl Fn() -> bool) {
        let mut seconds = 0;
        until_async(description, TIMEOUT, async || {
            seconds += 1;
            assert!(seconds < 30, "{description}: {}", self.logs.text());
            self.clock.skip(SECOND).await;
            condition()
        })
        .await;
    }
}

fn single() -> Policy {
    Policy::builder().build().unwrap()
}

fn batches() -> Policy {
    Policy::builder().batch(10, Duration::from_millis(10)).build().unwrap()
}

fn shared_tx() -> Policy {
    Policy::builder().shared_tx(10).build().unwrap()
}

async fn reserve_one(Json(order): Json<Order>, tx: &mut Tx) -> anyhow::Result<()> {
    let update = "UPDATE stock SET reserved = reserved + 1 WHERE item = $1";
    sqlx::query(update).bind(order.item).execute(&mut **tx).await?;
    Ok(())
}

async fn reserve_unsorted(batch: Vec<Json<Order>>, tx: &mut Tx) -> anyhow::Result<()> {
    for order in batch {
        reserve_one(order, tx).await?;
    }
    Ok(())
}

#[tokio::test]
async fn deadlock_of_batches_names_the_remedy_and_sorted_locks_avoid_it() {
    let Some(shop) = Shop::open(10).await else { return };
    shop.run(batches(), handler(reserve_unsorted), async |_| {
        shop.until_deadlock_advice("a batch failed").await
    })
    .await;
    let shop = Shop::open(10).await.unwrap();
    shop.run(batches(), handler(sorted_locks::reserve), async |run| shop.assert_completes(run).await).await;
}

#[tokio::test]
async fn deadlock_of_shared_transactions_names_the_remedy_and_separate_ones_avoid_it() {
    // On a busy machine, a shared transaction can end after one message, so a real deadlock is not certain.
    async fn deadlock(State(runs): State<Arc<AtomicUsize>>, tx: &mut Tx) -> anyhow::Result<()> {
        if runs.fetch_add(1, Relaxed) < 60 {
            sqlx::query("DO $$ BEGIN RAISE SQLSTATE '40P01'; END $$").execute(&mut **tx).await?;
        }
        Ok(())
    }
    let Some(shop) = Shop::open(10).await else { return };
    let deadlock = handler(deadlock).with_state(Arc::<AtomicUsize>::default());
    shop.run(shared_tx(), deadlock, async |_| shop.until_deadlock_advice("a batch failed").await).await;
    let shop = Shop::open(10).await.unwrap();
    shop.run(single(), handler(reserve_one), async |run| shop.assert_completes(run).await).await;
}

#[tokio::test]
async fn deadlock_of_single_messages_names_the_remedy() {
    async fn reserve_pair(Json(order): Json<Order>, tx: &mut Tx) -> anyhow::Result<()> {
        let pair = [order.item % 2, 1 - order.item % 2];
        reserve_unsorted(pair.map(|item| Json(Order { item })).into(), tx).await
    }
    let Some(shop) = Shop::open(10).await else { return };
    shop.run(single(), handler(reserve_pair), async |_| {
        shop.until_deadlock_advice("the message waits").await
    })
    .await;
}

#[tokio::test]
async fn serialization_failure_gets_no_advice_about_deadlocks() {
    async fn conflict(
        batch: Vec<Json<Order>>,
        State(runs): State<Arc<AtomicUsize>>,
        tx: &mut Tx,
    ) -> anyhow::Result<()> {
        // These runs include batches, their halves and single messages.
        if runs.fetch_add(1, Relaxed) < 60 {
            sqlx::query("DO $$ BEGIN RAISE SQLSTATE '40001'; END $$").execute(&mut **tx).await?;
        }
        sorted_locks::reserve(batch, tx).await
    }
    let Some(shop) = Shop::open(10).await else { return };
    let conflict = handler(conflict).with_state(Arc::<AtomicUsize>::default());
    shop.run(batches(), conflict, async |run| shop.assert_completes(run).await).await;
    assert_eq!(shop.logs.lines(&["40001"]), [""; 0]);
}

#[derive(serde::Deserialize)]
struct Numbered {
    id: usize,
}

/// A call that hangs for one of every `period` orders, until it gets a permit or the semaphore is closed.
struct Supplier {
    period: usize,
    calls: AtomicUsize,
    responses: Semaphore,
}

impl Supplier {
    fn hanging_every(period: usize) -> Arc<Self> {
        Arc::new(Self { period, calls: AtomicUsize::new(0), responses: Semaphore::new(0) })
    }

    async fn until_calls(&self, count: usize) {
        until("the hanging calls", || self.calls.load(Relaxed) >= count).await;
    }
}

async fn call(Json(order): Json<Numbered>, State(supplier): State<Arc<Supplier>>) -> anyhow::Result<()> {
    if order.id.is_multiple_of(supplier.period) {
        supplier.calls.fetch_add(1, Relaxed);
        if let Ok(response) = supplier.responses.acquire().await {
            response.forget();
        }
    }
    Ok(())
}

async fn call_in_tx(order: Json<Numbered>, supplier: State<Arc<Supplier>>, _: &mut Tx) -> anyhow::Result<()> {
    call(order, supplier).await
}

async fn call_in_batch(
    batch: Vec<Json<Numbered>>,
    State(supplier): State<Arc<Supplier>>,
    _: &mut Tx,
) -> anyhow::Result<()> {
    for order in batch {
        call(order, State(supplier.clone())).await?;
    }
    Ok(())
}

async fn after_call(_: Prepared<()>, _: &mut Tx) -> anyhow::Result<()> {
    Ok(())
}

async fn assert_full_pool_is_reported(shop: &Shop, supplier: &Supplier, run: Run<'_>) {
    let reasons = || run.service.health().reasons.concat();
    supplier.until_calls(7).await;
    shop.skip_until("the health issue", || reasons().contains("connection pool")).await;
    for part in ["handlers hold 7 of its 10 connections", "The oldest handler", "`time_limit`"] {
        assert!(reasons().contains(part), "{}", reasons());
    }
    assert!(run.service.health().ready);
    supplier.responses.close();
    until("all orders", || (run.settled)() == ORDERS).await;
    shop.skip_until("the end of the health issue", || reasons().is_empty()).await;
}

#[tokio::test]
async fn hanging_messages_that_fill_the_pool_degrade_health_until_they_end() {
    let Some(shop) = Shop::open(10).await else { return };
    let supplier = Supplier::hanging_every(20);
    let hang = handler(call_in_tx).with_state(supplier.clone());
    shop.run(single(), hang, async |run| assert_full_pool_is_reported(&shop, &supplier, run).await).await;
}

#[tokio::test]
async fn hanging_batches_that_fill_the_pool_degrade_health_until_they_end() {
    let Some(shop) = Shop::open(10).await else { return };
    let supplier = Supplier::hanging_every(20);
    let hang = handler(call_in_batch).with_state(supplier.clone());
    shop.run(batches(), hang, async |run| assert_full_pool_is_reported(&shop, &supplier, run).await).await;
}

async fn assert_only_hanging_messages_wait(shop: &Shop, supplier: &Supplier, run: Run<'_>) {
    until("the other orders", || (run.settled)() == ORDERS - ORDERS / 20).await;
    for _ in 0..12 {
        shop.clock.skip(SECOND).await;
    }
    assert_eq!(shop.logs.lines(&["connection pool"]), [""; 0]);
    supplier.responses.close();
}

#[tokio::test]
async fn prepare_or_a_larger_pool_lets_other_keys_pass_the_hanging_messages() {
    let Some(shop) = Shop::open(10).await else { return };
    let supplier = Supplier::hanging_every(20);
    let prepared = handler(after_call).prepare(call).with_state(supplier.clone());
    shop.run(single(), prepared, async |run| assert_only_hanging_messages_wait(&shop, &supplier, run).await)
        .await;

    let (shop, supplier) = (Shop::open(16).await.unwrap(), Supplier::hanging_every(20));
    let hang = handler(call_in_tx).with_state(supplier.clone());
    shop.run(single(), hang, async |run| assert_only_hanging_messages_wait(&shop, &supplier, run).await)
        .await;
}

#[tokio::test]
async fn quick_handlers_that_fill_the_pool_stay_healthy() {
    let Some(shop) = Shop::open(10).await else { return };
    let supplier = Supplier::hanging_every(1);
    let check = async |run: Run<'_>| {
        // Each handler takes half a second, and others wait for its connection all the time.
        for round in 1..=24 {
            supplier.until_calls(round * 7).await;
            shop.clock.skip(SECOND / 2).await;
            assert_eq!(run.service.health().reasons, [""; 0]);
            supplier.responses.add_permits(7);
        }
        supplier.responses.close();
    };
    shop.run(single(), handler(call_in_tx).with_state(supplier.clone()), check).await;
}
