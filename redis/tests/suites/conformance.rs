//! Runs the conformance suites on Redis and Valkey, using libfaketime to advance the server's clock.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use einmal::jobs::{Job, Jobs};
use einmal::{DedupKey, DedupStore};
use einmal_redis::RedisStore;
use einmal_services::redis::Flavour;
use einmal_testkit::conformance::{Bounds, Harness};

use crate::common::Node;

struct RedisHarness {
    node: Node,
    millis: AtomicU64,
}

impl RedisHarness {
    fn new(flavour: Flavour) -> Option<Self> {
        Some(Self {
            node: Node::with_fake_clock(&flavour.program_or_skip()?, "+0")?,
            millis: AtomicU64::new(0),
        })
    }
}

#[async_trait::async_trait]
impl Harness for RedisHarness {
    type Store = RedisStore;

    async fn open(&self, _: Bounds) -> RedisStore {
        self.node.query::<()>("FLUSHALL").await;
        self.node.store().await
    }

    async fn advance(&self, by: Duration) {
        let (before, by) = (self.node.now().await, u64::try_from(by.as_micros().div_ceil(1000)).unwrap());
        let millis = self.millis.fetch_add(by, Ordering::SeqCst) + by;
        self.node.set_clock(&format!("+{}.{:03}", millis / 1000, millis % 1000));
        // Valkey only reads the wall clock periodically.
        while self.node.now().await < before + by * 1000 {}
    }

    fn lists(&self) -> bool {
        true
    }

    async fn reopen(&self, _: RedisStore) -> Option<RedisStore> {
        Some(self.node.store().await)
    }

    async fn another(&self, _: &RedisStore) -> Option<RedisStore> {
        Some(self.node.store().await)
    }

    async fn damage(&self, _: &RedisStore, key: &DedupKey) -> bool {
        let name = format!(
            "{{einmal}}:{}:{}:{}",
            key.scope().as_str().len(),
            key.scope().as_str(),
            key.id().as_str()
        );
        self.node.run::<()>(redis::cmd("SETRANGE").arg(name).arg(0).arg("\x09")).await;
        true
    }
}

#[tokio::test]
async fn overdue_job_has_an_age() {
    let Some(harness) = RedisHarness::new(Flavour::Redis) else { return };
    let (store, minute) = (harness.node.store().await, Duration::from_secs(60));
    let (queue, jobs) = (store.queue().unwrap(), Jobs::builder(store.clone(), "old").build().unwrap());
    queue.push(vec![jobs.entry(Job::new("a", "").after(10 * minute)).unwrap()]).await.unwrap();
    assert_eq!(queue.look().await.unwrap()[0].oldest, None);
    harness.advance(11 * minute).await;
    assert!(queue.look().await.unwrap()[0].oldest >= Some(minute));
}

macro_rules! suites {
    ($name:ident, $flavour:expr) => {
        mod $name {
            use super::{Flavour, RedisHarness};

            einmal_testkit::conformance!(
                if let Some(harness) = RedisHarness::new($flavour) {
                    harness
                } else {
                    return;
                },
                without = [key_counts, step_wall, hold_sync]
            );
            einmal_testkit::queue_conformance!(
                if let Some(harness) = RedisHarness::new($flavour) {
                    harness
                } else {
                    return;
                },
                without = [key_counts]
            );
            einmal_testkit::steps_conformance!(
                if let Some(harness) = RedisHarness::new($flavour) {
                    harness
                } else {
                    return;
                },
                without = [key_counts]
            );
        }
    };
}

suites!(on_redis, Flavour::Redis);
suites!(on_valkey, Flavour::Valkey);
