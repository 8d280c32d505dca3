//! Cases for a store's key limits. A full store refuses new keys, and otherwise works normally.

use einmal::claim::{Stage, Transition};
use einmal::{DedupStore, DedupStoreExt, StoreErrorKind};

use super::fixture::*;
use super::{Bounds, Harness};
use crate::conformance::optional::not_applicable;

async fn assert_full<H: Harness>(test: &Fixture<'_, H>, scope: &str, id: &str, limit: usize) {
    let error = test.store.claim(test.request_in(scope, id)).await.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Full, "{error}");
    assert!(error.to_string().contains(&limit.to_string()), "the error does not name the limit: {error}");
    assert_eq!(test.store.get(&key(scope, id)).await.unwrap(), None);
}

/// A full store refuses new keys, keeps serving its existing keys, and evicts none of them.
pub async fn full_store_refuses_only_new_keys<H: Harness>(harness: &H) {
    let bounds = Bounds { max_keys: 4, ..Bounds::default() };
    let Some(test) = Fixture::open_if_bounded(harness, bounds).await else { return not_applicable() };
    test.run_to_completion("completed", "r").await;
    let pending = test.run_to_pending_dead_letter("pending").await;
    let live = test.start("live").await;
    let free = test.start("released").await;
    test.apply(&free, immediate_release()).await;
    for n in 0..3 {
        assert_full(&test, "scope", &format!("new {n}"), 4).await;
        assert_full(&test, "other scope", "new", 4).await;
    }
    expect_completed(test.claim("completed").await);
    expect_in_progress(test.claim("live").await);
    expect_in_progress(test.claim("pending").await);
    test.apply(&live, Transition::Renew).await;
    test.apply(&live, retryable_failure(std::time::Duration::ZERO)).await;
    let live = test.start("live").await;
    test.apply(&live, completion("r")).await;
    test.apply(&pending, Transition::DeadLettered).await;
    assert_eq!(test.start("released").await.stage, Stage::Run);
    test.expire_leases().await;
    test.start("released").await;
    assert_eq!(test.stats().await.keys, 4);
}

/// In a batch, a full store refuses only the new keys.
pub async fn full_store_serves_existing_keys_in_a_batch<H: Harness>(harness: &H) {
    let bounds = Bounds { max_keys: 2, ..Bounds::default() };
    let Some(test) = Fixture::open_if_bounded(harness, bounds).await else { return not_applicable() };
    test.run_to_completion("done", "r").await;
    let batch = ["new", "one too many", "done", "new"].map(|id| test.request(id)).to_vec();
    let [new, refused, done, again] = test.store.claim_many(batch).await.try_into().unwrap();
    expect_acquired(new.unwrap());
    assert_eq!(refused.unwrap_err().kind(), StoreErrorKind::Full);
    expect_completed(done.unwrap());
    expect_in_progress(again.unwrap());
}

/// A full scope refuses only its own new keys, so it cannot block other scopes.
pub async fn full_scope_does_not_affect_other_scopes<H: Harness>(harness: &H) {
    let bounds = Bounds { max_keys_per_scope: 2, ..Bounds::default() };
    let Some(test) = Fixture::open_if_bounded(harness, bounds).await else { return not_applicable() };
    let claim = expect_acquired(test.send_claim(test.request_in("full", "1")).await);
    expect_acquired(test.send_claim(test.request_in("full", "2")).await);
    assert_full(&test, "full", "3", 2).await;
    for n in ["1", "2"] {
        expect_acquired(test.send_claim(test.request_in("other", n)).await);
        expect_in_progress(test.send_claim(test.request_in("full", n)).await);
    }
    test.apply(&claim, completion("r")).await;
    expect_completed(test.send_claim(test.request_in("full", "1")).await);
    assert_full(&test, "full", "3", 2).await;
    test.store.forget(&claim.key).await.unwrap();
    expect_acquired(test.send_claim(test.request_in("full", "3")).await);
}

/// A full scope frees capacity by deleting its own expired records. This works without a purge, even if other scopes
/// have many records that expired earlier.
pub async fn full_scope_purges_its_expired_records<H: Harness>(harness: &H) {
    let bounds = Bounds { max_keys_per_scope: 2, ..Bounds::default() };
    let Some(test) = Fixture::open_if_bounded(harness, bounds).await else { return not_applicable() };
    let older: Vec<String> = (0..200).map(|n| format!("older {n}")).collect();
    let older = older.iter().map(|scope| test.request_in(scope, "1")).collect();
    let claims =
        test.store.claim_many(older).await.into_iter().map(|response| expect_acquired(response.unwrap()));
    let done = claims.map(|claim| settle_request(&claim, completion("r"), None)).collect();
    for response in test.store.settle_many(done).await {
        expect_applied(response.unwrap());
    }
    for id in ["1", "2"] {
        let claim = expect_acquired(test.send_claim(test.request_in("full", id)).await);
        test.apply(&claim, completion("r")).await;
    }
    assert_full(&test, "full", "3", 2).await;
    test.expire_records().await;
    for id in ["3", "4"] {
        expect_acquired(test.send_claim(test.request_in("full", id)).await);
    }
    assert_full(&test, "full", "5", 2).await;
}

/// Forgotten and expired records free capacity, and a refused request uses none.
pub async fn forget_and_expiry_free_capacity<H: Harness>(harness: &H) {
    let Some(test) = Fixture::open_if_bounded(harness, Bounds { max_keys: 2, max_keys_per_scope: 2 }).await
    else {
        return not_applicable();
    };
    let one = test.run_to_completion("1", "r").await;
    test.run_to_completion("2", "r").await;
    assert_full(&test, "scope", "3", 2).await;
    test.store.forget(&one.key).await.unwrap();
    test.run_to_completion("3", "r").await;
    assert_full(&test, "scope", "4", 2).await;
    test.expire_records().await;
    test.store.purge_expired(100).await.unwrap();
    test.run_to_completion("4", "r").await;
    test.run_to_completion("5", "r").await;
    assert_full(&test, "scope", "6", 2).await;
    expect_completed(test.claim("4").await);
}

/// Keys that were stored before a restart still count towards the limits.
pub async fn limits_apply_after_a_restart<H: Harness>(harness: &H) {
    let Some(test) = Fixture::open_if_bounded(harness, Bounds { max_keys: 2, max_keys_per_scope: 2 }).await
    else {
        return not_applicable();
    };
    test.run_to_completion("1", "r").await;
    test.run_to_completion("2", "r").await;
    let Some(test) = test.reopen().await else { return not_applicable() };
    assert_full(&test, "scope", "3", 2).await;
    expect_completed(test.claim("1").await);
    assert_eq!(test.stats().await.keys, 2);
}
