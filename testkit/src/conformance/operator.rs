//! Cases for the operations that operators and tools use: `get`, `forget` and `force`.

use einmal::DedupStore;
use einmal::claim::{Claim, ClaimAnswer, Counters, ForceAnswer, ForgetAnswer, Refusal, Stage};

use super::Harness;
use super::fixture::*;

async fn forget<H: Harness>(test: &Fixture<'_, H>, id: &str) -> ForgetAnswer {
    test.store.forget(&key("scope", id)).await.unwrap()
}

async fn force<H: Harness>(test: &Fixture<'_, H>, id: &str) -> ForceAnswer {
    test.store.force(&key("scope", id), test.rules.retention).await.unwrap()
}

/// `get` returns the stored record in every state, and does not change it.
pub async fn get_shows_the_record<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    assert_eq!(test.record("m").await, None);
    let claim = expect_acquired(test.send_claim(test.request_with_content("m", "mine")).await);
    let record = test.record("m").await.unwrap();
    assert_eq!((record.fence, record.generation), (claim.fence, claim.generation));
    assert_eq!(record.fingerprint, Some(fingerprint_of("mine")));
    assert_eq!((record.phase_name(), record.first_at), ("in_progress", claim.first_at));
    test.apply(&claim, immediate_release()).await;
    assert_eq!(test.phase("m").await, "released");
    let claim = test.start("m").await;
    test.apply(&claim, rejection("no")).await;
    assert_eq!(test.phase("m").await, "owed");
    test.apply(&claim, einmal::claim::Transition::DeadLettered).await;
    assert_eq!(test.phase("m").await, "failed");
    assert_eq!(test.record("m").await, test.record("m").await);
    expect_failed(test.claim("m").await);
}

/// After a key is forgotten, its next delivery is a new operation.
pub async fn forgotten_key_is_new<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    assert_eq!(forget(&test, "m").await, ForgetAnswer::Absent);
    test.run_to_completion("m", "r").await;
    assert_eq!(forget(&test, "m").await, ForgetAnswer::Forgotten);
    assert_eq!((test.record("m").await, forget(&test, "m").await), (None, ForgetAnswer::Absent));
    let claim = test.acquire("m").await;
    assert_eq!((claim.stage, claim.counters), (Stage::Run, Counters::default()));
    test.run_to_dead_letter("failed").await;
    assert_eq!(forget(&test, "failed").await, ForgetAnswer::Forgotten);
    test.acquire("failed").await;
}

/// `forget` refuses a live claim, which could duplicate an effect, and a pending dead letter, which would be lost.
pub async fn forget_refuses_live_claim_and_pending_dead_letter<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let claim = test.start("m").await;
    assert_eq!(forget(&test, "m").await, ForgetAnswer::RefusedLive);
    test.apply(&claim, rejection("no")).await;
    assert_eq!(forget(&test, "m").await, ForgetAnswer::RefusedLive);
    test.expire_leases().await;
    assert_eq!(forget(&test, "m").await, ForgetAnswer::RefusedOwed);
    test.apply(&claim, immediate_release()).await;
    assert_eq!(forget(&test, "m").await, ForgetAnswer::RefusedOwed);
    test.acquire("m").await;
}

/// A key with an expired lease can be forgotten. A late write by its old owner is refused and does not affect the new
/// operation.
pub async fn forgotten_holder_is_superseded<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let old = test.start("m").await;
    test.expire_leases().await;
    assert_eq!(forget(&test, "m").await, ForgetAnswer::Forgotten);
    assert_eq!(test.expect_refusal(&old, completion("old")).await, Refusal::Superseded);
    let new = test.start("m").await;
    assert_eq!(test.expect_refusal(&old, completion("old")).await, Refusal::Superseded);
    test.apply(&new, completion("new")).await;
    assert_eq!(expect_completed(test.claim("m").await).result.bytes().unwrap(), "new");
}

async fn assert_forced<H: Harness>(test: &Fixture<'_, H>, old: &Claim, id: &str) -> Claim {
    let response = force(test, id).await;
    let ForceAnswer::Forced(generation) = response else { panic!("expected Forced, not {response:?}") };
    let claim = test.start(id).await;
    assert_eq!((claim.stage.clone(), claim.counters), (Stage::Run, Counters::default()));
    assert_eq!((claim.generation, claim.attempt(), claim.interrupted), (generation, 1, false));
    assert_eq!(test.expect_refusal(old, completion("old")).await, Refusal::Superseded);
    claim
}

/// A key can be forced in any state without a live claim. It is then claimed as a new generation with its counters at
/// zero, and claims of the old generation are refused.
pub async fn forced_key_runs_as_a_new_generation<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    assert_eq!(force(&test, "m").await, ForceAnswer::Absent);
    let old = test.run_to_completion("completed", "r").await;
    let new = assert_forced(&test, &old, "completed").await;
    test.apply(&new, completion("again")).await;
    assert_eq!(expect_completed(test.claim("completed").await).result.bytes().unwrap(), "again");

    let old = test.run_to_dead_letter("failed").await;
    assert_forced(&test, &old, "failed").await;
    let old = test.run_to_pending_dead_letter("pending").await;
    test.apply(&old, immediate_release()).await;
    assert_forced(&test, &old, "pending").await;
    let old = super::fail::fail_times(&test, "released", 1).await;
    test.apply(&old, retryable_failure(test.delay())).await;
    assert_forced(&test, &old, "released").await;
    let old = test.start("lapsed").await;
    test.expire_leases().await;
    assert_forced(&test, &old, "lapsed").await;
}

/// `force` refuses a live claim, because its handler may be running.
pub async fn live_key_is_not_forced<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let claim = test.start("m").await;
    assert_eq!(force(&test, "m").await, ForceAnswer::RefusedLive);
    test.apply(&claim, rejection("no")).await;
    assert_eq!(force(&test, "m").await, ForceAnswer::RefusedLive);
}

/// A forced run is still the same operation, so different content is still a conflict.
pub async fn forced_key_keeps_its_fingerprint<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let claim = expect_acquired(test.send_claim(test.request_with_content("m", "mine")).await);
    test.apply(&claim, completion("r")).await;
    assert!(matches!(force(&test, "m").await, ForceAnswer::Forced(_)));
    assert_eq!(test.send_claim(test.request_with_content("m", "other")).await, ClaimAnswer::Conflict);
    expect_acquired(test.send_claim(test.request_with_content("m", "mine")).await);
}
