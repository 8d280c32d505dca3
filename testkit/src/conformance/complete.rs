//! Completion: the outcome answers every repeat.

use bytes::Bytes;
use einmal::claim::{Refusal, Standing, Verb};
use einmal::{DedupStore, StoredResult};

use super::Harness;
use super::fixture::*;

/// A repeat gets the result as it was, byte for byte, with the attempt that made it.
pub async fn completed_key_replays_its_result<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let claim = test.start("m").await;
    let result = Bytes::from_static(b"\0\xff result\n");
    let verb = Verb::Complete { result: Some(result.clone()) };
    assert_eq!(test.apply(&claim, verb).await, Standing::Completed);
    let outcome = completed(test.claim("m").await);
    assert_eq!((outcome.result, outcome.attempt), (StoredResult::Kept(result), 1));
    assert!(outcome.at >= claim.first_at);
    assert_eq!(test.phase("m").await, "completed");
}

/// No result is not the same as an empty one.
pub async fn missing_and_empty_results_differ<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let none = test.start("none").await;
    test.apply(&none, Verb::Complete { result: None }).await;
    test.done("empty", "").await;
    assert_eq!(completed(test.claim("none").await).result, StoredResult::None);
    assert_eq!(completed(test.claim("empty").await).result, StoredResult::Kept(Bytes::new()));
}

/// A completed key never runs again before its retention ends, whoever asks and however often.
pub async fn completed_never_runs_again<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    test.done("m", "r").await;
    for _ in 0..8 {
        completed(test.claim("m").await);
        completed(test.send(test.starting("m")).await);
        test.advance(test.rules.retention / 10).await;
    }
    completed(test.claim("m").await);
}

/// A settle that is sent again, because its answer was lost, is answered as the first, and has one effect.
pub async fn retried_write_is_idempotent<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let delay = test.delay();
    let verbs =
        [complete("r"), retry(delay), reject("no"), Verb::Release { delay }, release(), retry(delay / 2)];
    for (n, verb) in verbs.into_iter().enumerate() {
        let id = n.to_string();
        let claim = test.start(&id).await;
        let first = test.apply(&claim, verb.clone()).await;
        let before = test.record(&id).await;
        let again = test.apply(&claim, verb.clone()).await;
        assert_eq!(kind(&again), kind(&first), "{verb:?}");
        let after = test.record(&id).await;
        assert_eq!(
            after.as_ref().map(|r| (r.counters, r.phase_name())),
            before.as_ref().map(|r| (r.counters, r.phase_name())),
            "{verb:?}"
        );
    }
    let claim = test.dead_lettered("buried").await;
    assert_eq!(test.apply(&claim, Verb::DeadLettered).await, Standing::DeadLettered);
    let claim = test.pending_dead_letter("owed").await;
    test.apply(&claim, release()).await;
    assert!(matches!(test.apply(&claim, release()).await, Standing::OwedUnclaimed(_)));
}

/// Without the times, of which a server's have moved on.
fn kind(standing: &Standing) -> String {
    match standing {
        Standing::Released { until, .. } => format!("released until {until:?}"),
        other => format!("{other:?}"),
    }
}

/// The failure that reaches the limit, sent again, is counted once and answered as owed both times.
pub async fn retried_final_failure_is_counted_once<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let claim = super::fail::fail_times(&test, "m", test.rules.max_failures - 1).await;
    let first = test.apply(&claim, retry(test.delay())).await;
    assert_eq!(test.apply(&claim, retry(test.delay())).await, first);
    assert_eq!(test.record("m").await.unwrap().counters.failures, test.rules.max_failures);
}

/// A second completion with another result is not the same call: it is refused, and the first result stays.
pub async fn second_completion_with_different_result_is_refused<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let claim = test.done("m", "first").await;
    assert_eq!(test.refuse(&claim, complete("second")).await, Refusal::AlreadyEnded);
    assert_eq!(test.refuse(&claim, Verb::Complete { result: None }).await, Refusal::AlreadyEnded);
    assert_eq!(completed(test.claim("m").await).result.bytes().unwrap(), "first");
}

/// A claim that has completed can do nothing else any more.
pub async fn completed_claim_refuses_further_writes<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let claim = test.done("m", "r").await;
    let before = test.record("m").await;
    for verb in [retry(test.delay()), reject("no"), release(), Verb::Started, Verb::DeadLettered] {
        assert_eq!(test.refuse(&claim, verb.clone()).await, Refusal::AlreadyEnded, "{verb:?}");
    }
    assert_eq!(test.record("m").await, before);
}

/// Scenario 39: a result up to the store's bound is kept; a longer one is not, but the operation is done,
/// never run again, and the repeats are told.
pub async fn oversized_result_is_not_stored<H: Harness>(harness: &H) {
    let mut test = Fixture::open(harness).await;
    let max = test.store.capabilities().max_value;
    let (fits, too_long) = (Bytes::from(vec![7; max]), Bytes::from(vec![7; max + 1]));
    for (id, result) in [("fits", &fits), ("too long", &too_long)] {
        let claim = test.start(id).await;
        let verb = Verb::Complete { result: Some(result.clone()) };
        assert_eq!(test.apply(&claim, verb.clone()).await, Standing::Completed);
        assert_eq!(test.apply(&claim, verb).await, Standing::Completed, "sent again");
    }
    assert_eq!(completed(test.claim("fits").await).result, StoredResult::Kept(fits));
    let not_kept = StoredResult::NotKept { len: too_long.len() as u64 };
    assert_eq!(completed(test.claim("too long").await).result, not_kept);

    // The rules' own bound counts too, where it is the lower one.
    test.rules.max_result = 3;
    for (id, kept) in [("123", true), ("1234", false)] {
        let claim = test.start(id).await;
        test.apply(&claim, Verb::Complete { result: Some(Bytes::from(id)) }).await;
        assert_eq!(completed(test.claim(id).await).result.bytes().is_some(), kept);
    }
}
