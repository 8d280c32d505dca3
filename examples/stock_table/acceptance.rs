//! Runs two replicas on Kafka and PostgreSQL: the newest version wins, a bad row blocks nothing, and each low stock
//! is published under one message ID.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests report failures by panicking")]

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use einmal_app::operator::{Filter, Operator};
use einmal_app::store;
use einmal_services::short_or_long;
use einmal_services::wait::{until, until_async};
use einmal_test_support::example::{Worker, program};
use einmal_tests::kafka::{CustomRecord, Topic};
use example_support::{Database, assert_no_warnings};
use rdkafka::message::{Headers, Message};
use serde_json::{Value, json};
use sqlx::{AssertSqlSafe, Executor};
use tempfile::NamedTempFile;

const TIMEOUT: Duration = Duration::from_secs(120);

/// Records every write that is committed, so that a stale write is noticed even if a later one overwrites it.
const HISTORY: &str = "CREATE TABLE public.history (number serial, LIKE public.stock);
    CREATE FUNCTION public.record() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        INSERT INTO public.history (sku, version, quantity) VALUES (NEW.sku, NEW.version, NEW.quantity);
        RETURN NULL;
    END $$;
    CREATE TRIGGER record AFTER INSERT OR UPDATE ON public.stock FOR EACH ROW EXECUTE FUNCTION public.record()";

/// Makes the quantity 13 fail with an error that the program does not classify.
const BUG: &str = "CREATE FUNCTION public.bug() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        RAISE 'a bug';
    END $$;
    CREATE TRIGGER bug BEFORE INSERT ON public.stock FOR EACH ROW WHEN (NEW.quantity = 13)
        EXECUTE FUNCTION public.bug()";

/// A SKU, a version and a quantity.
type Change = (String, i64, i32);

struct Rig {
    database: Database,
    changes: Topic,
    low_stock: Topic,
    properties: NamedTempFile,
}

impl Rig {
    async fn start() -> Option<(Self, [Worker; 2])> {
        let changes = Topic::for_test("stock-changes", 2, &[]).await.unwrap()?;
        let low_stock = Topic::for_test("low-stock", 1, &[]).await.unwrap()?;
        let database = Database::create("stock_table").await?;
        let properties = NamedTempFile::new().unwrap();
        let timeouts = short_or_long("session.timeout.ms=10000\nheartbeat.interval.ms=500\n", "");
        std::fs::write(&properties, timeouts).unwrap();
        let rig = Self { database, changes, low_stock, properties };
        let replicas = [rig.spawn(), rig.spawn()];
        rig.until_one("SELECT count(to_regclass('public.stock'))").await;
        rig.execute(HISTORY).await;
        Some((rig, replicas))
    }

    fn spawn(&self) -> Worker {
        let mut command = program(env!("CARGO_BIN_EXE_example-stock-table"));
        command.env("DATABASE_URL", &self.database.url).env("KAFKA_BROKERS", &self.changes.brokers);
        command
            .env("KAFKA_GROUP_ID", &self.changes.name)
            .env("KAFKA_PROPERTIES_FILE", self.properties.path());
        command.env("CHANGES_TOPIC", &self.changes.name).env("LOW_STOCK_TOPIC", &self.low_stock.name);
        Worker::spawn(&mut command)
    }

    async fn execute(&self, sql: &str) {
        self.database.pool.execute(AssertSqlSafe(sql)).await.unwrap();
    }

    async fn until_one(&self, count: &str) {
        until_async(count, TIMEOUT, async || self.database.number(count).await >= 1).await;
    }

    async fn until_version(&self, sku: &str, version: i64) {
        self.until_one(&format!("SELECT count(*) FROM stock WHERE sku = '{sku}' AND version = {version}"))
            .await;
    }

    fn send(&self, changes: &[(&str, i64, i32)]) {
        let payloads = Vec::from_iter(changes.iter().map(|(sku, version, quantity)| {
            json!({"sku": sku, "version": version, "quantity": quantity}).to_string()
        }));
        let records = changes.iter().zip(&payloads).map(|((sku, ..), payload)| CustomRecord {
            partition: sku.bytes().map(i32::from).sum::<i32>() % 2,
            key: Some(sku.as_bytes()),
            payload: Some(payload.as_bytes()),
            ..CustomRecord::default()
        });
        self.changes.send(&Vec::from_iter(records)).unwrap();
    }

    /// Sends the four versions up to `newest` for each item, out of order and with duplicates. The newest is low.
    fn send_round(&self, newest: i64) {
        let steps = [(2, 50), (3, 1), (2, 50), (0, 3), (1, 80), (0, 3)];
        let items = items();
        let changes = steps
            .iter()
            .flat_map(|(age, quantity)| items.iter().map(move |sku| (sku.as_str(), newest - age, *quantity)));
        self.send(&Vec::from_iter(changes));
    }

    async fn until_round(&self, newest: i64) {
        for sku in items() {
            self.until_version(&sku, newest).await;
        }
    }

    /// Returns the message IDs under which each low stock was published.
    fn published(&self) -> BTreeMap<Change, BTreeSet<Vec<u8>>> {
        let mut all = BTreeMap::<_, BTreeSet<_>>::new();
        for message in self.low_stock.read(&self.low_stock.name).unwrap() {
            let event: Value = serde_json::from_slice(message.payload().unwrap()).unwrap();
            let change = serde_json::from_value(json!([event["sku"], event["version"], event["quantity"]]));
            let id = message.headers().unwrap().iter().find(|header| header.key == "message-id").unwrap();
            all.entry(change.unwrap()).or_default().insert(id.value.unwrap().to_vec());
        }
        all
    }

    /// Waits until every change is consumed, checks the writes and the events, and returns the dead letters' errors.
    async fn verify(&self) -> Vec<String> {
        let ends = [0, 1].map(|partition| self.changes.bounds(partition).unwrap().1);
        until("the offset commits", TIMEOUT, || self.changes.committed().unwrap() == ends).await;
        let select = sqlx::query_as("SELECT sku, version, quantity FROM history ORDER BY sku, number");
        let history: Vec<Change> = select.fetch_all(&self.database.pool).await.unwrap();
        for pair in history.windows(2).filter(|pair| pair[0].0 == pair[1].0) {
            assert!(pair[0].1 < pair[1].1, "a stale or duplicate change was written: {pair:?}");
        }

        let low = BTreeSet::from_iter(history.iter().filter(|(.., quantity)| *quantity < 10));
        assert!(low.len() >= items().len());
        let mut published = BTreeMap::new();
        until("an event for each low stock", TIMEOUT, || {
            published = self.published();
            low.iter().all(|change| published.contains_key(*change))
        })
        .await;
        assert_eq!(BTreeSet::from_iter(published.keys()), low, "an event has no write");
        assert!(published.values().all(|ids| ids.len() == 1), "an event has two IDs: {published:?}");
        assert_eq!(BTreeSet::from_iter(published.values()).len(), low.len(), "two events share an ID");

        let operator = Operator::new(store::inbox(self.database.pool.clone()).await.unwrap());
        let dead_letters = operator.dead_letters(&Filter::default(), 10).await.unwrap();
        dead_letters.into_iter().map(|dead_letter| dead_letter.error.unwrap_or(dead_letter.reason)).collect()
    }
}

fn items() -> Vec<String> {
    (0..short_or_long(6, 500)).map(|number| format!("item-{number}")).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn stale_and_duplicate_changes_write_nothing_and_log_no_warning() {
    let Some((rig, replicas)) = Rig::start().await else { return };
    rig.send_round(10);
    rig.until_round(10).await;
    assert_eq!(rig.verify().await, [""; 0]);
    for mut replica in replicas {
        replica.until("the start", |replica| replica.has_logged("the service has started"));
        assert_no_warnings(&replica);
    }
    rig.database.remove().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn newest_version_wins_despite_bad_rows_a_hang_a_kill_and_an_outage() {
    let Some((rig, replicas)) = Rig::start().await else { return };

    // Neither a violated `CHECK` nor an error that is retried delays the next version.
    rig.execute(BUG).await;
    rig.send(&[("bad", 1, -1), ("bad", 1, -1), ("bad", 2, 20), ("retried", 1, 13), ("retried", 2, 20)]);
    rig.until_version("bad", 2).await;
    rig.until_version("retried", 2).await;
    rig.execute("DROP TRIGGER bug ON stock").await;

    // A write hangs on a locked row, and the other items continue. Both replicas are killed during that write.
    let mut lock = rig.database.pool.begin().await.unwrap();
    lock.execute("SELECT FROM stock WHERE sku = 'bad' FOR UPDATE").await.unwrap();
    rig.send(&[("bad", 3, 2)]);
    let waiting = "SELECT count(*) FROM pg_stat_activity \
        WHERE datname = current_database() AND wait_event_type = 'Lock' AND query LIKE '%public.stock%'";
    rig.until_one(waiting).await;
    rig.send_round(10);
    rig.until_round(10).await;
    drop(replicas);
    lock.rollback().await.unwrap();
    let replicas = [rig.spawn(), rig.spawn()];
    rig.until_version("bad", 3).await;

    // The database is down while changes arrive. The replicas must have started, because a start needs it.
    for replica in &replicas {
        until("the replica to start", TIMEOUT, || replica.has_logged("the service has started")).await;
    }
    rig.database.proxy.down();
    rig.send_round(20);
    until("refused connections", TIMEOUT, || rig.database.proxy.refused() >= 10).await;
    rig.database.proxy.resume();
    rig.until_round(20).await;

    // The killed relays' events are published when their leases have expired, which takes most of this test's time.
    let dead_letters = rig.verify().await;
    assert!(dead_letters.len() == 1 && dead_letters[0].contains("23514"), "{dead_letters:#?}");
    drop(replicas);
    rig.database.remove().await;
}
