//! The work that fills a store. It compiles against 0.1.2 and against the current code.

use std::path::Path;
use std::time::Duration;

use einmal::claim::{ClaimAnswer, ClaimRequest, Rules, Token};
use einmal::store::embedded::{Durability, EmbeddedConfig, EmbeddedStore, Engine};
use einmal::store::queue::{AcceptRequest, Entry, EntryId, QueueName, QueueStore};
use einmal::store::{DedupStoreExt, StoreErrorKind};
use einmal::{DedupKey, MessageId, Policy, Scope, StoreError};

const TEN_YEARS: Duration = Duration::from_secs(3650 * 86_400);

#[derive(Clone, Copy, Debug)]
pub(crate) enum Work {
    /// Completed IDs with results of this size.
    Ids(usize),
    /// Accepted jobs of this size.
    Jobs(usize),
    /// Messages of this size that have no ID in the store, like those of a `Producer`.
    Messages(usize),
}

/// The kinds of further work that are counted, each with the number that is offered.
pub(crate) const CASES: [(Work, usize); 5] = [
    (Work::Ids(0), 100),
    (Work::Ids(2048), 10_000),
    (Work::Jobs(2048), 10_000),
    (Work::Jobs(4 << 20), 1),
    (Work::Messages(256 << 10), 64),
];

pub(crate) async fn open<E: Engine>(path: &Path) -> EmbeddedStore<E> {
    let config = EmbeddedConfig::builder(path).max_bytes(16 << 20).durability(Durability::Flush);
    // With its default log, fjall needed a `max_bytes` of at least 128 MiB in 0.1.2.
    EmbeddedStore::open(config.log_bytes(1 << 20).socket(false).build().unwrap()).await.unwrap()
}

pub(crate) fn key(prefix: &str, number: usize) -> DedupKey {
    DedupKey::new(Scope::new("readings").unwrap(), MessageId::new(format!("{prefix}-{number}")).unwrap())
}

/// Returns how many of `count` items the store takes before it is full.
pub(crate) async fn offer<E: Engine>(
    store: &EmbeddedStore<E>,
    prefix: &str,
    work: Work,
    count: usize,
) -> usize {
    for number in 0..count {
        if let Err(error) = add(store, key(prefix, number), work).await {
            assert_eq!(error.kind(), StoreErrorKind::Full, "{error}");
            return number;
        }
    }
    count
}

async fn add<E: Engine>(store: &EmbeddedStore<E>, key: DedupKey, work: Work) -> Result<(), StoreError> {
    let entry = |bytes| Entry {
        queue: QueueName::new("uplink").unwrap(),
        id: EntryId::from_bytes(rand::random()),
        order: 0,
        delay: Duration::ZERO,
        body: vec![7; bytes].into(),
    };
    match work {
        Work::Ids(bytes) => {
            let rules = Rules { retention: TEN_YEARS, ..Policy::default().rules() };
            // A constant token keeps the archives small.
            let token = Token::from_bytes([7; 16]);
            let request = ClaimRequest { key, token, fingerprint: None, rules, started: true, group: None };
            let ClaimAnswer::Acquired(claim) = store.claim(request).await? else {
                panic!("the ID is not new")
            };
            store.complete(&claim, Some(vec![7; bytes].into())).await.map(drop)
        }
        Work::Jobs(bytes) => {
            let request = AcceptRequest { key, fingerprint: None, failed_in: None, entry: entry(bytes) };
            store.accept(vec![request]).await.map(drop)
        }
        Work::Messages(bytes) => store.push(vec![entry(bytes)]).await,
    }
}
