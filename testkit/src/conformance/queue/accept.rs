//! Cases for accepted work, whose key and queue entry are stored in one write before the handler runs.

use bytes::Bytes;
use einmal::claim::{ClaimRequest, Fence, Rules};
use einmal::store::queue::{
    AcceptAnswer, AcceptRequest, MAX_NOTE, NoteRequest, Progress, UNTIL_OUTCOME, Verdict,
};
use einmal::{DedupStore, StoreErrorKind};
use futures_util::future::join_all;

use super::{Fixture, Harness, MINUTE, body_texts, dead_letter_verdict, entry, wait_verdict};
use crate::conformance::Bounds;
use crate::conformance::fixture::{completion, expect_acquired, fingerprint_of, key, retryable_failure};
use crate::conformance::optional::not_applicable;

fn request(id: &str) -> AcceptRequest {
    AcceptRequest {
        key: key("scope", id),
        fingerprint: Some(fingerprint_of("content")),
        failed_in: None,
        entry: entry(1, id),
    }
}

async fn accept<H: Harness>(test: &Fixture<'_, H>, request: AcceptRequest) -> AcceptAnswer {
    test.queue().accept(vec![request]).await.unwrap().remove(0)
}

#[track_caller]
fn expect_accepted(response: AcceptAnswer) -> Fence {
    let AcceptAnswer::Accepted(generation) = response else { panic!("expected Accepted, not {response:?}") };
    generation
}

#[track_caller]
/// Asserts that the key was already known, and returns the name of its phase.
fn expect_known_phase(response: AcceptAnswer) -> &'static str {
    let AcceptAnswer::Known(record) = response else { panic!("expected Known, not {response:?}") };
    record.phase_name()
}

/// Accepting a key again adds no entry, and returns the key's current state.
pub async fn accepted_key_has_one_entry<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let mut twice = test.queue().accept(vec![request("a"), request("a")]).await.unwrap();
    assert_eq!(expect_known_phase(twice.remove(1)), "released");
    let generation = expect_accepted(twice.remove(0));
    let test = test.crash_if_durable().await;
    assert_eq!(expect_known_phase(accept(&test, request("a")).await), "released");
    let other = AcceptRequest { fingerprint: Some(fingerprint_of("other")), ..request("a") };
    assert_eq!(accept(&test, other).await, AcceptAnswer::Conflict);
    let claim = test.start("a").await;
    assert_eq!((claim.generation, claim.attempt()), (generation, 1));
    assert_eq!(expect_known_phase(accept(&test, request("a")).await), "in_progress");
    test.apply(&claim, completion("done")).await;
    assert_eq!(expect_known_phase(accept(&test, request("a")).await), "completed");
    assert_eq!(test.counts().await.waiting, 1);
    test.assert_key_count(1).await;
}

/// An accepted key does not expire, even after a failed attempt. Its retention starts at its outcome, and it is then
/// purged.
pub async fn accepted_key_does_not_expire<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    expect_accepted(accept(&test, request("a")).await);
    let claim_request = || ClaimRequest {
        rules: Rules { retention: UNTIL_OUTCOME, ..test.rules },
        ..test.started_request("a")
    };
    let assert_not_expired = async || {
        test.expire_records().await;
        test.store.purge_expired(100).await.unwrap();
        assert!(test.record("a").await.is_some_and(|record| record.is_accepted()));
    };
    assert_not_expired().await;
    test.apply(&expect_acquired(test.send_claim(claim_request()).await), retryable_failure(test.delay()))
        .await;
    assert_not_expired().await;
    assert_eq!(expect_known_phase(accept(&test, request("a")).await), "released");
    let mut claim = expect_acquired(test.send_claim(claim_request()).await);
    claim.rules = test.rules;
    test.apply(&claim, completion("done")).await;
    test.expire_records().await;
    while test.store.purge_expired(100).await.unwrap().more {}
    assert_eq!(test.phase("a").await, "absent");
    test.assert_key_count(0).await;
}

/// If one key of a request exceeds the store's limit, none of its keys is accepted.
pub async fn keys_are_accepted_all_or_none<H: Harness>(harness: &H) {
    let Some(test) = Fixture::open_if_bounded(harness, Bounds { max_keys: 2, max_keys_per_scope: 2 }).await
    else {
        return not_applicable();
    };
    let error = test.queue().accept(["a", "b", "c"].map(request).into()).await.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Full, "{error}");
    assert_eq!((test.phase("a").await, test.counts().await.waiting), ("absent", 0));
    let responses = test.queue().accept(["b", "a"].map(request).into()).await.unwrap();
    assert_eq!(responses.into_iter().map(expect_accepted).count(), 2);
    assert_eq!(body_texts(&test.holder().await.take().await), ["b", "a"]);
}

/// A key without an entry can be accepted after a failed attempt or an expired lease. It retains its counters.
pub async fn abandoned_key_can_be_accepted<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let failed = test.start("failed").await;
    let lapsed = test.start("lapsed").await;
    test.apply(&failed, retryable_failure(test.delay())).await;
    test.run_to_pending_dead_letter("pending").await;
    test.expire_leases().await;
    assert_eq!(expect_accepted(accept(&test, request("failed")).await), failed.generation);
    assert_eq!(expect_accepted(accept(&test, request("lapsed")).await), lapsed.generation);
    assert_eq!(expect_known_phase(accept(&test, request("pending")).await), "owed");
    test.expect_refusal(&lapsed, completion("late")).await;
    test.expire_records().await;
    assert_eq!(test.start("failed").await.counters.failures, 1);
    assert!(test.start("lapsed").await.interrupted);
    assert_eq!(test.counts().await.waiting, 2);
}

/// A redrive is accepted once, and only if the key failed in the given generation. It starts a new generation.
pub async fn redrive_reopens_only_the_failed_generation<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let failed = test.run_to_dead_letter("a").await;
    let done = test.run_to_completion("b", "done").await;
    let redrive = |id, generation| AcceptRequest { failed_in: Some(generation), ..request(id) };
    assert_eq!(expect_known_phase(accept(&test, request("a")).await), "failed");
    assert_eq!(
        expect_known_phase(accept(&test, redrive("a", Fence::new(failed.generation.get() + 1))).await),
        "failed"
    );
    assert_eq!(expect_known_phase(accept(&test, redrive("b", done.generation)).await), "completed");
    let generation = expect_accepted(accept(&test, redrive("a", failed.generation)).await);
    assert_eq!(expect_known_phase(accept(&test, redrive("a", failed.generation)).await), "released");
    let claim = test.start("a").await;
    assert!(generation > failed.fence && claim.generation == generation && claim.attempt() == 1);
    assert_eq!(test.counts().await.waiting, 1);
}

/// Concurrent requests accept each key exactly once, even if they list the keys in different orders.
pub async fn concurrent_accepts_of_a_key_create_one_entry<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let call = |index: usize| {
        test.queue().accept(if index.is_multiple_of(2) { ["a", "b"] } else { ["b", "a"] }.map(request).into())
    };
    let responses = join_all((0..16).map(call)).await.into_iter().flat_map(Result::unwrap);
    assert_eq!(responses.filter(|response| matches!(response, AcceptAnswer::Accepted(_))).count(), 2);
    assert_eq!(test.counts().await.waiting, 2);
    test.assert_key_count(2).await;
}

/// A progress note exists until its entry is finished. Writing a note does not clear a cancellation request.
pub async fn notes_live_as_long_as_their_entry<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let requests = ["a", "b"].map(request);
    let plain = entry(1, "plain");
    let [a, b] = [0, 1].map(|index| requests[index].entry.id);
    test.queue().accept(requests.into()).await.unwrap();
    test.push([plain.clone()]).await;
    let note = Bytes::from(vec![0; MAX_NOTE]);
    assert_eq!(test.queue().note(plain.id, NoteRequest::Cancel).await.unwrap(), None);
    assert_eq!(test.queue().note(a, NoteRequest::Read).await.unwrap(), Some(Progress::default()));
    assert!(!test.queue().is_cancelled(a).await.unwrap());
    test.queue().note(a, NoteRequest::Cancel).await.unwrap();
    for (id, is_cancelled) in [(a, true), (b, false), (plain.id, false)] {
        assert_eq!(test.queue().is_cancelled(id).await.unwrap(), is_cancelled);
    }
    let progress = Some(Progress { note: note.clone(), cancel: true });
    assert_eq!(test.queue().note(a, NoteRequest::Write(note)).await.unwrap(), progress);
    let too_long = test.queue().note(a, NoteRequest::Write(vec![0; MAX_NOTE + 1].into())).await;
    assert_eq!(too_long.unwrap_err().kind(), StoreErrorKind::Misuse);

    let test = test.crash_if_durable().await;
    let holder = test.holder().await;
    let taken = holder.take().await;
    holder.apply(&taken[..1], wait_verdict(MINUTE)).await;
    assert_eq!(test.queue().note(a, NoteRequest::Read).await.unwrap(), progress);
    holder.apply(&taken[..1], Verdict::Done).await;
    holder.apply(&taken[1..2], dead_letter_verdict("attempts")).await;
    for id in [a, b] {
        assert_eq!(test.queue().note(id, NoteRequest::Read).await.unwrap(), None);
    }
}
