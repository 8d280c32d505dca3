//! Cases for releasing a claim, which does not count as an attempt.

use einmal::claim::{Counters, Refusal, Stage, Transition};

use super::Harness;
use super::fixture::*;

/// A released key can be claimed immediately. No attempt is counted, even if the handler had started.
pub async fn release_does_not_count_as_an_attempt<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    for _ in 0..10 {
        let claim = test.start("m").await;
        assert_eq!((claim.stage.clone(), claim.counters), (Stage::Run, Counters::default()));
        assert!(expect_released(test.apply(&claim, immediate_release()).await).is_zero());
        assert!(is_released(&test.record("m").await.unwrap()));
    }
}

/// A release can delay the next claim.
pub async fn claim_after_delayed_release_returns_not_yet<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let claim = test.start("m").await;
    let delay = test.delay();
    assert!(expect_released(test.apply(&claim, Transition::Release { delay }).await) <= delay);
    assert!(expect_not_yet(test.claim("m").await) <= delay);
    test.advance(delay).await;
    test.acquire("m").await;
}

/// A release does not reset the counts of failures and interruptions.
pub async fn counters_survive_release<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    super::fail::fail_times(&test, "m", 1).await;
    test.expire_leases().await;
    let claim = test.start("m").await;
    let counters = Counters { failures: 1, interruptions: 1, crashes: 0 };
    assert_eq!(claim.counters, counters);
    test.apply(&claim, immediate_release()).await;
    let next = test.start("m").await;
    assert_eq!((next.counters, next.generation), (counters, claim.generation));
    assert!(next.interrupted);
}

/// A released claim can no longer write, whether or not the key has a new owner.
pub async fn released_claim_refuses_further_writes<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let claim = test.start("m").await;
    test.apply(&claim, immediate_release()).await;
    for transition in
        [completion("x"), retryable_failure(test.delay()), Transition::Started, Transition::Renew]
    {
        assert_eq!(
            test.expect_refusal(&claim, transition.clone()).await,
            Refusal::AlreadyEnded,
            "{transition:?}"
        );
    }
    let owner = test.start("m").await;
    for transition in
        [completion("x"), retryable_failure(test.delay()), Transition::Renew, immediate_release()]
    {
        assert_eq!(
            test.expect_refusal(&claim, transition.clone()).await,
            Refusal::TakenOver,
            "{transition:?}"
        );
    }
    test.apply(&owner, completion("r")).await;
}
