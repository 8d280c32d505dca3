//! Cases for batched requests, and for the ordered groups within a batch.

use einmal::claim::{ClaimAnswer, ClaimRequest, Refusal, SettleAnswer, Standing, Transition};
use einmal::{DedupStore, StoreErrorKind};

use super::Harness;
use super::fixture::*;
#[doc(hidden)]
pub use crate::released_names::batch::*;

/// A batch returns one response per request, in request order. An empty batch returns no responses.
pub async fn batch_responses_are_in_request_order<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    assert_eq!(test.store.claim_many(vec![]).await.len(), 0);
    assert_eq!(test.store.settle_many(vec![]).await.len(), 0);
    test.done("completed", "r").await;
    test.dead_lettered("failed").await;
    test.start("live").await;
    let waiting = test.start("waiting").await;
    test.apply(&waiting, retry(test.delay())).await;
    test.send(test.with_content("content", "mine")).await;
    let ids = ["new", "completed", "live", "failed", "waiting", "newer"];
    let mut requests: Vec<ClaimRequest> = ids.iter().map(|id| test.request(id)).collect();
    requests.push(test.with_content("content", "other"));
    let responses: Vec<ClaimAnswer> =
        test.store.claim_many(requests).await.into_iter().map(Result::unwrap).collect();
    let [new, done, live, dead_lettered, waiting, newer, content] = responses.try_into().unwrap();
    let (new, newer) = (acquired(new), acquired(newer));
    assert_eq!((new.key.id().as_str(), newer.key.id().as_str()), ("new", "newer"));
    completed(done);
    in_progress(live);
    failed(dead_lettered);
    not_yet(waiting);
    assert_eq!(content, ClaimAnswer::Conflict);

    let settles = vec![
        settle_request(&newer, complete("r"), None),
        settle_request(&new, Transition::DeadLettered, None),
        settle_request(&new, retry(test.delay()), None),
    ];
    let responses: Vec<SettleAnswer> =
        test.store.settle_many(settles).await.into_iter().map(Result::unwrap).collect();
    let [first, second, third] = responses.try_into().unwrap();
    assert_eq!(applied(first), Standing::Completed);
    assert_eq!(refused(second), Refusal::AlreadyEnded);
    released(applied(third));
}

/// Requests for the same key in one batch are handled like separate calls, in order.
pub async fn repeated_key_in_a_batch_is_handled_sequentially<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let request = test.request("m");
    let batch = vec![request.clone(), test.request("m"), request, test.request("m")];
    let responses: Vec<ClaimAnswer> =
        test.store.claim_many(batch).await.into_iter().map(Result::unwrap).collect();
    let [first, second, third, fourth] = responses.try_into().unwrap();
    let claim = acquired(first);
    in_progress(second);
    assert_eq!(acquired(third), claim, "a retried request must return the same claim");
    in_progress(fourth);

    let verbs = [Transition::Renew, complete("r"), complete("r"), retry(test.delay()), Transition::Renew];
    let batch = verbs.into_iter().map(|verb| settle_request(&claim, verb, None)).collect();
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
    test.apply(&waiting, retry(test.delay())).await;
    let pending = test.pending_dead_letter("pending").await;
    test.apply(&pending, release()).await;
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
            acquired(response);
        }
        assert_eq!((a2, a3), (ClaimAnswer::Behind, ClaimAnswer::Behind), "{stop}");
        assert_eq!(test.phase(&id("a2")).await, "absent", "{stop}");
    }
}

/// A stored outcome or a conflict does not stop its group, so a lane continues past both.
pub async fn outcomes_do_not_stop_a_group<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    test.done("completed", "r").await;
    test.dead_lettered("failed").await;
    let claim = acquired(test.send(test.with_content("content", "mine")).await);
    test.apply(&claim, complete("r")).await;
    let batch = vec![
        grouped(test.request("completed"), 1),
        grouped(test.request("failed"), 1),
        grouped(test.with_content("content", "other"), 1),
        grouped(test.request("new"), 1),
    ];
    let mut responses: Vec<ClaimAnswer> =
        test.store.claim_many(batch).await.into_iter().map(Result::unwrap).collect();
    acquired(responses.pop().unwrap());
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
        settle_request(&one, complete("r"), Some(1)),
        settle_request(&stale, complete("r"), Some(1)),
        settle_request(&two, complete("r"), Some(1)),
        settle_request(&other, complete("r"), Some(2)),
        settle_request(&free, complete("r"), None),
        settle_request(&three, retry(test.delay()), Some(1)),
    ];
    let responses: Vec<SettleAnswer> =
        test.store.settle_many(batch).await.into_iter().map(Result::unwrap).collect();
    let [first, second, third, fourth, fifth, sixth] = responses.try_into().unwrap();
    assert_eq!(refused(second), Refusal::TakenOver);
    assert_eq!((refused(third), refused(sixth)), (Refusal::Behind, Refusal::Behind));
    for response in [first, fourth, fifth] {
        assert_eq!(applied(response), Standing::Completed);
    }
    in_progress(test.claim("2").await);
    assert_eq!(test.record("3").await.unwrap().counters.failures, 0);
    assert_eq!(
        test.apply(&two, complete("r")).await,
        Standing::Completed,
        "the skipped claim must still be held"
    );
}

/// An undecodable record fails every request for its key with a typed error, and is not deleted. It stops only its
/// own group, not the rest of the batch.
pub async fn undecodable_record_fails_only_its_own_key<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    test.done("bad", "r").await;
    test.done("good", "r").await;
    if !harness.damage(&test.store, &key("scope", "bad")).await {
        return;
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
        completed(good.unwrap());
        assert_eq!(bad.unwrap_err().kind(), StoreErrorKind::Undecodable);
        acquired(new.unwrap());
        assert_eq!(behind.unwrap(), ClaimAnswer::Behind);
        let read = test.store.get(&key("scope", "bad")).await;
        assert_eq!(read.unwrap_err().kind(), StoreErrorKind::Undecodable);
    }
}
