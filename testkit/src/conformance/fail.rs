//! Cases for retryable and permanent failures.

use einmal::claim::{Claim, Counters, Failing, Stage, Transition};
use einmal::{FailReason, MAX_REASON_LEN};

use super::Harness;
use super::fixture::*;

/// Fails `id` the given number of times, waiting for each backoff, and returns the claim for the next attempt.
pub(super) async fn fail_times<H: Harness>(test: &Fixture<'_, H>, id: &str, times: u32) -> Claim {
    for _ in 0..times {
        let claim = test.start(id).await;
        test.advance(expect_released(test.apply(&claim, retryable_failure(test.delay())).await)).await;
    }
    test.start(id).await
}

/// After a failed attempt, a redelivery runs the handler again instead of being treated as a duplicate.
pub async fn redelivery_after_failure_runs_again<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let first = test.start("m").await;
    test.advance(expect_released(test.apply(&first, retryable_failure(test.delay())).await)).await;
    let second = test.start("m").await;
    assert_eq!((second.stage.clone(), second.attempt()), (Stage::Run, 2));
    assert_eq!(second.counters, Counters { failures: 1, interruptions: 0, crashes: 0 });
    assert!(!second.interrupted, "a failure must not count as an interruption");
    assert_eq!(second.generation, first.generation);
    test.apply(&second, completion("r")).await;
    assert_eq!(expect_completed(test.claim("m").await).attempt, 2);
}

/// A claim during the backoff returns `NotYet`, with a `retry_after` that is within the backoff.
pub async fn claim_during_backoff_returns_not_yet<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let claim = test.start("m").await;
    let wait = expect_released(test.apply(&claim, retryable_failure(test.delay())).await);
    assert!(!wait.is_zero() && wait <= test.delay());
    let retry_after = expect_not_yet(test.claim("m").await);
    assert!(!retry_after.is_zero() && retry_after <= test.delay(), "{retry_after:?}");
    test.advance(test.delay() / 2).await;
    assert!(expect_not_yet(test.claim("m").await) <= test.delay() / 2);
    test.advance(test.delay() / 2).await;
    test.acquire("m").await;
}

/// A backoff is capped at the rules' `max_delay`.
pub async fn back_off_is_clamped<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let max = test.rules.max_delay;
    for (id, transition) in
        [("fail", retryable_failure(max * 1000)), ("release", Transition::Release { delay: max * 1000 })]
    {
        let claim = test.start(id).await;
        assert!(expect_released(test.apply(&claim, transition).await) <= max, "{id}");
        assert!(expect_not_yet(test.claim(id).await) <= max, "{id}");
    }
    test.advance(max).await;
    test.acquire("fail").await;
    test.acquire("release").await;
}

/// A request with a lower `max_delay` is not asked to wait longer than that.
pub async fn not_yet_is_capped_at_the_requested_max_delay<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let claim = test.start("m").await;
    test.apply(&claim, retryable_failure(test.rules.max_delay)).await;
    let mut request = test.request("m");
    request.rules.max_delay = test.rules.max_delay / 10;
    assert!(expect_not_yet(test.send_claim(request.clone()).await) <= request.rules.max_delay);
}

/// At the failure limit, the operation fails permanently. The same claim holds its pending dead letter, and the
/// handler does not run again.
pub async fn failure_limit_makes_dead_letter_pending<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let last = fail_times(&test, "m", test.rules.max_failures - 1).await;
    assert_eq!((last.stage.clone(), last.attempt()), (Stage::Run, test.rules.max_failures));
    assert_eq!(
        expect_pending_dead_letter(test.apply(&last, retryable_failure(test.delay())).await),
        FailReason::Attempts
    );
    expect_in_progress(test.claim("m").await);
    assert_eq!(test.phase("m").await, "owed");
    test.expire_leases().await;
    let claim = test.start("m").await;
    assert_eq!(claim.stage, Stage::DeadLetter(FailReason::Attempts));
    assert_eq!(claim.counters.failures, test.rules.max_failures);
}

/// If the failure limit is lowered, the next claim applies it to the earlier failures and dead-letters the message.
pub async fn lowered_failure_limit_applies_to_earlier_failures<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let claim = fail_times(&test, "m", test.rules.max_failures - 1).await;
    test.apply(&claim, immediate_release()).await;
    let mut request = test.started_request("m");
    request.rules.max_failures = 1;
    assert_eq!(
        expect_acquired(test.send_claim(request).await).stage,
        Stage::DeadLetter(FailReason::Attempts)
    );
}

/// Failures and interruptions count towards separate limits.
pub async fn failures_and_crashes_are_counted_separately<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let failures = test.rules.max_failures - 1;
    fail_times(&test, "m", failures).await;
    test.expire_leases().await;
    test.start("m").await;
    test.expire_leases().await;
    let claim = test.start("m").await;
    assert_eq!(claim.stage, Stage::Run);
    assert_eq!(claim.counters, Counters { failures, interruptions: 2, crashes: 0 });
    assert_eq!(claim.attempt(), failures + 3);
}

/// A rejected or parked message fails permanently and immediately, with the handler's reason.
pub async fn rejection_makes_dead_letter_pending_with_its_reason<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let rejected = test.start("rejected").await;
    let reason = expect_pending_dead_letter(test.apply(&rejected, rejection("wrong currency")).await);
    assert_eq!(reason, FailReason::Rejected("wrong currency".into()));
    let parked = test.start("parked").await;
    let reason = FailReason::Parked("ask Ann".into());
    let transition = Transition::Fail(Failing::ForGood(reason.clone()));
    assert_eq!(expect_pending_dead_letter(test.apply(&parked, transition).await), reason);
    test.expire_leases().await;
    assert_eq!(test.start("parked").await.stage, Stage::DeadLetter(reason));
}

/// A failure reason of any length is accepted, and is truncated.
pub async fn long_failure_reason_is_truncated<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let claim = test.start("m").await;
    let reason = expect_pending_dead_letter(test.apply(&claim, rejection(&"ä".repeat(10_000))).await);
    assert!(reason.detail().unwrap().len() <= MAX_REASON_LEN);
}
