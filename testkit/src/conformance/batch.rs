//! Cases for batched requests, and for groups. A group consists of the requests in a batch that have the same group
//! number and must be processed in order.

use einmal::claim::{ClaimAnswer, ClaimRequest, Refusal, SettleAnswer, Standing, Transition};
use einmal::{DedupStore, StoreErrorKind};

use super::Harness;
use super::fixture::*;
use crate::conformance::optional::not_applicable;

/// A batch returns one response per request, in request order. An empty batch returns no responses.
pub async fn batch_responses_are_in_request_order<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    assert_eq!(test.store.claim_many(vec![]).await.len(), 0);
    assert_eq!(test.store.settle_many(vec![]).await.len(), 0);
    test.run_to_completion("completed", "r").await;
    test.run_to_dead_letter("failed").await;
    test.start("live").await;
    let waiting = test.start("waiting").await;
    test.apply(&waiting, retryable_failure(test.delay())).await;
    test.send_claim(test.request_with_content("content", "mine")).await;
    let ids = ["new", "completed", "live", "failed", "waiting", "newer"];
    let mut requests: Vec<ClaimRequest> = ids.iter().map(|id| test.request(id)).collect();
    requests.push(test.request_with_content("content", "other"));
    let responses: Vec<ClaimAnswer> =
        test.store.claim_many(requests).await.into_iter().map(Result::unwrap).collect();
    let [new, done, live, dead_lettered, waiting, newer, content] = responses.try_into().unwrap();
    let new = expect_acquired(new);
    let newer = expect_acquired(newer);
    assert_eq!((new.key.id().as_str(), newer.key.id().as_str()), ("new", "newer"));
    expect_completed(done);
    expect_in_progress(live);
    expect_failed(dead_lettered);
    expect_not_yet(waiting);
    assert_eq!(content, ClaimAnswer::Conflict);

    let settles = vec![
        settle_request(&newer, completion("r"), None),
        settle_request(&new, Transition::DeadLettered, None),
        settle_request(&new, retryable_failure(test.delay()), None),
    ];
    let responses: Vec<SettleAnswer> =
        test.store.settle_many(settles).await.into_iter().map(Result::unwrap).collect();
    let [first, second, third] = responses.try_into().unwrap();
    assert_eq!(expect_applied(first), Standing::Completed);
    assert_eq!(expect_refused(second), Refusal::AlreadyEnded);
    expect_released(expect_applied(third));
}

/// Requests for the same key in one batch are handled like separate calls, in order.
pub async fn repeated_key_in_a_batch_is_handled_sequentially<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let request = test.request("m");
    let batch = vec![request.clone(), test.request("m"), request, test.request("m")];
    let responses: Vec<ClaimAnswer> =
        test.store.claim_many(batch).await.into_iter().map(Result::unwrap).collect();
    let [first, second, third, fourth] = responses.try_into().unwrap();
    let claim = expect_acquired(first);
    expect_in_progress(second);
    assert_eq!(expect_acquired(third), claim, "a retried request must return the same claim");
    expect_in_progress(fourth);

    let transitions = [
        Transition::Renew,
        completion("r"),
        completion("r"),
        retryable_failure(test.delay()),
        Transition::Renew,
    ];
    let batch = transitions.into_iter().map(|transition| settle_request(&claim, transition, None)).collect();
    let responses: Vec<SettleAnswer> =
        test.store.settle_many(batch).await.into_iter().map(Result::unwrap).collect();
    let ended = SettleAnswer::Refused(Refusal::AlreadyEnded);
    let done = SettleAnswer::Applied(Standing::Completed);
    let held = SettleAnswer::Applied(Standing::Held);
    assert_eq!(responses, [held, done.clone(), done, ended.clone(), ended]);
}

fn grouped(mut request: ClaimRequest, group: u32) -> ClaimRequest {
    request.group = Some(group);
    request
}

/// Once a claim in a group has to wait, the rest of that group is skipped and not claimed. Other groups and ungrouped
/// requests are unaffected.
pub async fn blocked_claim_stops_its_group<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    test.start("live").await;
    let waiting = test.start("waiting").await;
    test.apply(&waiting, retryable_failure(test.delay())).await;
    let pending = test.run_to_pending_dead_letter("pending").await;
    test.apply(&pending, immediate_release()).await;
    for stop in ["live", "waiting", "pending"] {
        let id = |name: &str| format!("{stop} {name}");
        let batch = vec![
            grouped(test.request(&id("a1")), 1),
            grouped(test.request(stop), 1),
            grouped(test.request(&id("b1")), 2),
            grouped(test.request(&id("a2")), 1),
            test.request(&id("free")),
            grouped(test.request(&id("a3")), 1),
            grouped(test.request(&id("b2")), 2),
        ];
        let responses: Vec<ClaimAnswer> =
            test.store.claim_many(batch).await.into_iter().map(Result::unwrap).collect();
        let [a1, _, b1, a2, free, a3, b2] = responses.try_into().unwrap();
        for response in [a1, b1, free, b2] {
            expect_acquired(response);
        }
        assert_eq!((a2, a3), (ClaimAnswer::Behind, ClaimAnswer::Behind), "{stop}");
        assert_eq!(test.phase(&id("a2")).await, "absent", "{stop}");
    }
}

/// A stored outcome or a conflict does not stop its group, so a lane continues past both.
pub async fn outcomes_do_not_stop_a_group<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    test.run_to_completion("completed", "r").await;
    test.run_to_dead_letter("failed").await;
    let claim = expect_acquired(test.send_claim(test.request_with_content("content", "mine")).await);
    test.apply(&claim, completion("r")).await;
    let batch = vec![
        grouped(test.request("completed"), 1),
        grouped(test.request("failed"), 1),
        grouped(test.request_with_content("content", "other"), 1),
        grouped(test.request("new"), 1),
    ];
    let mut responses: Vec<ClaimAnswer> =
        test.store.claim_many(batch).await.into_iter().map(Result::unwrap).collect();
    expect_acquired(responses.pop().unwrap());
    assert_eq!(responses.pop(), Some(ClaimAnswer::Conflict));
}

/// Once a write in a group is refused, the rest of that group is refused as `Behind` and not applied.
pub async fn refused_write_stops_its_group<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let stale = test.start("stale").await;
    test.expire_leases().await;
    test.start("stale").await;
    let [one, two, three, other, free] = [
        test.start("1").await,
        test.start("2").await,
        test.start("3").await,
        test.start("o").await,
        test.start("f").await,
    ];
    let batch = vec![
        settle_request(&one, completion("r"), Some(1)),
        settle_request(&stale, completion("r"), Some(1)),
        settle_request(&two, completion("r"), Some(1)),
        settle_request(&other, completion("r"), Some(2)),
        settle_request(&free, completion("r"), None),
        settle_request(&three, retryable_failure(test.delay()), Some(1)),
    ];
    let responses: Vec<SettleAnswer> =
        test.store.settle_many(batch).await.into_iter().map(Result::unwrap).collect();
    let [first, second, third, fourth, fifth, sixth] = responses.try_into().unwrap();
    assert_eq!(expect_refused(second), Refusal::TakenOver);
    assert_eq!((expect_refused(third), expect_refused(sixth)), (Refusal::Behind, Refusal::Behind));
    for response in [first, fourth, fifth] {
        assert_eq!(expect_applied(response), Standing::Completed);
    }
    expect_in_progress(test.claim("2").await);
    assert_eq!(test.record("3").await.unwrap().counters.failures, 0);
    assert_eq!(
        test.apply(&two, completion("r")).await,
        Standing::Completed,
        "the skipped claim must still be held"
    );
}

/// An undecodable record fails every request for its key with a typed error, and is not deleted. It stops only its
/// own group, not the rest of the batch.
pub async fn undecodable_record_fails_only_its_own_key<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    test.run_to_completion("bad", "r").await;
    test.run_to_completion("good", "r").await;
    if !harness.damage(&test.store, &key("scope", "bad")).await {
        return not_applicable();
    }
    for round in 0..2 {
        let id = |name: &str| format!("{name} {round}");
        let batch = vec![
            test.request("good"),
            grouped(test.request("bad"), 1),
            test.request(&id("new")),
            grouped(test.request(&id("behind")), 1),
        ];
        let [good, bad, new, behind] = test.store.claim_many(batch).await.try_into().unwrap();
        expect_completed(good.unwrap());
        assert_eq!(bad.unwrap_err().kind(), StoreErrorKind::Undecodable);
        expect_acquired(new.unwrap());
        assert_eq!(behind.unwrap(), ClaimAnswer::Behind);
        let read = test.store.get(&key("scope", "bad")).await;
        assert_eq!(read.unwrap_err().kind(), StoreErrorKind::Undecodable);
    }
}
