//! Cases for interruptions and crashes. A poison message must end as a dead letter without affecting other messages.

use einmal::FailReason;
use einmal::claim::{Claim, Counters, Stage, Standing, Transition};

use super::Harness;
use super::fixture::*;

/// A lease that expires before the handler has started does not count as an attempt, however often that happens.
pub async fn lease_expiry_before_start_is_not_counted<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    for _ in 0..10 {
        let claim = test.acquire("m").await;
        assert_eq!((claim.counters, claim.interrupted, claim.attempt()), (Counters::default(), false, 1));
        test.expire_leases().await;
    }
}

/// A lease that expires after the handler has started counts as an interruption, and the next claim reports it.
pub async fn lease_expiry_after_start_is_an_interruption<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    test.start("m").await;
    test.expire_leases().await;
    let claim = test.acquire("m").await;
    assert_eq!(claim.counters, Counters { failures: 0, interruptions: 1, crashes: 0 });
    assert!(claim.interrupted && claim.attempt() == 2);
}

/// A separate `Started` transition has the same effect as `started` in the claim request.
pub async fn start_can_be_recorded_after_the_claim<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let claim = test.acquire("m").await;
    assert_eq!(test.apply(&claim, Transition::Started).await, Standing::Held);
    assert_eq!(test.apply(&claim, Transition::Started).await, Standing::Held, "retried write");
    test.expire_leases().await;
    assert_eq!(test.acquire("m").await.counters.interruptions, 1);
}

/// An interruption is counted once, by the claim that takes over the key. Requests that get `InProgress` count
/// nothing.
pub async fn interruption_is_counted_once<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    test.start("m").await;
    for _ in 0..3 {
        expect_in_progress(test.claim("m").await);
    }
    test.expire_leases().await;
    let request = test.started_request("m");
    for _ in 0..3 {
        let claim = expect_acquired(test.send_claim(request.clone()).await);
        assert_eq!(claim.counters.interruptions, 1);
        expect_in_progress(test.claim("m").await);
    }
}

/// An isolated claim has not started when it is acquired, because it first waits for the other handlers. If one of
/// them crashes the process, that does not count against this key.
pub async fn waiting_for_isolation_does_not_count_as_started<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    interrupt_then_start(&test, 2).await;
    test.expire_leases().await;
    let counted = expect_acquired(test.send_claim(test.started_request("m")).await).counters;
    test.expire_leases().await;
    assert_eq!(expect_acquired(test.send_claim(test.started_request("m")).await).counters, counted);
}

/// Interrupts the key `m` the given number of times, and returns the started claim of the next attempt.
async fn interrupt_then_start<H: Harness>(test: &Fixture<'_, H>, times: u32) -> Claim {
    for _ in 0..times {
        test.start("m").await;
        test.expire_leases().await;
    }
    test.start("m").await
}

/// A key runs in isolation after two interruptions. Those two do not count as crashes.
pub async fn twice_interrupted_key_runs_in_isolation<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    assert!(!interrupt_then_start(&test, 1).await.alone);
    test.expire_leases().await;
    let claim = test.start("m").await;
    assert!(claim.alone);
    assert_eq!(claim.counters, Counters { failures: 0, interruptions: 2, crashes: 0 });
}

/// Only an interruption in isolation counts as a crash. At the crash limit, the operation fails as a crash loop and
/// the handler does not run again.
pub async fn crashes_in_isolation_end_as_a_crash_loop<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let limit = test.rules.max_crashes;
    // The first two interruptions lead to isolation, and only the later ones are crashes.
    let last_run = interrupt_then_start(&test, 2 + limit - 1).await;
    assert_eq!((last_run.stage, last_run.counters.crashes), (Stage::Run, limit - 1));
    test.expire_leases().await;
    let claim = test.start("m").await;
    assert_eq!(claim.stage, Stage::DeadLetter(FailReason::CrashLoop));
    assert_eq!(claim.counters, Counters { failures: 0, interruptions: 2 + limit, crashes: limit });
    assert!(!claim.alone, "publishing a dead letter needs no isolation");
    test.expire_leases().await;
    assert_eq!(test.start("m").await.stage, Stage::DeadLetter(FailReason::CrashLoop));
    expect_in_progress(test.claim("m").await);
}

/// An interrupted operation can still complete, and its outcome records the attempt number.
pub async fn interrupted_key_can_still_complete<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let claim = interrupt_then_start(&test, 2).await;
    test.apply(&claim, completion("r")).await;
    assert_eq!(expect_completed(test.claim("m").await).attempt, 3);
}
