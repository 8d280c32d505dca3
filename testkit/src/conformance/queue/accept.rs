//! Work that is accepted first.

use bytes::Bytes;
use einmal::claim::{ClaimRequest, Fence, Rules};
use einmal::store::queue::{AcceptAnswer, AcceptRequest, MAX_NOTE, Noting, Progress, UNTIL_OUTCOME, Verdict};
use einmal::{DedupStore, StoreErrorKind};
use futures_util::future::join_all;

use super::{Desk, Harness, MINUTE, bury, entry, texts, wait};
use crate::conformance::Bounds;
use crate::conformance::desk::{acquired, complete, key, print_of, retry};

fn request(id: &str) -> AcceptRequest {
    AcceptRequest {
        key: key("scope", id),
        fingerprint: Some(print_of("content")),
        failed_in: None,
        entry: entry(1, id),
    }
}

async fn accept<H: Harness>(desk: &Desk<'_, H>, request: AcceptRequest) -> AcceptAnswer {
    desk.queue().accept(vec![request]).await.unwrap().remove(0)
}

#[track_caller]
fn accepted(answer: AcceptAnswer) -> Fence {
    let AcceptAnswer::Accepted(generation) = answer else { panic!("expected Accepted, not {answer:?}") };
    generation
}

#[track_caller]
fn known(answer: AcceptAnswer) -> &'static str {
    let AcceptAnswer::Known(record) = answer else { panic!("expected Known, not {answer:?}") };
    record.phase_name()
}

/// Whatever comes later is told how the key stands.
pub async fn an_accepted_key_has_one_entry<H: Harness>(harness: &H) {
    let desk = Desk::open(harness).await;
    let mut twice = desk.queue().accept(vec![request("a"), request("a")]).await.unwrap();
    assert_eq!(known(twice.remove(1)), "released");
    let generation = accepted(twice.remove(0));
    let desk = desk.crash_if_durable().await;
    assert_eq!(known(accept(&desk, request("a")).await), "released");
    let other = AcceptRequest { fingerprint: Some(print_of("other")), ..request("a") };
    assert_eq!(accept(&desk, other).await, AcceptAnswer::Conflict);
    let claim = desk.start("a").await;
    assert_eq!((claim.generation, claim.attempt()), (generation, 1));
    assert_eq!(known(accept(&desk, request("a")).await), "in_progress");
    desk.apply(&claim, complete("done")).await;
    assert_eq!(known(accept(&desk, request("a")).await), "completed");
    assert_eq!(desk.counts().await.waiting, 1);
    desk.has_keys(1).await;
}

/// Also after a failed attempt. Its retention begins with its outcome, and then it is purged.
pub async fn an_accepted_key_does_not_expire<H: Harness>(harness: &H) {
    let desk = Desk::open(harness).await;
    accepted(accept(&desk, request("a")).await);
    let claiming =
        || ClaimRequest { rules: Rules { retention: UNTIL_OUTCOME, ..desk.rules }, ..desk.starting("a") };
    let stands_still = async || {
        desk.outlive().await;
        desk.store.purge_expired(100).await.unwrap();
        assert!(desk.record("a").await.is_some_and(|record| record.is_accepted()));
    };
    stands_still().await;
    desk.apply(&acquired(desk.send(claiming()).await), retry(desk.delay())).await;
    stands_still().await;
    assert_eq!(known(accept(&desk, request("a")).await), "released");
    let mut claim = acquired(desk.send(claiming()).await);
    claim.rules = desk.rules;
    desk.apply(&claim, complete("done")).await;
    desk.outlive().await;
    while desk.store.purge_expired(100).await.unwrap().more {}
    assert_eq!(desk.phase("a").await, "absent");
    desk.has_keys(0).await;
}

/// A key without room leaves nothing of the others.
pub async fn keys_are_accepted_all_or_none<H: Harness>(harness: &H) {
    let Some(desk) = Desk::open_if_bounded(harness, Bounds { max_keys: 2, max_keys_per_scope: 2 }).await
    else {
        return;
    };
    let error = desk.queue().accept(["a", "b", "c"].map(request).into()).await.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Full, "{error}");
    assert_eq!((desk.phase("a").await, desk.counts().await.waiting), ("absent", 0));
    let answers = desk.queue().accept(["b", "a"].map(request).into()).await.unwrap();
    assert_eq!(answers.into_iter().map(accepted).count(), 2);
    assert_eq!(texts(&desk.holder().await.take().await), ["b", "a"]);
}

/// One that has failed or lapsed without an entry, with its counters.
pub async fn a_key_that_was_left_is_accepted<H: Harness>(harness: &H) {
    let desk = Desk::open(harness).await;
    let (failed, lapsed) = (desk.start("failed").await, desk.start("lapsed").await);
    desk.apply(&failed, retry(desk.delay())).await;
    desk.owe("owed").await;
    desk.lapse().await;
    assert_eq!(accepted(accept(&desk, request("failed")).await), failed.generation);
    assert_eq!(accepted(accept(&desk, request("lapsed")).await), lapsed.generation);
    assert_eq!(known(accept(&desk, request("owed")).await), "owed");
    desk.refuse(&lapsed, complete("late")).await;
    desk.outlive().await;
    assert_eq!(desk.start("failed").await.counters.failures, 1);
    assert!(desk.start("lapsed").await.interrupted);
    assert_eq!(desk.counts().await.waiting, 2);
}

/// As a new generation, and once.
pub async fn a_redrive_reopens_only_its_own_failure<H: Harness>(harness: &H) {
    let desk = Desk::open(harness).await;
    let (failed, done) = (desk.bury("a").await, desk.done("b", "done").await);
    let redrive = |id, generation| AcceptRequest { failed_in: Some(generation), ..request(id) };
    assert_eq!(known(accept(&desk, request("a")).await), "failed");
    assert_eq!(known(accept(&desk, redrive("a", Fence::new(failed.generation.get() + 1))).await), "failed");
    assert_eq!(known(accept(&desk, redrive("b", done.generation)).await), "completed");
    let generation = accepted(accept(&desk, redrive("a", failed.generation)).await);
    assert_eq!(known(accept(&desk, redrive("a", failed.generation)).await), "released");
    let claim = desk.start("a").await;
    assert!(generation > failed.fence && claim.generation == generation && claim.attempt() == 1);
    assert_eq!(desk.counts().await.waiting, 1);
}

/// Also where they name their keys in other orders.
pub async fn of_many_at_once_one_is_accepted<H: Harness>(harness: &H) {
    let desk = Desk::open(harness).await;
    let call = |at: usize| {
        desk.queue().accept(if at.is_multiple_of(2) { ["a", "b"] } else { ["b", "a"] }.map(request).into())
    };
    let answers = join_all((0..16).map(call)).await.into_iter().flat_map(Result::unwrap);
    assert_eq!(answers.filter(|answer| matches!(answer, AcceptAnswer::Accepted(_))).count(), 2);
    assert_eq!(desk.counts().await.waiting, 2);
    desk.has_keys(2).await;
}

/// A wish to cancel stays.
pub async fn notes_live_as_long_as_their_entry<H: Harness>(harness: &H) {
    let desk = Desk::open(harness).await;
    let (requests, plain) = (["a", "b"].map(request), entry(1, "plain"));
    let [a, b] = [0, 1].map(|at| requests[at].entry.id);
    desk.queue().accept(requests.into()).await.unwrap();
    desk.push([plain.clone()]).await;
    let note = Bytes::from(vec![0; MAX_NOTE]);
    assert_eq!(desk.queue().note(plain.id, Noting::Cancel).await.unwrap(), None);
    assert_eq!(desk.queue().note(a, Noting::Read).await.unwrap(), Some(Progress::default()));
    assert!(!desk.queue().is_cancelled(a).await.unwrap());
    desk.queue().note(a, Noting::Cancel).await.unwrap();
    for (id, is_cancelled) in [(a, true), (b, false), (plain.id, false)] {
        assert_eq!(desk.queue().is_cancelled(id).await.unwrap(), is_cancelled);
    }
    let progress = Some(Progress { note: note.clone(), cancel: true });
    assert_eq!(desk.queue().note(a, Noting::Write(note)).await.unwrap(), progress);
    let too_long = desk.queue().note(a, Noting::Write(vec![0; MAX_NOTE + 1].into())).await;
    assert_eq!(too_long.unwrap_err().kind(), StoreErrorKind::Misuse);

    let desk = desk.crash_if_durable().await;
    let holder = desk.holder().await;
    let taken = holder.take().await;
    holder.apply(&taken[..1], wait(MINUTE)).await;
    assert_eq!(desk.queue().note(a, Noting::Read).await.unwrap(), progress);
    holder.apply(&taken[..1], Verdict::Done).await;
    holder.apply(&taken[1..2], bury("attempts")).await;
    for id in [a, b] {
        assert_eq!(desk.queue().note(id, Noting::Read).await.unwrap(), None);
    }
}
