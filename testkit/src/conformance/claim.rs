//! Cases for claiming a key: which request acquires it, and how the store responds to the others.

use einmal::Fingerprint;
use einmal::claim::{ClaimAnswer, ClaimRequest, Counters, Refusal, Stage, Standing, Transition};

use super::Harness;
use super::fixture::*;
use crate::conformance::optional::not_applicable;

/// An unknown key is acquired for its first attempt.
pub async fn absent_key_is_acquired<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let request = test.request("m");
    let claim = expect_acquired(test.send_claim(request.clone()).await);
    assert_eq!((&claim.key, claim.token, claim.rules), (&request.key, request.token, request.rules));
    assert_eq!((claim.stage.clone(), claim.counters), (Stage::Run, Counters::default()));
    assert!(!claim.interrupted && !claim.alone);
    assert_eq!((claim.attempt(), claim.generation), (1, claim.fence));
}

/// A duplicate that meets a live claim gets `InProgress`, never `Completed`. Its `retry_after` is above zero and at
/// most the lease.
pub async fn live_claim_returns_in_progress<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    test.acquire("m").await;
    let first = expect_in_progress(test.claim("m").await);
    assert!(!first.is_zero() && first <= test.rules.lease, "{first:?}");
    test.advance(test.rules.lease / 2).await;
    let later = expect_in_progress(test.claim("m").await);
    assert!(!later.is_zero() && later <= test.rules.lease / 2, "{later:?}");
    assert_eq!(test.phase("m").await, "in_progress");
}

/// A request with a shorter lease than the owner's is not asked to wait longer than its own lease.
pub async fn retry_after_is_capped_at_the_requested_lease<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    test.acquire("m").await;
    let mut request = test.request("m");
    request.rules.lease = test.rules.lease / 10;
    let retry_after = expect_in_progress(test.send_claim(request.clone()).await);
    assert!(!retry_after.is_zero() && retry_after <= request.rules.lease, "{retry_after:?}");
}

/// If the response to a claim is lost, a retry with the same token returns the same claim and fencing token. No
/// attempt is counted, and the lease is renewed.
pub async fn retried_claim_returns_the_same_claim<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let request = test.started_request("m");
    let first = expect_acquired(test.send_claim(request.clone()).await);
    test.advance(test.rules.lease * 3 / 4).await;
    assert_eq!(expect_acquired(test.send_claim(request.clone()).await), first);
    test.advance(test.rules.lease / 2).await;
    expect_in_progress(test.claim("m").await);
    test.expire_leases().await;
    assert_eq!(
        expect_acquired(test.send_claim(request).await),
        first,
        "the lease has expired, but the key was not taken over"
    );
    assert_eq!(test.record("m").await.unwrap().counters, Counters::default());
    assert_eq!(test.apply(&first, completion("r")).await, Standing::Completed);
}

/// If a claim request is retried after the claim has completed, it returns the outcome.
pub async fn retried_claim_returns_the_outcome_after_completion<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let request = test.started_request("m");
    let claim = expect_acquired(test.send_claim(request.clone()).await);
    test.apply(&claim, completion("r")).await;
    expect_completed(test.send_claim(request).await);
}

/// A claim that is not renewed can be taken over as soon as its lease expires, and no earlier. The retention does not
/// matter.
pub async fn expired_lease_is_taken_over<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let first = test.acquire("m").await;
    test.advance(test.rules.lease / 2).await;
    expect_in_progress(test.claim("m").await);
    test.advance(test.rules.lease / 2).await;
    let second = test.acquire("m").await;
    assert!(second.fence > first.fence, "{} then {}", first.fence, second.fence);
    assert_eq!((second.generation, second.stage), (first.generation, Stage::Run));
}

/// A worker that claims a key again with a new token, after its lease has expired, gets a new fencing token. Its old
/// claim can no longer write.
pub async fn second_claim_by_same_worker_gets_a_new_fence<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let first = test.acquire("m").await;
    expect_in_progress(test.claim("m").await);
    test.expire_leases().await;
    let second = test.acquire("m").await;
    assert!(second.fence > first.fence && second.token != first.token);
    assert_eq!(test.expect_refusal(&first, completion("old")).await, Refusal::TakenOver);
    assert_eq!(test.apply(&second, completion("new")).await, Standing::Completed);
}

/// After a takeover, the previous owner cannot complete, fail, renew, start or release the key. Each refusal leaves
/// the record unchanged.
pub async fn stale_owner_changes_nothing<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let stale = test.start("m").await;
    test.expire_leases().await;
    let owner = test.start("m").await;
    let before = test.record("m").await;
    let transitions = [
        completion("stale"),
        retryable_failure(test.delay()),
        rejection("stale"),
        Transition::Renew,
        Transition::Started,
        immediate_release(),
    ];
    for transition in transitions.into_iter().chain([Transition::DeadLettered]) {
        assert_eq!(
            test.expect_refusal(&stale, transition.clone()).await,
            Refusal::TakenOver,
            "{transition:?}"
        );
        assert_eq!(test.record("m").await, before, "{transition:?}");
    }
    test.apply(&owner, completion("owner")).await;
    assert_eq!(test.expect_refusal(&stale, completion("stale")).await, Refusal::TakenOver);
    assert_eq!(expect_completed(test.claim("m").await).result.bytes().unwrap(), "owner");
}

/// A write must present both the claim's token *and* its fencing token.
pub async fn token_and_fence_are_both_compared<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let claim = test.acquire("m").await;
    let mut other_token = claim.clone();
    other_token.token = test.request("m").token;
    test.expect_refusal(&other_token, completion("x")).await;
    for fence in [claim.fence.get() - 1, claim.fence.get() + 1] {
        let mut other_fence = claim.clone();
        other_fence.fence = einmal::claim::Fence::new(fence);
        test.expect_refusal(&other_fence, completion("x")).await;
    }
    assert_eq!(test.apply(&claim, completion("r")).await, Standing::Completed);
}

/// The owner of an expired lease can still write until the key is taken over, because no other handler has run.
pub async fn late_write_is_applied_if_not_taken_over<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let claim = test.start("m").await;
    test.expire_leases().await;
    assert_eq!(test.apply(&claim, completion("late")).await, Standing::Completed);
    assert_eq!(expect_completed(test.claim("m").await).attempt, 1);
}

/// A write for a key that was never claimed is refused.
pub async fn write_to_unknown_key_is_superseded<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let mut claim = test.acquire("m").await;
    claim.key = key("scope", "other");
    assert_eq!(test.expect_refusal(&claim, completion("x")).await, Refusal::Superseded);
    assert_eq!(test.phase("other").await, "absent");
}

/// A claim with a different fingerprint is a conflict in every state of a key, and leaves the record unchanged.
pub async fn conflict_in_every_state<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let states = ["live", "lapsed", "released", "completed", "pending", "publishing", "failed"];
    for state in states {
        let claim = expect_acquired(test.send_claim(test.request_with_content(state, "mine")).await);
        match state {
            "released" => drop(test.apply(&claim, immediate_release()).await),
            "completed" => drop(test.apply(&claim, completion("r")).await),
            "pending" | "publishing" | "failed" => drop(test.apply(&claim, rejection("no")).await),
            _ => {}
        }
        match state {
            "lapsed" => test.expire_leases().await,
            "pending" => drop(test.apply(&claim, immediate_release()).await),
            "failed" => drop(test.apply(&claim, Transition::DeadLettered).await),
            _ => {}
        }
        let before = test.record(state).await;
        let response = test.send_claim(test.request_with_content(state, "other")).await;
        assert_eq!(response, ClaimAnswer::Conflict, "{state}");
        assert_eq!(test.record(state).await, before, "{state}");
        assert_ne!(
            test.send_claim(test.request_with_content(state, "mine")).await,
            ClaimAnswer::Conflict,
            "{state}"
        );
    }
}

/// A claim without a fingerprint is not checked. The first claim that has a fingerprint stores it.
pub async fn first_fingerprint_is_stored<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let claim = test.acquire("m").await;
    test.apply(&claim, immediate_release()).await;
    let claim = expect_acquired(test.send_claim(test.request_with_content("m", "mine")).await);
    assert_eq!(test.record("m").await.unwrap().fingerprint, Some(fingerprint_of("mine")));
    test.apply(&claim, immediate_release()).await;
    let claim = test.acquire("m").await;
    test.apply(&claim, immediate_release()).await;
    assert_eq!(test.send_claim(test.request_with_content("m", "other")).await, ClaimAnswer::Conflict);
}

/// The fingerprint survives releases and takeovers, so a later attempt cannot run with different content.
pub async fn fingerprint_survives_release_and_take_over<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let claim = expect_acquired(test.send_claim(test.request_with_content("m", "mine")).await);
    test.apply(&claim, retryable_failure(test.delay())).await;
    assert_eq!(test.send_claim(test.request_with_content("m", "other")).await, ClaimAnswer::Conflict);
    test.advance(test.delay()).await;
    expect_acquired(test.send_claim(test.request_with_content("m", "mine")).await);
    test.expire_leases().await;
    assert_eq!(test.send_claim(test.request_with_content("m", "other")).await, ClaimAnswer::Conflict);
}

/// Fingerprints of different versions are not compared, so old records still deduplicate after the fingerprint rule
/// changes.
pub async fn fingerprints_of_two_versions_are_not_compared<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let versioned = |version| ClaimRequest {
        fingerprint: Some(Fingerprint::custom(version, &[version])),
        ..test.request("m")
    };
    let claim = expect_acquired(test.send_claim(versioned(200)).await);
    test.apply(&claim, completion("r")).await;
    expect_completed(test.send_claim(versioned(201)).await);
}

/// A jump of the host's wall clock, in either direction, neither expires a lease nor extends a wait.
pub async fn wall_clock_jump_does_not_expire_a_lease<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    test.acquire("m").await;
    for seconds in [300, -600, 300] {
        if !harness.step_wall(seconds).await {
            return not_applicable();
        }
        let retry_after = expect_in_progress(test.claim("m").await);
        assert!(!retry_after.is_zero() && retry_after <= test.rules.lease, "{seconds}: {retry_after:?}");
    }
    test.expire_leases().await;
    test.acquire("m").await;
}

/// If a lease of zero gets past the validation in `Policy`, the store refuses it or lets it expire immediately. It
/// never means "no expiry".
pub async fn zero_lease_does_not_mean_infinite<H: Harness>(harness: &H) {
    use einmal::DedupStoreExt;
    let test = Fixture::open(harness).await;
    let mut request = test.request("m");
    request.rules.lease = std::time::Duration::ZERO;
    let _ = test.store.claim(request).await;
    test.expire_leases().await;
    test.acquire("m").await;
}
