//! Runs the program on Kafka and PostgreSQL while its payments are delayed by downtime, a backlog, a database outage
//! and a failing handler. No seat that was paid in time may be released, and every unpaid seat must be.
//!
//! The ten minutes pass by making the timers due in the store, always after the payments have reached Kafka.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests report failures by panicking")]

use std::net::{SocketAddr, TcpStream};
use std::ops::Range;
use std::time::Duration;

use einmal_app::operator::{Actor, Filter, Operator, RedriveOptions};
use einmal_app::store;
use einmal_services::free_port;
use einmal_services::wait::{until, until_async};
use einmal_test_support::example::{Worker, program};
use einmal_test_support::http::{Reply, fetch, post};
use einmal_tests::kafka::{CustomRecord, Topic};
use example_support::{Database, assert_no_warnings};
use sqlx::{AssertSqlSafe, Executor};
use tempfile::NamedTempFile;

const TIMEOUT: Duration = Duration::from_secs(120);

/// The reservations of one scenario.
struct Sale {
    paid: Vec<i64>,
    unpaid: Vec<i64>,
}

struct Shop {
    replicas: Vec<Worker>,
    addresses: [SocketAddr; 2],
    properties: [NamedTempFile; 2],
    database: Database,
    topic: Topic,
    operator: Operator,
}

impl Shop {
    async fn start(test: &str, replicas: usize) -> Option<Self> {
        let topic = Topic::for_test(test, 2, &[]).await.unwrap()?;
        let database = Database::create(test).await?;
        let operator = Operator::new(store::inbox(database.pool.clone()).await.unwrap());
        let addresses = [(); 2].map(|()| SocketAddr::from(([127, 0, 0, 1], free_port().unwrap())));
        // A static member gets its partitions back immediately after a kill.
        let properties = ["a", "b"].map(|name| {
            let file = NamedTempFile::new().unwrap();
            std::fs::write(&file, format!("group.instance.id={name}\nheartbeat.interval.ms=500\n")).unwrap();
            file
        });
        let mut shop = Self { replicas: Vec::new(), addresses, properties, database, topic, operator };
        shop.spawn(replicas);
        shop.execute("INSERT INTO customers VALUES ('ada', sha256('ada'))").await;
        Some(shop)
    }

    fn spawn(&mut self, replicas: usize) {
        for (address, properties) in self.addresses.iter().zip(&self.properties).take(replicas) {
            self.replicas.push(Worker::spawn(
                program(env!("CARGO_BIN_EXE_example-seat-shop"))
                    .env("DATABASE_URL", format!("{}?application_name=replica", self.database.url))
                    .env("KAFKA_BROKERS", &self.topic.brokers)
                    .env("KAFKA_GROUP_ID", &self.topic.name)
                    .env("KAFKA_PROPERTIES_FILE", properties.path())
                    .env("PAYMENTS_TOPIC", &self.topic.name)
                    .env("LISTEN", address.to_string()),
            ));
        }
        for (replica, address) in self.replicas.iter_mut().zip(self.addresses) {
            replica.until("the replica to listen", |_| TcpStream::connect(address).is_ok());
        }
    }

    /// Kills the program, and ends its leases, so that the test does not have to wait for them.
    async fn kill(&mut self) {
        self.replicas.clear();
        let connections = "SELECT count(*) FROM pg_stat_activity
            WHERE datname = current_database() AND application_name = 'replica'";
        self.until_number(connections, 0).await;
        for table in ["queue_shards", "queue_holders"] {
            self.execute(&format!("UPDATE einmal.{table} SET until = greatest(0, until - 3600000000)")).await;
        }
    }

    async fn request(&self, key: &str, seat: i64) -> Reply {
        let mut request = post("/reservations", key, format!(r#"{{"seat": {seat}}}"#));
        request.headers_mut().insert("authorization", "Bearer ada".parse().unwrap());
        request.headers_mut().insert("content-type", "application/json".parse().unwrap());
        fetch(self.addresses[0], request).await
    }

    /// Returns the ID of the reservation.
    async fn reserve(&self, seat: i64) -> i64 {
        let reply = self.request(&format!("seat-{seat}"), seat).await;
        assert_eq!(reply.status.as_u16(), 201, "{reply:?}");
        std::str::from_utf8(&reply.body).unwrap().parse().unwrap()
    }

    /// Reserves `seats`. The last of every four is not going to be paid.
    async fn reserve_all(&self, seats: Range<i64>) -> Sale {
        let mut sale = Sale { paid: Vec::new(), unpaid: Vec::new() };
        for seat in seats {
            let group = if seat % 4 == 3 { &mut sale.unpaid } else { &mut sale.paid };
            group.push(self.reserve(seat).await);
        }
        sale
    }

    /// Sends the payment of each reservation twice.
    fn pay(&self, reservations: &[i64]) {
        let payment = |id: &i64| format!(r#"{{"id": "payment-{id}", "reservation": {id}, "cents": 4500}}"#);
        let payloads = Vec::from_iter(reservations.iter().map(payment));
        let records = reservations.iter().zip(&payloads).map(|(id, payload)| CustomRecord {
            partition: i32::from(id % 2 == 1),
            payload: Some(payload.as_bytes()),
            ..CustomRecord::default()
        });
        self.topic.send(&Vec::from_iter(records.clone().chain(records))).unwrap();
    }

    /// Makes all timers due now. An earlier time could precede the payments, which would then be late.
    async fn end_holds(&self) {
        self.execute("UPDATE einmal.queue_delayed SET at = einmal.now() WHERE at > einmal.now()").await;
    }

    async fn execute(&self, sql: &str) {
        self.database.pool.execute(AssertSqlSafe(sql)).await.unwrap();
    }

    async fn until_number(&self, sql: &str, expected: i64) {
        until_async(sql, TIMEOUT, async || self.database.number(sql).await == expected).await;
    }

    async fn until_consumed(&self) {
        let ends = [0, 1].map(|partition| self.topic.bounds(partition).unwrap().1);
        until("the offset commit", TIMEOUT, || self.topic.committed().unwrap() == ends).await;
    }

    /// Returns those of `reservations` that have `status`.
    async fn with_status(&self, reservations: &[i64], status: &str) -> Vec<i64> {
        let sql = "SELECT id FROM reservations WHERE id = ANY ($1) AND status = $2 ORDER BY id";
        sqlx::query_scalar(sql).bind(reservations).bind(status).fetch_all(&self.database.pool).await.unwrap()
    }

    async fn until_released(&self, reservations: &[i64]) {
        let is_released = async || self.with_status(reservations, "released").await == reservations;
        until_async("the release of the unpaid seats", TIMEOUT, is_released).await;
    }

    /// Waits until all payments and timers have finished, and checks that exactly the unpaid seats were released.
    async fn assert_result(&self, sale: &Sale, scenario: &str) {
        self.until_consumed().await;
        let waiting = "SELECT (SELECT count(*) FROM einmal.queue_ready)
            + (SELECT count(*) FROM einmal.queue_delayed) + (SELECT count(*) FROM einmal.queue_aside)";
        self.until_number(waiting, 0).await;
        assert_eq!(self.with_status(&sale.paid, "paid").await, sale.paid, "{scenario}");
        assert_eq!(self.with_status(&sale.unpaid, "released").await, sale.unpaid, "{scenario}");
        assert_eq!(self.refunds().await, 0, "{scenario}");
        assert_eq!(self.dead_letters().await, 0, "{scenario}");
    }

    async fn refunds(&self) -> i64 {
        self.database.number("SELECT count(*) FROM payments WHERE needs_refund").await
    }

    async fn dead_letters(&self) -> usize {
        self.operator.dead_letters(&Filter::default(), 10).await.unwrap().len()
    }

    async fn stop(self) {
        drop(self.replicas);
        self.database.remove().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn only_unpaid_seats_are_released_after_a_backlog_downtime_and_a_database_outage() {
    let Some(mut shop) = Shop::start("seats", 1).await else { return };

    let sale = shop.reserve_all(0..4).await;
    assert_eq!(shop.reserve(0).await, sale.paid[0], "a repeated request must get the same reservation");
    assert_eq!(shop.request("another", 0).await.status.as_u16(), 410);
    shop.pay(&sale.paid);
    shop.until_consumed().await;
    shop.end_holds().await;
    shop.assert_result(&sale, "no fault").await;
    assert_no_warnings(&shop.replicas[0]);

    // There are more slow payments than connections, so the backlog outlasts the second in which a due timer is found.
    let sale = shop.reserve_all(100..140).await;
    shop.execute(
        "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(1); RETURN NEW; END';
        CREATE TRIGGER slow BEFORE INSERT ON payments FOR EACH ROW EXECUTE FUNCTION slow()",
    )
    .await;
    shop.pay(&sale.paid);
    shop.end_holds().await;
    shop.assert_result(&sale, "backlog").await;
    shop.execute("DROP TRIGGER slow ON payments").await;

    let sale = shop.reserve_all(200..220).await;
    shop.kill().await;
    shop.pay(&sale.paid);
    shop.end_holds().await;
    shop.spawn(1);
    shop.assert_result(&sale, "downtime").await;

    let sale = shop.reserve_all(300..320).await;
    shop.database.proxy.down();
    shop.pay(&sale.paid);
    shop.end_holds().await;
    until("refused connections", TIMEOUT, || shop.database.proxy.refused() >= 5).await;
    shop.database.proxy.resume();
    shop.assert_result(&sale, "database outage").await;
    shop.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn failing_payment_keeps_only_its_own_seat_and_a_late_payment_is_refunded() {
    let Some(shop) = Shop::start("seats-failing", 2).await else { return };
    let sale = shop.reserve_all(0..8).await;
    // The handler rejects a violation of `positive_amount`, and retries a violation of any other constraint.
    let failing = &sale.paid[..2];
    let (retried, rejected) = (failing[0], failing[1]);
    shop.execute(&format!(
        "ALTER TABLE payments DROP CONSTRAINT positive_amount;
        ALTER TABLE payments ADD CONSTRAINT positive_amount CHECK (reservation <> {rejected});
        ALTER TABLE payments ADD CONSTRAINT bug CHECK (reservation <> {retried})"
    ))
    .await;
    shop.pay(&sale.paid);
    shop.end_holds().await;
    shop.until_released(&sale.unpaid).await;

    // When a later timer has run too, the timers of the failing payments have had their turn.
    let later = shop.reserve(100).await;
    shop.end_holds().await;
    shop.until_released(&[later]).await;
    assert_eq!(shop.with_status(&sale.paid, "held").await, failing);
    assert_eq!(shop.dead_letters().await, 1);

    shop.execute("ALTER TABLE payments DROP CONSTRAINT positive_amount, DROP CONSTRAINT bug").await;
    let all = shop.operator.select(&Filter::default()).await.unwrap();
    shop.operator.redrive(&all, &RedriveOptions::default(), &Actor::new("ada", "fixed")).await.unwrap();
    until_async("the redrive", TIMEOUT, async || shop.dead_letters().await == 0).await;
    shop.assert_result(&sale, "failing handler").await;

    // A payment after the release does not take the seat from its next customer.
    assert_eq!(shop.request("next", 100).await.status.as_u16(), 201);
    shop.pay(&[later]);
    shop.until_consumed().await;
    assert_eq!(shop.refunds().await, 1);
    assert_eq!(shop.with_status(&[later], "released").await, [later]);
    shop.stop().await;
}
