//! Shared test helpers: a dedicated Redis or Valkey server, optionally with a fake clock.

#![allow(dead_code, unreachable_pub, reason = "each test binary uses only some of the helpers")]

use std::path::Path;
use std::time::Duration;

use einmal::check::Severity;
use einmal::claim::{ClaimRequest, Token};
use einmal::{DedupKey, MessageId, Policy, Scope};
use einmal_redis::{RedisConfig, RedisConfigBuilder, RedisStore};
use einmal_services::redis::Server;
use redis::FromRedisValue;
use tempfile::TempDir;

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
