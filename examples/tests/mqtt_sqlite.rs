//! Kills the MQTT logger, before and after Einmal was added.

use std::ops::Range;
use std::process::Command;
use std::time::Duration;

use einmal_services::mosquitto::{Server, program_or_skip};
use einmal_services::proxy::{Direction, Flow, Proxy};
use einmal_services::short_or_long;
use einmal_services::wait::{until, until_async};
use einmal_test_support::example::{Worker, program};
use sqlx::SqlitePool;
use sqlx::sqlite::{SqliteConnectOptions, SqliteJournalMode};
use tempfile::TempDir;

const BEFORE: &str = env!("CARGO_BIN_EXE_mqtt_sqlite_before");
const AFTER: &str = env!("CARGO_BIN_EXE_mqtt_sqlite");
const TIMEOUT: Duration = Duration::from_secs(120);

struct Rig {
    logger: &'static str,
    broker: Server,
    proxy: Proxy,
    database: SqlitePool,
    directory: TempDir,
}

impl Rig {
    async fn new(logger: &'static str) -> Option<Self> {
        let broker = Server::start(&program_or_skip()?, "log_type all\nmax_queued_messages 0").unwrap();
        let proxy = Proxy::start(format!("127.0.0.1:{}", broker.port)).await.unwrap();
        let directory = tempfile::tempdir().unwrap();
        let options = SqliteConnectOptions::new().filename(directory.path().join("readings.db"));
        // In this mode, the test's reads and the logger's writes do not block each other.
        let options =
            options.create_if_missing(true).journal_mode(SqliteJournalMode::Wal).busy_timeout(TIMEOUT);
        Some(Self {
            logger,
            broker,
            proxy,
            database: SqlitePool::connect_with(options).await.unwrap(),
            directory,
        })
    }

    fn count(&self, packet: &str) -> usize {
        self.broker.log().matches(packet).count()
    }

    /// Starts the logger, and waits for its subscription. Dropping the result sends SIGKILL.
    async fn start(&self) -> Worker {
        // The proxy must not forward what the previous process has left in its socket.
        self.proxy.wait_for_open(0).await;
        self.proxy.resume();
        let (connections, mut command) = (self.count("CONNACK to logger"), program(self.logger));
        command.env("MQTT_HOST", "127.0.0.1").env("MQTT_PORT", self.proxy.address().port().to_string());
        let mut logger = Worker::spawn(command.current_dir(&self.directory));
        logger.until("the connection", |_| self.count("CONNACK to logger") > connections);
        logger.until("the session's subscription", |_| self.count("SUBACK to logger") > 0);
        logger
    }

    fn publish(&self, times: Range<i64>) {
        let readings = times.map(|time| format!(r#"{{"sensor":"boiler","time":{time},"value":61.5}}"#));
        self.broker.publish("sensors/boiler", readings, &[]).unwrap();
    }

    /// Waits for the reading of `time`, and returns the times of all rows. A topic's readings are logged in order.
    async fn until_logged(&self, time: i64) -> Vec<i64> {
        let mut rows = Vec::new();
        until_async("the reading", TIMEOUT, async || {
            let query = sqlx::query_scalar("SELECT time FROM readings ORDER BY rowid");
            rows = query.fetch_all(&self.database).await.unwrap();
            rows.contains(&time)
        })
        .await;
        rows
    }

    /// Restarts the logger, and lets it catch up to a new reading.
    async fn finish(&self, time: i64) -> Vec<i64> {
        let _logger = self.start().await;
        self.publish(time..time + 1);
        self.until_logged(time).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn kill_before_the_acknowledgement_doubles_a_row_only_without_einmal() {
    for (logger, expected) in [(BEFORE, &[0, 0, 1][..]), (AFTER, &[0, 1])] {
        let Some(rig) = Rig::new(logger).await else { return };
        let logger = rig.start().await;
        rig.proxy.set(Direction::ToBroker, Flow::Swallow);
        rig.publish(0..1);
        rig.until_logged(0).await;
        drop(logger);
        assert_eq!(rig.finish(1).await, expected);
        assert_eq!(rig.count("PUBLISH to logger (d1"), 1, "the broker must have redelivered the reading");
    }
}

/// A kill between the commit and the outcome leaves the store as it was before the commit, so the test restores that.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn kills_before_and_after_the_commit_neither_lose_nor_double_a_row() {
    let Some(rig) = Rig::new(AFTER).await else { return };
    let [store, copy] = ["logger-store", "copy"].map(|name| rig.directory.path().join(name));
    let logger = rig.start().await;
    let lock = rig.database.begin_with("BEGIN IMMEDIATE").await.unwrap();
    rig.publish(0..1);
    until("the acknowledgement", TIMEOUT, || rig.count("PUBACK from logger") == 1).await;
    drop(logger);
    lock.rollback().await.unwrap();
    assert!(Command::new("cp").arg("-a").args([&store, &copy]).status().unwrap().success());

    let logger = rig.start().await;
    rig.until_logged(0).await;
    drop(logger);
    std::fs::remove_dir_all(&store).unwrap();
    std::fs::rename(&copy, &store).unwrap();
    assert_eq!(rig.finish(1).await, [0, 1]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn kills_under_load_neither_lose_nor_double_a_row() {
    const PER_KILL: i64 = 20;
    let Some(rig) = Rig::new(AFTER).await else { return };
    let (kills, mut next) = (short_or_long(2, 40), 0);
    drop(rig.start().await);
    for kill in 1..=kills {
        rig.publish((kill - 1) * PER_KILL..kill * PER_KILL);
        let logger = rig.start().await;
        // Each run makes progress, because a message that is interrupted again and again is dead-lettered.
        next = (next + rand::random_range(1..PER_KILL / 2)).min(kill * PER_KILL - 1);
        rig.until_logged(next).await;
        drop(logger);
        next = *rig.until_logged(next).await.last().unwrap() + 1;
    }
    assert_eq!(rig.finish(kills * PER_KILL).await, Vec::from_iter(0..=kills * PER_KILL));
}
