//! Tests of the in-memory store's internals. The conformance suite covers its behaviour.

use super::*;
use crate::claim::{Claim, Token, Transition};
use crate::message::id::{MessageId, Scope};
use crate::policy::Policy;
use crate::store::DedupStoreExt;

async fn claim(store: &MemoryStore, id: usize) -> Claim {
    let key = DedupKey::new(Scope::new("s").unwrap(), MessageId::new(id.to_string()).unwrap());
    let token = Token::random();
    let rules = Policy::default().rules();
    let request = ClaimRequest { key, token, fingerprint: None, rules, started: true, group: None };
    match store.claim(request).await.unwrap() {
        ClaimAnswer::Acquired(claim) => claim,
        other => panic!("{other:?}"),
    }
}

/// The heap holds about one entry per key, no matter how often keys are updated or removed.
#[tokio::test]
async fn expiry_heap_stays_proportional_to_the_number_of_records() {
    let store = MemoryStore::default();
    for _ in 0..1_000 {
        let held = claim(&store, 0).await;
        store.renew(&held).await.unwrap();
        store.settle(&held, Transition::Complete { result: None }).await.unwrap();
        assert_eq!(store.forget(&held.key).await.unwrap(), ForgetAnswer::Forgotten);
    }
    for id in 0..100 {
        claim(&store, id).await;
    }
    let heap_len: usize = store.keys.shards.iter().map(|shard| lock(shard).expiry_checks.len()).sum();
    assert_eq!(store.stats().await.unwrap().keys, 100);
    assert!(heap_len <= 2 * 100 + SHARDS * MIN_STALE_CHECKS, "{heap_len}");
}
