//! Cases for pending and published dead letters. A dead letter must never be lost.

use einmal::FailReason;
use einmal::claim::{Counters, Refusal, Stage, Standing, Transition};

use super::Harness;
use super::fixture::*;

/// A permanently failed operation returns `Failed` only after its dead letter is published. Until then, a duplicate
/// either gets `InProgress` or acquires the key in order to publish the dead letter.
pub async fn key_is_not_failed_until_dead_letter_is_published<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let claim = test.run_to_pending_dead_letter("m").await;
    expect_in_progress(test.claim("m").await);
    test.apply(&claim, immediate_release()).await;
    assert_eq!(test.phase("m").await, "owed");
    let next = test.start("m").await;
    assert_eq!(next.stage, Stage::DeadLetter(FailReason::Rejected("no".into())));
    expect_in_progress(test.claim("m").await);
    assert_eq!(test.apply(&next, Transition::DeadLettered).await, Standing::DeadLettered);
    expect_failed(test.claim("m").await);
}

/// Every duplicate of a dead-lettered operation gets the reason and the number of attempts.
pub async fn dead_lettered_key_returns_failed<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    test.run_to_dead_letter("rejected").await;
    let outcome = expect_failed(test.claim("rejected").await);
    assert_eq!((outcome.reason, outcome.attempts), (FailReason::Rejected("no".into()), 1));

    let last = super::fail::fail_times(&test, "attempts", test.rules.max_failures - 1).await;
    test.apply(&last, retryable_failure(test.delay())).await;
    test.apply(&last, Transition::DeadLettered).await;
    for _ in 0..3 {
        let outcome = expect_failed(test.claim("attempts").await);
        assert_eq!((outcome.reason, outcome.attempts), (FailReason::Attempts, test.rules.max_failures));
    }
}

/// If the publisher's lease expires, the next claim takes over the pending dead letter with the same generation. No
/// attempt is counted, and the handler does not run again.
pub async fn pending_dead_letter_passes_to_the_next_claim<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let first = test.run_to_pending_dead_letter("m").await;
    for _ in 0..4 {
        test.expire_leases().await;
        let next = test.start("m").await;
        assert_eq!(next.stage, Stage::DeadLetter(FailReason::Rejected("no".into())));
        assert_eq!((next.generation, next.counters), (first.generation, Counters::default()));
        assert!(next.fence > first.fence);
    }
}

/// If a publisher releases its claim, the dead letter remains pending and can be claimed immediately.
pub async fn released_dead_letter_stays_pending<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let claim = test.run_to_pending_dead_letter("m").await;
    let standing = test.apply(&claim, immediate_release()).await;
    assert_eq!(standing, Standing::OwedUnclaimed(FailReason::Rejected("no".into())));
    assert_eq!(test.acquire("m").await.stage, Stage::DeadLetter(FailReason::Rejected("no".into())));
}

/// A claim that publishes a dead letter can be renewed like a claim that runs a handler.
pub async fn dead_letter_claim_is_renewed<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let claim = test.run_to_pending_dead_letter("m").await;
    for _ in 0..4 {
        test.advance(test.rules.lease / 2).await;
        assert_eq!(test.apply(&claim, Transition::Renew).await, Standing::Held);
        expect_in_progress(test.claim("m").await);
    }
    assert_eq!(test.apply(&claim, Transition::DeadLettered).await, Standing::DeadLettered);
}

/// A claim that publishes a dead letter cannot start, complete or fail. A claim that runs a handler cannot confirm a
/// dead letter.
pub async fn transition_of_the_wrong_stage_is_refused<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let claim = test.run_to_pending_dead_letter("m").await;
    test.apply(&claim, immediate_release()).await;
    let publisher = test.acquire("m").await;
    for transition in [Transition::Started, completion("x"), retryable_failure(test.delay()), rejection("x")]
    {
        assert_eq!(
            test.expect_refusal(&publisher, transition.clone()).await,
            Refusal::AlreadyEnded,
            "{transition:?}"
        );
    }
    assert_eq!(test.record("m").await.unwrap().counters, Counters::default());
    let runner = test.start("other").await;
    assert_eq!(test.expect_refusal(&runner, Transition::DeadLettered).await, Refusal::AlreadyEnded);
    assert_eq!(test.apply(&runner, completion("r")).await, Standing::Completed);
}

/// After a pending dead letter is taken over, all writes of the previous owner are refused, including a retry of its
/// failure.
pub async fn stale_publisher_changes_nothing<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let stale = test.run_to_pending_dead_letter("m").await;
    test.expire_leases().await;
    let publisher = test.acquire("m").await;
    let before = test.record("m").await;
    for transition in [rejection("no"), Transition::Renew, immediate_release(), Transition::DeadLettered] {
        assert_eq!(
            test.expect_refusal(&stale, transition.clone()).await,
            Refusal::TakenOver,
            "{transition:?}"
        );
    }
    assert_eq!(test.record("m").await, before);
    assert_eq!(test.apply(&publisher, Transition::DeadLettered).await, Standing::DeadLettered);
    assert_eq!(test.expect_refusal(&stale, Transition::DeadLettered).await, Refusal::TakenOver);
}
