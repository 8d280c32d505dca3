//! Cases for fencing tokens, which must increase whatever happens to a key.

use std::time::Duration;

use einmal::DedupStore;
use einmal::claim::{Claim, ForceAnswer, ForgetAnswer};

use super::Harness;
use super::fixture::*;
use crate::conformance::optional::not_applicable;

/// Each claim has a higher fencing token than all earlier claims, whether they expired, failed or were released.
pub async fn fence_grows<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let mut last = test.acquire("m").await;
    let mut assert_higher_fence = |claim: Claim| {
        assert!(claim.fence > last.fence, "{} then {}", last.fence, claim.fence);
        assert_eq!(claim.generation, last.generation);
        last = claim.clone();
        claim
    };
    test.expire_leases().await;
    let claim = assert_higher_fence(test.start("m").await);
    test.apply(&claim, immediate_release()).await;
    let claim = assert_higher_fence(test.start("m").await);
    test.apply(&claim, retryable_failure(Duration::ZERO)).await;
    let claim = assert_higher_fence(test.start("m").await);
    test.apply(&claim, rejection("no")).await;
    test.expire_leases().await;
    assert_higher_fence(test.start("m").await);
}

/// A forgotten key starts a new generation, with a higher fencing token than before.
pub async fn fence_grows_after_forget<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let mut last = test.acquire("m").await;
    for _ in 0..5 {
        test.apply(&last, completion("r")).await;
        assert_eq!(test.store.forget(&last.key).await.unwrap(), ForgetAnswer::Forgotten);
        let claim = test.acquire("m").await;
        assert!(claim.fence > last.fence, "{} then {}", last.fence, claim.fence);
        assert_eq!(claim.generation, claim.fence);
        last = claim;
    }
}

/// An expired key starts a new generation with a higher fencing token, whether or not it was purged.
pub async fn fence_grows_after_expiry<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let mut last = test.acquire("m").await;
    for purge in [false, true, true, false] {
        test.apply(&last, completion("r")).await;
        test.expire_records().await;
        if purge {
            test.store.purge_expired(100).await.unwrap();
        }
        let claim = test.acquire("m").await;
        assert!(claim.fence > last.fence, "{} then {}", last.fence, claim.fence);
        assert_eq!(claim.generation, claim.fence);
        last = claim;
    }
}

/// A forced key starts a new generation with a higher fencing token. The tokens of its claims are higher still.
pub async fn fence_grows_after_force<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let mut last = test.acquire("m").await;
    for _ in 0..5 {
        test.apply(&last, completion("r")).await;
        let forced = test.store.force(&last.key, test.rules.retention).await.unwrap();
        let ForceAnswer::Forced(generation) = forced else { panic!("{forced:?}") };
        assert!(generation > last.fence);
        let claim = test.acquire("m").await;
        assert_eq!(claim.generation, generation);
        assert!(claim.fence > generation);
        last = claim;
    }
}

/// Fencing tokens keep increasing after a crash or a graceful restart, even for a forgotten key.
pub async fn fence_grows_after_a_restart<H: Harness>(harness: &H) {
    let mut test = Fixture::open(harness).await;
    let mut last = test.acquire("m").await;
    for is_crash in [true, false, true] {
        test.apply(&last, completion("r")).await;
        test.store.forget(&last.key).await.unwrap();
        let again = if is_crash { test.crash().await } else { test.reopen().await };
        let Some(again) = again else { return not_applicable() };
        test = again;
        let claim = test.acquire("m").await;
        assert!(claim.fence > last.fence, "{} then {}", last.fence, claim.fence);
        last = claim;
    }
}
