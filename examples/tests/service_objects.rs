//! The example with two service objects, under kills, lost replies to `COMMIT` and concurrent duplicates.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use einmal_services::proxy::{Action, Direction, Hook, Proxy};
use einmal_services::wait::until_async;
use einmal_services::{Service, Url, address_or_skip};
use einmal_test_support::example::{Worker, program};
use einmal_test_support::service::TIMEOUT;
use lapin::options::{BasicGetOptions, QueueDeclareOptions};
use lapin::{Channel, Connection};
use serde_json::json;
use sqlx::{AssertSqlSafe, Executor, PgPool};
use tempfile::{TempDir, tempdir};

/// Each advisory lock stops one object at one point. PostgreSQL finishes the statement after a kill, so the locks 1 and 3
/// lead to a rollback, and 2 and 4 to a commit.
const HOLDS: &str = "
    CREATE FUNCTION public.hold() RETURNS trigger LANGUAGE plpgsql AS
        'BEGIN PERFORM pg_advisory_xact_lock(TG_ARGV[0]::bigint); RETURN NULL; END';
    CREATE TRIGGER in_insert AFTER INSERT ON entries FOR EACH ROW EXECUTE FUNCTION hold(1);
    CREATE CONSTRAINT TRIGGER in_commit AFTER INSERT ON entries INITIALLY DEFERRED
        FOR EACH ROW EXECUTE FUNCTION hold(2);
    CREATE TRIGGER in_insert AFTER INSERT OR UPDATE ON points FOR EACH ROW EXECUTE FUNCTION hold(3);
    CREATE CONSTRAINT TRIGGER in_commit AFTER INSERT OR UPDATE ON points INITIALLY DEFERRED
        FOR EACH ROW EXECUTE FUNCTION hold(4)";
const BLOCKED: &str =
    "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'";

/// Closes the connection instead of forwarding the reply to a `COMMIT`, as often as its counter says.
struct LosesReplies(Arc<AtomicUsize>);

impl Hook for LosesReplies {
    async fn on_frame(&self, direction: Direction, frame: &mut Vec<u8>) -> Action {
        let is_lost = direction == Direction::ToClient
            && String::from_utf8_lossy(frame).contains("COMMIT\0")
            && self.0.try_update(SeqCst, SeqCst, |remaining| remaining.checked_sub(1)).is_ok();
        if is_lost { Action::Close } else { Action::Forward }
    }
}

/// A database and a queue, which have the same name.
struct Shop {
    name: String,
    broker: String,
    channel: Channel,
    server: PgPool,
    database: PgPool,
    /// The address of the database, through the proxy.
    url: String,
    replies_to_lose: Arc<AtomicUsize>,
    connection: Connection,
    _proxy: Proxy,
}

impl Shop {
    /// Also starts the example, with its store in `folder`.
    async fn open(folder: &TempDir) -> Option<(Self, Worker)> {
        let postgres = address_or_skip(Service::Postgres, "service_objects")?;
        let broker = address_or_skip(Service::RabbitMq, "service_objects")?;
        let name = format!("objects_{:016x}", rand::random::<u64>());
        let server = PgPool::connect(&postgres).await.unwrap();
        server.execute(AssertSqlSafe(format!("CREATE DATABASE {name}"))).await.unwrap();
        let direct = format!("{}/{name}", postgres.rsplit_once('/').unwrap().0);
        let database = PgPool::connect(&direct).await.unwrap();

        let Url { host, port, .. } = Url::parse(&direct).unwrap();
        let (upstream, replies_to_lose) = (format!("{host}:{}", port.unwrap()), Arc::default());
        let remaining = Arc::clone(&replies_to_lose);
        let proxy =
            Proxy::start_with_hook(&upstream, move |_| LosesReplies(Arc::clone(&remaining))).await.unwrap();
        let url = format!("{}?sslmode=disable", direct.replace(&upstream, &proxy.address().to_string()));
        let connection = Connection::connect(&broker, Default::default()).await.unwrap();
        let channel = connection.create_channel().await.unwrap();
        let shop =
            Self { name, broker, channel, server, database, url, replies_to_lose, connection, _proxy: proxy };

        let worker = shop.start(folder);
        shop.until_consumers(1).await;
        shop.database.execute(HOLDS).await.unwrap();
        Some((shop, worker))
    }

    fn start(&self, folder: &TempDir) -> Worker {
        let variables = [("AMQP_URL", &self.broker), ("QUEUE", &self.name), ("DATABASE_URL", &self.url)];
        Worker::spawn(program(env!("CARGO_BIN_EXE_service_objects")).current_dir(folder).envs(variables))
    }

    async fn until_consumers(&self, count: u32) {
        until_async("the consumers", TIMEOUT, async || {
            // The broker closes the channel if the queue does not exist yet.
            let channel = self.connection.create_channel().await.unwrap();
            let passive = QueueDeclareOptions { passive: true, ..Default::default() };
            let queue = channel.queue_declare(self.name.as_str().into(), passive, Default::default()).await;
            queue.is_ok_and(|queue| queue.consumer_count() == count)
        })
        .await;
    }

    async fn pay(&self, id: i64) {
        let body = json!({"id": format!("p{id}"), "account": "ada", "cents": 100}).to_string();
        let (queue, (options, properties)) = (self.name.as_str().into(), Default::default());
        self.channel.basic_publish("".into(), queue, options, body.as_bytes(), properties).await.unwrap();
    }

    async fn hold(&self, lock: i64) -> sqlx::PgTransaction<'static> {
        let mut tx = self.database.begin().await.unwrap();
        tx.execute(AssertSqlSafe(format!("SELECT pg_advisory_xact_lock({lock})"))).await.unwrap();
        tx
    }

    async fn number(&self, sql: &str) -> i64 {
        sqlx::query_scalar(AssertSqlSafe(sql)).fetch_one(&self.database).await.unwrap()
    }

    async fn until_blocked(&self, calls: i64) {
        until_async("the calls to block", TIMEOUT, async || self.number(BLOCKED).await == calls).await;
    }

    /// Reads receipts until `receipts` has `count` of them. The relay can repeat a receipt under the same ID.
    async fn receive(&self, receipts: &mut BTreeMap<String, (i64, i64)>, count: usize) {
        until_async("the receipts", TIMEOUT, async || {
            let queue = format!("{}.receipts", self.name).into();
            if let Some(message) =
                self.channel.basic_get(queue, BasicGetOptions { no_ack: true }).await.unwrap()
            {
                let id = message.properties.message_id().as_ref().unwrap().to_string();
                receipts.insert(id, serde_json::from_slice(&message.data).unwrap());
            }
            receipts.len() == count
        })
        .await;
    }

    /// Asserts that each payment has one entry, one award and one receipt with the results of both.
    async fn finish(self, receipts: BTreeMap<String, (i64, i64)>, payments: usize) {
        let entries = sqlx::query_scalar("SELECT id FROM entries ORDER BY id").fetch_all(&self.database);
        let entries: Vec<i64> = entries.await.unwrap();
        assert_eq!(entries.len(), payments);
        assert_eq!(self.number("SELECT total FROM points").await, 100 * i64::try_from(payments).unwrap());
        let mut receipts = Vec::from_iter(receipts.into_values());
        receipts.sort_unstable();
        assert_eq!(receipts, Vec::from_iter(entries.into_iter().zip((100..).step_by(100))));

        for suffix in ["", ".receipts", ".dead-letter", ".delay-5000", ".delay-60000"] {
            self.channel
                .queue_delete(format!("{}{suffix}", self.name).into(), Default::default())
                .await
                .unwrap();
        }
        self.server
            .execute(AssertSqlSafe(format!("DROP DATABASE {} WITH (FORCE)", self.name)))
            .await
            .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn kills_before_and_during_each_commit_lose_and_double_nothing() {
    let (folder, mut receipts) = (tempdir().unwrap(), BTreeMap::new());
    let Some((shop, mut worker)) = Shop::open(&folder).await else { return };
    for (lock, count) in (1..=4).zip(1..) {
        let held = shop.hold(lock).await;
        shop.pay(lock).await;
        shop.until_blocked(1).await;
        drop(worker);
        // The example's `CREATE TABLE IF NOT EXISTS` takes no lock, so its retry meets the killed transaction.
        worker = shop.start(&folder);
        shop.until_blocked(2).await;
        held.commit().await.unwrap();
        shop.receive(&mut receipts, count).await;
    }
    shop.finish(receipts, 4).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_reply_to_each_commit_doubles_nothing() {
    let folder = tempdir().unwrap();
    let Some((shop, _worker)) = Shop::open(&folder).await else { return };
    shop.replies_to_lose.store(2, SeqCst);
    shop.pay(1).await;
    let mut receipts = BTreeMap::new();
    shop.receive(&mut receipts, 1).await;
    assert_eq!(shop.replies_to_lose.load(SeqCst), 0);
    shop.finish(receipts, 1).await;
}

/// With separate stores no claim keeps the duplicates apart, so only the objects' keys do. Each store sends a receipt.
#[tokio::test(flavor = "multi_thread")]
async fn concurrent_duplicates_write_once_and_get_the_same_results() {
    let folders = [tempdir().unwrap(), tempdir().unwrap()];
    let Some((shop, _first)) = Shop::open(&folders[0]).await else { return };
    let _second = shop.start(&folders[1]);
    shop.until_consumers(2).await;
    let held = shop.hold(1).await;
    // The broker alternates between the consumers.
    shop.pay(1).await;
    shop.pay(1).await;
    shop.until_blocked(2).await;
    held.commit().await.unwrap();
    // The two receipts may or may not have the same ID.
    let (mut first, mut second) = (BTreeMap::new(), BTreeMap::new());
    shop.receive(&mut first, 1).await;
    shop.receive(&mut second, 1).await;
    assert!(first.values().eq(second.values()), "{first:?}, {second:?}");
    shop.finish(first, 1).await;
}
