//! Cases for renewing a lease.

use einmal::claim::{Refusal, Standing, Transition};

use super::Harness;
use super::fixture::*;

/// A handler that runs for several lease periods keeps its key as long as it renews.
pub async fn renewed_claim_stays_live<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let claim = test.start("m").await;
    for _ in 0..6 {
        test.advance(test.rules.lease / 2).await;
        expect_in_progress(test.claim("m").await);
        assert_eq!(test.apply(&claim, Transition::Renew).await, Standing::Held);
    }
    assert_eq!(test.apply(&claim, completion("r")).await, Standing::Completed);
    assert_eq!(expect_completed(test.claim("m").await).attempt, 1);
}

/// Once renewals stop, the key is taken over, and only the new owner's completion is recorded.
pub async fn claim_is_taken_over_after_renewal_stops<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let slow = test.start("m").await;
    test.apply(&slow, Transition::Renew).await;
    test.expire_leases().await;
    let next = test.start("m").await;
    assert_eq!(test.expect_refusal(&slow, Transition::Renew).await, Refusal::TakenOver);
    assert_eq!(test.expect_refusal(&slow, completion("slow")).await, Refusal::TakenOver);
    test.apply(&next, completion("next")).await;
    assert_eq!(expect_completed(test.claim("m").await).result.bytes().unwrap(), "next");
}

/// A renewal does not clear the flag that says that the handler has started.
pub async fn renewal_preserves_the_started_flag<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let claim = test.start("m").await;
    test.apply(&claim, Transition::Renew).await;
    test.expire_leases().await;
    assert_eq!(test.acquire("m").await.counters.interruptions, 1);
}

/// A claim cannot be renewed after it was completed or released.
pub async fn ended_claim_is_not_renewed<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let done = test.run_to_completion("done", "r").await;
    assert_eq!(test.expect_refusal(&done, Transition::Renew).await, Refusal::AlreadyEnded);
    let free = test.start("free").await;
    test.apply(&free, immediate_release()).await;
    assert_eq!(test.expect_refusal(&free, Transition::Renew).await, Refusal::AlreadyEnded);
    test.acquire("free").await;
}
