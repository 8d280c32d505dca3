//! The ticket: events from another team's queue have `order_id` and `version` but no message ID, and the queue has no
//! single active consumer. Each order's events apply once and in order, through faults, a deploy and a redrive.

#![allow(clippy::unwrap_used, reason = "tests report failures by panicking")]

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use einmal_app::operator::{Actor, Filter, Operator, RedriveOptions};
use einmal_app::store;
use einmal_services::wait::{until, until_async};
use einmal_services::{Service, address_or_skip, short_or_long};
use einmal_test_support::example::{Worker, program};
use example_support::{Database, assert_no_warnings};
use lapin::options::QueueDeclareOptions;
use lapin::{BasicProperties, Channel, Connection, ConnectionProperties};
use rustix::process::Signal;
use serde_json::json;
use sqlx::{AssertSqlSafe, Executor, PgTransaction};

const TIMEOUT: Duration = Duration::from_secs(180);

/// The other team's queue, and the database of the program.
struct Site {
    broker: String,
    queue: String,
    channel: Channel,
    _connection: Connection,
    database: Database,
    orders: i64,
}

impl Site {
    async fn create() -> Option<Self> {
        let broker = address_or_skip(Service::RabbitMq, "foreign_queue")?;
        let database = Database::create("foreign_queue").await?;
        let connection = Connection::connect(&broker, ConnectionProperties::default()).await.unwrap();
        let channel = connection.create_channel().await.unwrap();
        let queue = format!("orders-{:016x}", rand::random::<u64>());
        let durable = QueueDeclareOptions::durable();
        channel.queue_declare(queue.as_str().into(), durable, Default::default()).await.unwrap();
        Some(Self {
            broker,
            queue,
            channel,
            _connection: connection,
            database,
            orders: short_or_long(8, 200),
        })
    }

    /// Starts the only replica, once the broker has noticed the end of its predecessor.
    async fn start(&self) -> Worker {
        until_async("a queue without consumers", TIMEOUT, async || {
            let (name, durable) = (self.queue.as_str().into(), QueueDeclareOptions::durable());
            self.channel.queue_declare(name, durable, Default::default()).await.unwrap().consumer_count() == 0
        })
        .await;
        let mut replica = self.spawn();
        replica.until("the subscription", |replica| replica.has_logged("consuming the queue"));
        replica
    }

    fn spawn(&self) -> Worker {
        let mut command = program(env!("CARGO_BIN_EXE_example-foreign-queue"));
        command.env("AMQP_URL", &self.broker).env("QUEUE", &self.queue);
        // sqlx warns about anything slow, which depends on the machine's load and on the locks that the tests hold.
        command.env("RUST_LOG", "info,sqlx::query=error,sqlx::pool::acquire=error");
        Worker::spawn(command.env("DATABASE_URL", &self.database.url))
    }

    async fn publish(&self, body: &str) {
        let persistent = BasicProperties::default().with_delivery_mode(2);
        let queue = self.queue.as_str().into();
        self.channel
            .basic_publish("".into(), queue, Default::default(), body.as_bytes(), persistent)
            .await
            .unwrap();
    }

    async fn send(&self, order: i64, version: i64, status: &str) {
        self.publish(&json!({"order_id": order, "version": version, "status": status}).to_string()).await;
    }

    /// Sends these versions of every order back to back, so that they would race, and then the first one again.
    async fn send_versions(&self, versions: RangeInclusive<i64>) {
        for order in 0..self.orders {
            for version in versions.clone().chain([*versions.start()]) {
                self.send(order, version, "paid").await;
            }
        }
    }

    /// Waits until the orders from `first_order` on have reached `last`, and checks the history of every order.
    async fn until_applied(&self, first_order: i64, last: i64) {
        until_async(&format!("version {last}"), TIMEOUT, async || {
            let history = self.history().await;
            for (order, versions) in &history {
                assert!(
                    versions.iter().zip(1..).all(|(version, next)| *version == next),
                    "{order}: {versions:?}"
                );
            }
            (first_order..self.orders).all(|order| history.get(&order).is_some_and(|all| all.contains(&last)))
        })
        .await;
    }

    /// Returns each order's versions, in the order in which they were applied.
    async fn history(&self) -> BTreeMap<i64, Vec<i64>> {
        let sql =
            "SELECT order_id, array_agg(version ORDER BY position) FROM public.order_history GROUP BY 1";
        sqlx::query_as(sql).fetch_all(&self.database.pool).await.unwrap().into_iter().collect()
    }

    /// Sends `versions`, and makes the handler of order 0 hang until the returned transaction ends.
    async fn hang_in(&self, versions: RangeInclusive<i64>) -> PgTransaction<'static> {
        let mut lock = self.database.pool.begin().await.unwrap();
        lock.execute("SELECT FROM public.orders WHERE order_id = 0 FOR UPDATE").await.unwrap();
        self.send_versions(versions).await;
        let waiting = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() \
                       AND wait_event_type = 'Lock' AND query LIKE '%public.orders%'";
        until_async("a hanging handler", TIMEOUT, async || self.database.number(waiting).await > 0).await;
        lock
    }

    async fn execute(&self, sql: &str) {
        self.database.pool.execute(AssertSqlSafe(sql)).await.unwrap();
    }

    async fn operator(&self) -> Operator {
        Operator::new(store::inbox(self.database.pool.clone()).await.unwrap())
    }

    async fn remove(self) {
        for suffix in ["", ".dead-letter", ".delay-5000", ".delay-60000"] {
            let name = format!("{}{suffix}", self.queue);
            self.channel.queue_delete(name.as_str().into(), Default::default()).await.unwrap();
        }
        self.database.remove().await;
    }
}

async fn until_dead_letters(operator: &Operator, count: usize) {
    until_async(&format!("{count} dead letters"), TIMEOUT, async || {
        operator.select(&Filter::default()).await.unwrap().len() == count
    })
    .await;
}

fn stop(replica: Worker) {
    replica.signal(Signal::TERM);
    assert_eq!(replica.wait_for_exit().0, Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn deploy_during_a_backlog_keeps_the_order_and_logs_no_warning() {
    let Some(site) = Site::create().await else { return };
    let mut old = site.start().await;
    site.send_versions(1..=3).await;
    site.until_applied(0, 3).await;

    let lock = site.hang_in(4..=9).await;
    old.signal(Signal::TERM);
    old.until("the shutdown", |old| old.has_logged("shutting down"));
    site.send_versions(10..=12).await;
    lock.rollback().await.unwrap();
    let log = Arc::clone(&old.log);
    assert_eq!(old.wait_for_exit().0, Some(0));
    let log = log.lock().unwrap().clone();
    assert!(!log.contains("WARN") && !log.contains("ERROR"), "{log}");

    let new = site.start().await;
    site.until_applied(0, 12).await;
    assert_no_warnings(&new);
    stop(new);
    site.remove().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn order_holds_through_a_kill_and_a_database_that_hangs_and_fails() {
    let Some(site) = Site::create().await else { return };
    let replica = site.start().await;
    site.send_versions(1..=3).await;
    site.until_applied(0, 3).await;

    // A handler hangs, and is killed with later versions of its order in the prefetch.
    let lock = site.hang_in(4..=6).await;
    site.until_applied(1, 6).await;
    drop(replica);
    site.send_versions(7..=9).await;
    lock.rollback().await.unwrap();
    let replica = site.start().await;
    site.until_applied(0, 9).await;

    // The database goes down in the middle of a transaction.
    let lock = site.hang_in(10..=12).await;
    site.database.proxy.down();
    site.send_versions(13..=15).await;
    until("a reconnect", TIMEOUT, || site.database.proxy.refused() > 0).await;
    lock.rollback().await.unwrap();
    site.database.proxy.resume();
    site.until_applied(0, 15).await;

    // One event fails with an error that a retry can fix, and delays only its own order.
    site.execute(
        "CREATE FUNCTION public.fail() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'try later'; END $$;
         CREATE TRIGGER fail BEFORE INSERT ON public.order_history FOR EACH ROW
         WHEN (NEW.order_id = 0 AND NEW.version = 16) EXECUTE FUNCTION public.fail()",
    )
    .await;
    site.send_versions(16..=18).await;
    until("the failure", TIMEOUT, || replica.has_logged("try later")).await;
    site.until_applied(1, 18).await;
    site.execute("CREATE OR REPLACE FUNCTION public.fail() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END'")
        .await;
    site.until_applied(0, 18).await;
    until_dead_letters(&site.operator().await, 0).await;
    stop(replica);
    site.remove().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_letter_holds_its_order_through_a_restart_until_it_is_redriven() {
    let Some(site) = Site::create().await else { return };
    let old = site.start().await;
    let operator = site.operator().await;
    site.send_versions(1..=1).await;
    site.publish("not JSON").await;
    // The table refuses the event of order 0, and the program can't decode that of order 1.
    site.send(0, 2, "refunded").await;
    site.publish(r#"{"order_id": 1, "version": 2, "status": null}"#).await;
    for order in 2..site.orders {
        site.send(order, 2, "paid").await;
    }
    site.send_versions(3..=5).await;
    site.until_applied(2, 5).await;
    until_dead_letters(&operator, 3).await;

    // After a kill, the held events wait for a lease to expire, which takes too long for the short suite.
    short_or_long::<fn(Worker)>(stop, drop)(old);
    site.send_versions(6..=8).await;
    let new = site.start().await;
    site.until_applied(2, 8).await;
    let history = site.history().await;
    assert_eq!((&history[&0], &history[&1]), (&vec![1], &vec![1]));

    site.execute("ALTER TABLE public.orders DROP CONSTRAINT known_status").await;
    let refused = Filter { ids: vec!["0/2".to_owned()], ..Filter::default() };
    let selection = operator.select(&refused).await.unwrap();
    operator.redrive(&selection, &RedriveOptions::default(), &Actor::new("ada", "migrated")).await.unwrap();
    until_async("the held events", TIMEOUT, async || site.history().await[&0].contains(&8)).await;
    let history = site.history().await;
    assert_eq!((&history[&0], &history[&1]), (&Vec::from_iter(1..=8), &vec![1]));
    stop(new);
    site.remove().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn overtaken_event_is_dead_lettered_and_a_duplicate_with_an_expired_id_is_skipped() {
    let Some(site) = Site::create().await else { return };
    let replica = site.start().await;
    // Einmal does not know this event, as if its ID had expired.
    site.execute("INSERT INTO public.order_history (order_id, version, status) VALUES (0, 1, 'placed')")
        .await;
    for (version, status) in [(3, "paid"), (1, "placed"), (4, "shipped"), (2, "paid")] {
        site.send(0, version, status).await;
    }
    until_dead_letters(&site.operator().await, 1).await;
    assert_eq!(site.history().await[&0], [1, 3, 4]);
    assert_eq!(site.database.number("SELECT version FROM public.orders").await, 4);
    stop(replica);
    site.remove().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_replicas_survive_a_concurrent_first_start() {
    let Some(site) = Site::create().await else { return };
    // This stalls one replica between its two tables, until the other replica has begun to create them too.
    let mut obstacle = site.database.pool.begin().await.unwrap();
    obstacle.execute("CREATE TABLE public.order_history ()").await.unwrap();
    let replicas = [site.spawn(), site.spawn()];
    let waiting = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() \
                   AND wait_event_type = 'Lock'";
    until_async("both replicas to wait", TIMEOUT, async || site.database.number(waiting).await == 2).await;
    obstacle.rollback().await.unwrap();

    for mut replica in replicas {
        replica.until("the start", |replica| replica.has_logged("the service has started"));
    }
    site.remove().await;
}
