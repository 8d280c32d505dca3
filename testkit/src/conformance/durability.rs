//! Cases for durable stores. A write must be durable before it is acknowledged or visible.

use std::sync::Arc;

use einmal::claim::{ClaimAnswer, Counters, ForceAnswer, ForgetAnswer, Stage, Standing, Transition};
use einmal::{DedupStore, DedupStoreExt, FailReason};
use futures_util::future::poll_immediate;

use super::Harness;
use super::fixture::*;
use crate::conformance::optional::not_applicable;

/// Every acknowledged write survives a crash, including outcomes, counters, backoffs and pending dead letters.
pub async fn acknowledged_writes_survive_a_crash<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    if !test.store.capabilities().durable {
        return not_applicable();
    }
    test.run_to_completion("completed", "r").await;
    test.run_to_dead_letter("failed").await;
    let pending = test.run_to_pending_dead_letter("pending").await;
    test.apply(&pending, immediate_release()).await;
    let last = super::fail::fail_times(&test, "attempts", test.rules.max_failures - 1).await;
    test.apply(&last, retryable_failure(test.delay())).await;
    test.apply(&last, immediate_release()).await;
    let twice = super::fail::fail_times(&test, "waiting", 1).await;
    let wait = expect_released(test.apply(&twice, retryable_failure(test.rules.max_delay)).await);
    let content = expect_acquired(test.send_claim(test.request_with_content("content", "mine")).await);
    test.apply(&content, immediate_release()).await;
    let forgotten = test.run_to_completion("forgotten", "r").await;
    assert_eq!(test.store.forget(&forgotten.key).await.unwrap(), ForgetAnswer::Forgotten);
    let done = test.run_to_completion("forced", "r").await;
    let forced = test.store.force(&done.key, test.rules.retention).await.unwrap();
    let ForceAnswer::Forced(generation) = forced else { panic!("{forced:?}") };

    let Some(test) = test.crash().await else { return not_applicable() };
    assert_eq!(expect_completed(test.claim("completed").await).result.bytes().unwrap(), "r");
    assert_eq!(expect_failed(test.claim("failed").await).reason, FailReason::Rejected("no".into()));
    assert_eq!(test.start("pending").await.stage, Stage::DeadLetter(FailReason::Rejected("no".into())));
    assert_eq!(test.start("attempts").await.stage, Stage::DeadLetter(FailReason::Attempts));
    assert!(expect_not_yet(test.claim("waiting").await) <= wait);
    test.advance(wait).await;
    let waited = test.start("waiting").await;
    assert_eq!(waited.counters, Counters { failures: 2, interruptions: 0, crashes: 0 });
    assert_eq!(test.send_claim(test.request_with_content("content", "other")).await, ClaimAnswer::Conflict);
    assert_eq!(test.start("forgotten").await.counters, Counters::default());
    assert_eq!(test.start("forced").await.generation, generation);
}

/// A claim whose process crashed after the handler had started counts as an interruption. A single-process store
/// frees the key immediately, because its owner must be gone. A shared store waits for the lease to expire.
pub async fn killed_claim_is_an_interruption<H: Harness>(harness: &H) {
    let mut test = Fixture::open(harness).await;
    let shared = test.store.capabilities().shared;
    test.start("started").await;
    test.acquire("claimed").await;
    let started_later = test.acquire("started later").await;
    test.apply(&started_later, Transition::Started).await;
    for interruptions in 1..=3 {
        let Some(again) = test.crash().await else { return not_applicable() };
        test = again;
        if shared {
            expect_in_progress(test.claim("started").await);
            test.expire_leases().await;
        }
        for id in ["started", "started later"] {
            let claim = test.start(id).await;
            assert_eq!(claim.counters.interruptions, interruptions, "{id}");
            assert!(claim.interrupted);
        }
        let claim = test.acquire("claimed").await;
        assert_eq!((claim.counters, claim.interrupted), (Counters::default(), false));
    }
}

/// A crash loop ends in a dead letter, even though every crash kills the whole process.
pub async fn crash_loop_ends_across_kills<H: Harness>(harness: &H) {
    let mut test = Fixture::open(harness).await;
    for run in 1.. {
        let claim = test.start("m").await;
        if let Stage::DeadLetter(reason) = claim.stage {
            // Two interruptions lead to isolation, `max_crashes` runs crash, and the next claim gets the dead letter.
            assert_eq!((reason, run), (FailReason::CrashLoop, 2 + test.rules.max_crashes + 1));
            return;
        }
        assert_eq!(claim.alone, run > 2, "run {run}");
        assert!(run < 20, "the crash loop does not end");
        let Some(again) = test.crash().await else { return not_applicable() };
        test = again;
        test.expire_leases().await;
    }
}

/// A claim from before a restart cannot write once the key has a new claim.
pub async fn owner_from_before_a_restart_is_stale<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let old = test.start("m").await;
    let Some(test) = test.crash().await else { return not_applicable() };
    test.expire_leases().await;
    let new = test.start("m").await;
    assert!(new.fence > old.fence);
    test.expect_refusal(&old, completion("old")).await;
    assert_eq!(test.apply(&new, completion("new")).await, Standing::Completed);
}

/// Outcomes survive a graceful restart, and still expire on time.
pub async fn outcomes_survive_a_restart_and_still_expire<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    test.run_to_completion("m", "r").await;
    test.advance(test.rules.retention / 2).await;
    // A running program purges regularly, which lets an idle embedded store tell that time from downtime.
    assert_eq!(test.store.purge_expired(10).await.unwrap().removed, 0);
    let Some(test) = test.reopen().await else { return not_applicable() };
    assert_eq!(expect_completed(test.claim("m").await).result.bytes().unwrap(), "r");
    test.advance(test.rules.retention / 2).await;
    assert_eq!(test.phase("m").await, "absent");
    assert_eq!(test.store.purge_expired(10).await.unwrap().removed, u64::from(test.counts_keys()));
    test.assert_key_count(0).await;
}

/// A completion is invisible until it is durable. While it waits for its sync, the call does not return, and the key
/// stays in progress. The key cannot be taken over, even if its lease expires meanwhile.
pub async fn completion_is_not_seen_before_its_sync<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let claim = test.start("m").await;
    if !harness.hold_sync(&test.store).await {
        return not_applicable();
    }
    let Fixture { store, rules, .. } = test;
    let store = Arc::new(store);
    let mut call = tokio::spawn({
        let store = Arc::clone(&store);
        let claim = claim.clone();
        async move { store.settle(&claim, completion("r")).await.unwrap() }
    });
    tokio::select! {
        () = harness.wait_held(&store) => {}
        response = &mut call => panic!("{response:?} before the sync"),
    }
    for _ in 0..2 {
        assert!(poll_immediate(&mut call).await.is_none(), "the call returned before the sync");
        let mut request = einmal::claim::ClaimRequest {
            key: claim.key.clone(),
            token: einmal::claim::Token::random(),
            fingerprint: None,
            rules,
            started: true,
            group: None,
        };
        let retry_after = expect_in_progress(store.claim(request.clone()).await.unwrap());
        assert!(!retry_after.is_zero() && retry_after <= rules.lease, "{retry_after:?}");
        request.group = Some(1);
        expect_in_progress(store.claim(request).await.unwrap());
        let record = store.get(&claim.key).await.unwrap();
        assert_ne!(record.map(|record| record.phase_name()), Some("completed"));
        harness.advance(rules.lease).await;
    }
    harness.release_sync(&store).await;
    assert_eq!(expect_applied(call.await.unwrap()), Standing::Completed);
    let record = store.get(&claim.key).await.unwrap().unwrap();
    assert_eq!(record.phase_name(), "completed");
}

/// The outcomes of a [group](einmal::claim::SettleRequest::group) become durable in order. After a crash at any point
/// in a batch, no outcome is stored without all earlier ones.
pub async fn group_is_durable_as_a_prefix<H: Harness>(harness: &H) {
    let mut test = Fixture::open(harness).await;
    for polls in 0..8 {
        let id = |n: usize| format!("{polls} {n}");
        let mut batch = Vec::new();
        for n in 0..8 {
            batch.push(settle_request(&test.start(&id(n)).await, completion("r"), Some(1)));
        }
        let mut call = test.store.settle_many(batch);
        for _ in 0..polls {
            if poll_immediate(&mut call).await.is_some() {
                break;
            }
            tokio::task::yield_now().await;
        }
        drop(call);
        let Some(again) = test.crash().await else { return not_applicable() };
        test = again;
        let mut stored = Vec::new();
        for n in 0..8 {
            stored.push(test.phase(&id(n)).await == "completed");
        }
        assert!(stored.is_sorted_by(|earlier, later| earlier >= later), "{stored:?}");
    }
}
