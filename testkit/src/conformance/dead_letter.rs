//! Rule 7: dead letters are not lost.

use einmal::FailReason;
use einmal::claim::{Counters, Refusal, Stage, Standing, Verb};

use super::Harness;
use super::fixture::*;

/// A given-up operation answers `Failed` only once its dead letter is published; until then a copy is told
/// to come again, or gets the dead letter to publish. It is never told that all is done.
pub async fn key_is_not_failed_until_dead_letter_is_published<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let claim = test.pending_dead_letter("m").await;
    in_progress(test.claim("m").await);
    test.apply(&claim, release()).await;
    assert_eq!(test.phase("m").await, "owed");
    let next = test.start("m").await;
    assert_eq!(next.stage, Stage::DeadLetter(FailReason::Rejected("no".into())));
    in_progress(test.claim("m").await);
    assert_eq!(test.apply(&next, Verb::DeadLettered).await, Standing::DeadLettered);
    failed(test.claim("m").await);
}

/// Every repeat of a dead-lettered operation is told why and after how many attempts.
pub async fn dead_lettered_key_returns_failed<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    test.dead_lettered("rejected").await;
    let outcome = failed(test.claim("rejected").await);
    assert_eq!((outcome.reason, outcome.attempts), (FailReason::Rejected("no".into()), 1));

    let last = super::fail::fail_times(&test, "attempts", test.rules.max_failures - 1).await;
    test.apply(&last, retry(test.delay())).await;
    test.apply(&last, Verb::DeadLettered).await;
    for _ in 0..3 {
        let outcome = failed(test.claim("attempts").await);
        assert_eq!((outcome.reason, outcome.attempts), (FailReason::Attempts, test.rules.max_failures));
    }
}

/// Scenario 36b: a publisher that dies leaves the dead letter to the next, under the same key and
/// generation, and that costs no attempt; the handler is not run again.
pub async fn pending_dead_letter_passes_to_the_next_claim<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let first = test.pending_dead_letter("m").await;
    for _ in 0..4 {
        test.expire_leases().await;
        let next = test.start("m").await;
        assert_eq!(next.stage, Stage::DeadLetter(FailReason::Rejected("no".into())));
        assert_eq!((next.generation, next.counters), (first.generation, Counters::default()));
        assert!(next.fence > first.fence);
    }
}

/// A dead letter that could not be published is given back, and can be claimed at once.
pub async fn released_dead_letter_stays_pending<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let claim = test.pending_dead_letter("m").await;
    let standing = test.apply(&claim, release()).await;
    assert_eq!(standing, Standing::OwedUnclaimed(FailReason::Rejected("no".into())));
    assert_eq!(test.acquire("m").await.stage, Stage::DeadLetter(FailReason::Rejected("no".into())));
}

/// Who publishes renews as who runs.
pub async fn dead_letter_claim_is_renewed<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let claim = test.pending_dead_letter("m").await;
    for _ in 0..4 {
        test.advance(test.rules.lease / 2).await;
        assert_eq!(test.apply(&claim, Verb::Renew).await, Standing::Held);
        in_progress(test.claim("m").await);
    }
    assert_eq!(test.apply(&claim, Verb::DeadLettered).await, Standing::DeadLettered);
}

/// A claim to publish can neither start, complete nor fail; a claim to run has no dead letter to confirm.
pub async fn transition_of_the_wrong_stage_is_refused<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let claim = test.pending_dead_letter("m").await;
    test.apply(&claim, release()).await;
    let publisher = test.acquire("m").await;
    for verb in [Verb::Started, complete("x"), retry(test.delay()), reject("x")] {
        assert_eq!(test.refuse(&publisher, verb.clone()).await, Refusal::AlreadyEnded, "{verb:?}");
    }
    assert_eq!(test.record("m").await.unwrap().counters, Counters::default());
    let runner = test.start("other").await;
    assert_eq!(test.refuse(&runner, Verb::DeadLettered).await, Refusal::AlreadyEnded);
    assert_eq!(test.apply(&runner, complete("r")).await, Standing::Completed);
}

/// Rule 4, for dead letters: whose dead letter was taken over is told so, also when it sends its fail again.
pub async fn stale_publisher_changes_nothing<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let stale = test.pending_dead_letter("m").await;
    test.expire_leases().await;
    let publisher = test.acquire("m").await;
    let before = test.record("m").await;
    for verb in [reject("no"), Verb::Renew, release(), Verb::DeadLettered] {
        assert_eq!(test.refuse(&stale, verb.clone()).await, Refusal::TakenOver, "{verb:?}");
    }
    assert_eq!(test.record("m").await, before);
    assert_eq!(test.apply(&publisher, Verb::DeadLettered).await, Standing::DeadLettered);
    assert_eq!(test.refuse(&stale, Verb::DeadLettered).await, Refusal::TakenOver);
}
