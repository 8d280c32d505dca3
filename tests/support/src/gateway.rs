//! A gateway that stores readings in an embedded store, for the tests of `max_bytes` and of small disks.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use einmal::claim::{Claim, ClaimAnswer, ClaimRequest, Rules, Token};
use einmal::store::embedded::{EmbeddedConfig, EmbeddedStore, Engine, check_capacity};
use einmal::store::queue::{Entry, EntryId, QueueName, QueueStore, Take, Verdict};
use einmal::{
    DedupKey, DedupStore, DedupStoreExt, Durability, MessageId, Scope, StoreError, StoreErrorKind,
    TransactionalStore,
};
use einmal_services::wait::until_async;
use einmal_testkit::ManualClock;
use futures_util::future::join_all;

pub const MIB: u64 = 1 << 20;
pub const LIMIT: u64 = 16 * MIB;
const HOUR: Duration = Duration::from_secs(3600);
pub const TIMEOUT: Duration = Duration::from_secs(30);
pub const READING: &[u8] = &[7; 2048];

/// Where a handler puts its reading.
#[derive(Clone, Copy)]
pub enum Target {
    Outbox,
    Tree,
    Result,
}

pub struct Gateway<E: Engine> {
    pub store: EmbeddedStore<E>,
    config: EmbeddedConfig<E>,
    clock: ManualClock,
}

pub fn new_key() -> DedupKey {
    DedupKey::new(
        Scope::new("readings").unwrap(),
        MessageId::new(rand::random::<u64>().to_string().as_str()).unwrap(),
    )
}

fn uplink() -> QueueName {
    QueueName::new("uplink").unwrap()
}

pub fn entry(body: Bytes) -> Entry {
    Entry {
        queue: uplink(),
        id: EntryId::from_bytes(rand::random()),
        order: rand::random(),
        delay: Duration::ZERO,
        body,
    }
}

impl<E: Engine> Gateway<E> {
    pub async fn open(path: &Path, max_bytes: Option<u64>) -> Self {
        let clock = ManualClock::default();
        let mut config = EmbeddedConfig::builder(path).clock(clock.shared()).durability(Durability::Flush);
        if let Some(max_bytes) = max_bytes {
            config = config.max_bytes(max_bytes);
        }
        let config = config.build().unwrap();
        Self { store: EmbeddedStore::open(config.clone()).await.unwrap(), config, clock }
    }

    pub async fn restart(&mut self, meanwhile: impl FnOnce()) {
        self.store.close().await.unwrap();
        meanwhile();
        self.store = EmbeddedStore::open(self.config.clone()).await.unwrap();
    }

    pub async fn claim(&self) -> Result<Claim, StoreError> {
        let rules = Rules {
            lease: HOUR,
            retention: HOUR,
            max_failures: 1,
            max_crashes: 1,
            max_delay: HOUR,
            max_result: usize::MAX,
        };
        let request = ClaimRequest {
            key: new_key(),
            token: Token::random(),
            fingerprint: None,
            rules,
            started: true,
            group: None,
        };
        let ClaimAnswer::Acquired(claim) = self.store.claim(request).await? else {
            panic!("the ID is not new")
        };
        Ok(claim)
    }

    pub async fn handle(&self, target: Target) -> Result<(), StoreError> {
        let claim = self.claim().await?;
        let (mut tx, mut result) = (self.store.begin(&claim).await.unwrap(), None);
        match target {
            Target::Outbox => self.store.attach(&mut tx, vec![entry(READING.into())].into()).await.unwrap(),
            Target::Tree => tx.append("ledger", READING).unwrap(),
            Target::Result => result = Some(READING.into()),
        }
        let _ = self.store.commit(tx, &claim, result).await.expect("accepted work must finish");
        Ok(())
    }

    /// Handles readings until one is refused for `cause`, and returns how many were accepted.
    pub async fn fill(&self, target: Target, cause: &str) -> usize {
        let mut accepted = 0;
        loop {
            let results = join_all((0..32).map(|_| self.handle(target))).await;
            accepted += results.iter().flatten().count();
            assert!(accepted < 40_000, "the store has no limit");
            if let Some(error) = results.into_iter().find_map(Result::err) {
                assert!(error.kind() == StoreErrorKind::Full && error.to_string().contains(cause), "{error}");
                if self.store.stats().await.unwrap().bytes_left == Some(0) {
                    return accepted;
                }
            }
        }
    }

    /// Fills the outbox with more than `min` readings. It retries like a worker, because space returns in steps.
    pub async fn refill(&self, min: usize, cause: &str) -> usize {
        let mut accepted = 0;
        until_async("enough accepted readings", TIMEOUT, async || {
            accepted += self.fill(Target::Outbox, cause).await;
            accepted > min
        })
        .await;
        accepted
    }

    /// Forwards the whole outbox, and returns its length.
    pub async fn drain(&self) -> usize {
        let (holder, mut forwarded) = (Token::random(), 0);
        let held = self.store.hold(holder, vec![(uplink(), HOUR)]).await.unwrap().remove(0);
        loop {
            let shards = held.leases.iter().map(|lease| lease.shard).collect();
            let take = Take { queue: uplink(), shards, skip: Vec::new(), limit: 100, bytes: usize::MAX };
            let taken = self.store.take(take).await.unwrap().entries;
            if taken.is_empty() {
                QueueStore::release(&self.store, holder, &uplink(), None).await.unwrap();
                return forwarded;
            }
            forwarded += taken.len();
            let verdicts = taken.iter().map(|taken| (taken.place, Verdict::Done)).collect();
            self.store.finish(&uplink(), verdicts).await.unwrap();
        }
    }

    pub async fn expire_all(&self) {
        self.expire_after(2 * HOUR).await;
    }

    pub async fn expire_after(&self, time: Duration) {
        self.clock.advance(time);
        while self.store.purge_expired(1000).await.unwrap().more {}
    }

    /// Makes the calls of an idle worker until the store is healthy and has space.
    pub async fn recover(&self) {
        until_async("free space", TIMEOUT, async || {
            self.store.purge_expired(1000).await.unwrap();
            let stats = self.store.stats().await.unwrap();
            stats.bytes_left > Some(MIB) && self.health().is_empty()
        })
        .await;
    }

    pub fn health(&self) -> String {
        self.store.local_state().unwrap().health().read().reasons.concat()
    }

    pub fn doctor(&self) -> String {
        check_capacity(self.config.path()).to_string()
    }

    pub async fn assert_within_limit(&self) {
        // fjall's temporary copies do not count.
        until_async("files within max_bytes", TIMEOUT, async || {
            self.store.stats().await.unwrap().bytes_on_disk <= Some(LIMIT)
        })
        .await;
    }
}

/// Runs each generic test on sled and on fjall.
#[macro_export]
macro_rules! on_both_engines {
    ($($test:ident,)*) => {$(
        mod $test {
            #[tokio::test]
            async fn sled() {
                super::$test::<einmal::store::sled::Sled>().await;
            }

            #[tokio::test]
            async fn fjall() {
                super::$test::<einmal::store::fjall::Fjall>().await;
            }
        }
    )*};
}
pub use on_both_engines;
