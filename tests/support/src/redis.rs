//! Shared test helpers: a dedicated Redis or Valkey server, optionally with a fake clock.

use std::path::Path;
use std::time::Duration;

use einmal::check::Severity;
use einmal::claim::{ClaimRequest, Token};
use einmal::{DedupKey, MessageId, Policy, Scope};
use einmal_redis::{RedisConfig, RedisConfigBuilder, RedisStore};
use einmal_services::redis::Server;
use einmal_services::wait::until_async;
use redis::FromRedisValue;
use tempfile::TempDir;
use tokio::task::JoinHandle;

/// The deadline for a test, and for any condition that it waits for.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(50);

/// A server with its own data folder.
pub struct Node {
    pub server: Server,
    pub folder: TempDir,
}

impl Node {
    pub fn start(program: &Path, settings: &[&str]) -> Self {
        let mut node = Self::new(program, settings);
        node.server.start().unwrap();
        node
    }

    fn new(program: &Path, settings: &[&str]) -> Self {
        let folder = einmal_services::server_folder().unwrap();
        Self { server: Server::new(program, folder.path(), settings).unwrap(), folder }
    }

    /// Starts a server whose wall clock is set to `time`, in libfaketime's format. Returns `None` after the test was
    /// recorded as skipped.
    pub fn with_fake_clock(program: &Path, time: &str) -> Option<Self> {
        let Some(library) = einmal_services::faketime::library() else {
            einmal_services::skip(std::thread::current().name().unwrap(), "faketime", ": install it");
            return None;
        };
        let mut node = Self::new(program, &[]);
        node.set_clock(time);
        let command = node
            .server
            .command()
            .env("LD_PRELOAD", library)
            .env("FAKETIME_TIMESTAMP_FILE", node.folder.path().join("time"));
        command.env("FAKETIME_NO_CACHE", "1").env("DONT_FAKE_MONOTONIC", "1").env("TZ", "UTC");
        node.server.start().unwrap();
        Some(node)
    }

    pub fn set_clock(&self, time: &str) {
        let next = self.folder.path().join("next");
        std::fs::write(&next, time).unwrap();
        std::fs::rename(next, self.folder.path().join("time")).unwrap();
    }

    /// Returns a configuration with a long timeout, so that tests do not time out on a busy machine.
    pub fn config(&self) -> RedisConfigBuilder {
        RedisConfig::builder(self.server.address()).timeout(Duration::from_secs(60))
    }

    pub async fn store(&self) -> RedisStore {
        RedisStore::connect(self.config().build().unwrap()).await.unwrap()
    }

    pub async fn run<T: FromRedisValue>(&self, command: &redis::Cmd) -> T {
        let settings =
            redis::AsyncConnectionConfig::new().set_response_timeout(None).set_connection_timeout(None);
        let client = redis::Client::open(self.server.address()).unwrap();
        command
            .query_async(&mut client.get_multiplexed_async_connection_with_config(&settings).await.unwrap())
            .await
            .unwrap()
    }

    /// Runs a command whose arguments are separated by spaces.
    pub async fn query<T: FromRedisValue>(&self, line: &str) -> T {
        self.run(redis::Cmd::new().arg(line.split(' ').collect::<Vec<_>>())).await
    }

    /// Returns the server's time in microseconds.
    pub async fn now(&self) -> u64 {
        let (seconds, micros): (u64, u64) = self.query("TIME").await;
        seconds * 1_000_000 + micros
    }

    /// Returns one field of `INFO`.
    pub async fn info(&self, field: &str) -> String {
        let info: String = self.query("INFO").await;
        let value = info.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
        value.unwrap_or_default().to_owned()
    }

    /// Stops the server from syncing. The server must have been started with `CONFIG` renamed to `hidden`.
    pub async fn stop_syncs(&self) {
        self.query::<()>("hidden SET appendfsync no").await;
    }

    pub async fn resume_syncs(&self) {
        self.query::<()>("hidden SET appendfsync always").await;
    }

    /// Returns `true` once the server has `waiting` blocked clients, or `false` if `call` finishes first.
    pub async fn blocks<T>(&self, call: &JoinHandle<T>, waiting: u32) -> bool {
        until_async("the call to block or finish", WAIT_TIMEOUT, async || {
            call.is_finished() || self.info("blocked_clients").await == waiting.to_string()
        })
        .await;
        !call.is_finished()
    }

    /// Returns whether the server has an outcome for `id`, synced or not.
    pub async fn has_outcome(&self, id: &str) -> bool {
        // Byte 1 of a record is its phase, and 4 means completed.
        self.query::<Vec<u8>>(&format!("GETRANGE {} 1 1", record_name(id))).await == [4]
    }

    /// Moves the clock by more than 5 s and waits for the change, because Valkey only reads the wall clock
    /// periodically.
    pub async fn move_clock(&self, time: &str) {
        let before = self.now().await;
        self.set_clock(time);
        until_async("the clock to move", WAIT_TIMEOUT, async || {
            self.now().await.abs_diff(before) > 5_000_000
        })
        .await;
    }

    pub async fn follow(&self, primary: &Self) {
        self.query::<()>(&format!("REPLICAOF 127.0.0.1 {}", primary.server.port)).await;
        until_async("the replication link", WAIT_TIMEOUT, async || {
            self.info("master_link_status").await == "up"
        })
        .await;
    }
}

/// Returns the Redis key of a record.
pub fn record_name(id: &str) -> String {
    format!("{{einmal}}:1:s:{id}")
}

pub fn key(id: &str) -> DedupKey {
    DedupKey::new(Scope::new("s").unwrap(), MessageId::new(id).unwrap())
}

pub fn request(id: &str) -> ClaimRequest {
    ClaimRequest {
        key: key(id),
        token: Token::random(),
        fingerprint: None,
        rules: Policy::default().rules(),
        started: true,
        group: None,
    }
}

/// Returns the name and severity of each check that does not pass.
pub async fn problems(config: RedisConfigBuilder) -> Vec<(&'static str, Severity)> {
    let config = config.build().unwrap();
    let findings = tokio::spawn(async move { einmal_redis::check(&config).await }).await.unwrap();
    assert_eq!(findings[0].check, "connection");
    let problems = findings.into_iter().filter(|finding| finding.severity != Severity::Passed);
    // `storage` is always unchecked.
    let problems =
        problems.filter(|finding| finding.check != "storage" && !finding.found.starts_with("skipped"));
    problems.map(|finding| (finding.check, finding.severity)).collect()
}
