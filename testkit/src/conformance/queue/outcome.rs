//! Cases for the outbox guarantee: queue entries are stored in the same write as the outcome.

use bytes::Bytes;
use einmal::claim::{Claim, Refusal, SettleAnswer, Standing};
use einmal::store::queue::{Entry, QueueChanges, Verdict};

use super::{Fixture, Harness, MINUTE, body_texts, entry, name, wait_verdict};
use crate::conformance::fixture::{completion, expect_applied, expect_refused, settle_request};

async fn complete_with<H: Harness>(
    test: &Fixture<'_, H>,
    claim: &Claim,
    changes: impl Into<QueueChanges>,
) -> SettleAnswer {
    let request = (settle_request(claim, completion("done"), None), changes.into());
    test.queue().settle_with(vec![request]).await.remove(0).unwrap()
}

/// Both the outcome and its entries survive a crash. The entries are unchanged and in order.
pub async fn entries_are_stored_with_their_outcome<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let claim = test.start("a").await;
    let sent = vec![entry(1, "first"), entry(1, "second"), entry(1, "")];
    assert_eq!(expect_applied(complete_with(&test, &claim, sent.clone()).await), Standing::Completed);
    let test = test.crash_if_durable().await;
    test.advance(MINUTE).await;
    assert_eq!(test.phase("a").await, "completed");
    let taken = test.holder().await.take().await;
    assert_eq!(body_texts(&taken), ["first", "second", ""]);
    for (taken, sent) in taken.iter().zip(&sent) {
        assert_eq!((taken.id, taken.place.order, &taken.history), (sent.id, sent.order, &Default::default()));
        assert!((MINUTE..10 * MINUTE).contains(&taken.age), "{:?}", taken.age);
    }
    let counts = test.counts().await;
    assert_eq!((counts.waiting, counts.bytes, counts.dead_letters()), (3, 11, 0));
    assert!(counts.oldest.is_some_and(|oldest| oldest >= MINUTE), "{counts:?}");
}

/// The entries of a stale owner are not stored.
pub async fn refused_outcome_stores_no_entry<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let stale = test.start("a").await;
    test.expire_leases().await;
    let new_owner = test.start("a").await;
    assert_eq!(
        expect_refused(complete_with(&test, &stale, vec![entry(1, "stale")]).await),
        Refusal::TakenOver
    );
    expect_applied(complete_with(&test, &new_owner, vec![entry(1, "new owner")]).await);
    assert_eq!(body_texts(&test.holder().await.take().await), ["new owner"]);
}

/// A retried outcome does not store its entries again, even if they have already been delivered.
pub async fn retried_outcome_stores_its_entries_once<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let claim = test.start("a").await;
    let sent = vec![entry(1, "once")];
    let holder = test.holder().await;
    for _ in 0..2 {
        assert_eq!(expect_applied(complete_with(&test, &claim, sent.clone()).await), Standing::Completed);
    }
    let taken = holder.take().await;
    assert_eq!(body_texts(&taken), ["once"]);
    holder.apply(&taken, Verdict::Done).await;
    expect_applied(complete_with(&test, &claim, sent).await);
    assert_eq!(holder.take().await, []);
    assert_eq!(test.queue().look().await.unwrap(), []);
}

/// The entries of a [group](einmal::claim::SettleRequest::group) of requests are stored in request order, regardless
/// of the order of their keys, up to the first refused request.
pub async fn entries_of_a_group_are_a_prefix<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let stale = test.start("stale").await;
    test.expire_leases().await;
    test.start("stale").await;
    let mut requests = Vec::new();
    for (id, group) in [
        ("z", Some(1)),
        ("b", Some(1)),
        ("m", Some(1)),
        ("stale", Some(1)),
        ("behind", Some(1)),
        ("free", None),
    ] {
        let claim = if id == "stale" { stale.clone() } else { test.start(id).await };
        let changes = if id == "m" {
            QueueChanges::default()
        } else {
            vec![entry(u64::from(group.is_some()), id)].into()
        };
        requests.push((settle_request(&claim, completion("done"), group), changes));
    }
    let responses = test.queue().settle_with(requests).await;
    let is_applied: Vec<_> =
        responses.into_iter().map(|response| matches!(response.unwrap(), SettleAnswer::Applied(_))).collect();
    assert_eq!(is_applied, [true, true, true, false, false, true]);
    let taken = test.holder().await.take().await;
    assert_eq!(body_texts(&taken).into_iter().filter(|text| *text != "free").collect::<Vec<_>>(), ["z", "b"]);
    assert_eq!(taken.len(), 3);
}

/// Storing an outcome removes its queue entry, even if the entry is blocked or no shard lease is held. If the outcome
/// is refused, the entry stays.
pub async fn entry_is_removed_with_its_outcome<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    test.push([entry(1, "ready"), entry(2, "blocked")]).await;
    let holder = test.holder().await;
    let mut taken = holder.take().await;
    taken.sort_by_key(|taken| taken.body.clone());
    holder.apply(&taken[..1], wait_verdict(MINUTE)).await;
    holder.release_shards().await;
    let stale = test.start("a").await;
    test.expire_leases().await;
    let removes = |index: usize| QueueChanges {
        done: Some((name("q"), taken[index].place)),
        ..QueueChanges::default()
    };
    let new_owner = test.start("a").await;
    expect_refused(complete_with(&test, &stale, removes(0)).await);
    assert_eq!(test.counts().await.waiting, 2);
    expect_applied(complete_with(&test, &new_owner, removes(0)).await);
    expect_applied(complete_with(&test, &test.start("b").await, removes(1)).await);
    assert_eq!(test.queue().look().await.unwrap(), []);
    test.advance(MINUTE).await;
    assert_eq!(test.holder().await.take().await, []);
}

/// Bodies of any size are returned unchanged, even after their key was blocked and the store crashed.
pub async fn bodies_of_any_size_round_trip<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let body = |len: usize| (0..=250_u8).cycle().take(len).collect::<Bytes>();
    let bodies = [0, 1, 7 * 1024, 7 * 1024 + 1, 14 * 1024, 300_000].map(body);
    test.push(bodies.iter().map(|body| Entry { body: body.clone(), ..entry(1, "") })).await;
    let holder = test.holder().await;
    holder.apply(&holder.take().await[..1], wait_verdict(MINUTE)).await;
    assert_eq!(holder.take().await, []);
    holder.release_shards().await;
    let test = test.crash_if_durable().await;
    test.advance(MINUTE).await;
    let taken = test.holder().await.take().await;
    assert!(taken.iter().map(|taken| &taken.body).eq(&bodies));
}
