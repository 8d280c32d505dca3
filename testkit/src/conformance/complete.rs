//! Cases for completing an operation, and for replaying its outcome to duplicates.

use bytes::Bytes;
use einmal::claim::{Refusal, Standing, Transition};
use einmal::{DedupStore, StoredResult};

use super::Harness;
use super::fixture::*;

/// A duplicate gets the exact bytes of the result, and the number of the attempt that produced it.
pub async fn completed_key_replays_its_result<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let claim = test.start("m").await;
    let result = Bytes::from_static(b"\0\xff result\n");
    let transition = Transition::Complete { result: Some(result.clone()) };
    assert_eq!(test.apply(&claim, transition).await, Standing::Completed);
    let outcome = expect_completed(test.claim("m").await);
    assert_eq!((outcome.result, outcome.attempt), (StoredResult::Kept(result), 1));
    assert!(outcome.at >= claim.first_at);
    assert_eq!(test.phase("m").await, "completed");
}

/// A missing result and an empty result are stored as different values.
pub async fn missing_and_empty_results_differ<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let none = test.start("none").await;
    test.apply(&none, Transition::Complete { result: None }).await;
    test.run_to_completion("empty", "").await;
    assert_eq!(expect_completed(test.claim("none").await).result, StoredResult::None);
    assert_eq!(expect_completed(test.claim("empty").await).result, StoredResult::Kept(Bytes::new()));
}

/// A completed key does not run again during its retention, however often it is claimed.
pub async fn completed_never_runs_again<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    test.run_to_completion("m", "r").await;
    for _ in 0..8 {
        expect_completed(test.claim("m").await);
        expect_completed(test.send_claim(test.started_request("m")).await);
        test.advance(test.rules.retention / 10).await;
    }
    expect_completed(test.claim("m").await);
}

/// A write that is retried after a lost response gets the same response and has no additional effect.
pub async fn retried_write_is_idempotent<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let delay = test.delay();
    let transitions = [
        completion("r"),
        retryable_failure(delay),
        rejection("no"),
        Transition::Release { delay },
        immediate_release(),
        retryable_failure(delay / 2),
    ];
    for (n, transition) in transitions.into_iter().enumerate() {
        let id = n.to_string();
        let claim = test.start(&id).await;
        let first = test.apply(&claim, transition.clone()).await;
        let before = test.record(&id).await;
        let again = test.apply(&claim, transition.clone()).await;
        assert_eq!(describe_state(&again), describe_state(&first), "{transition:?}");
        let after = test.record(&id).await;
        assert_eq!(
            after.as_ref().map(|r| (r.counters, r.phase_name())),
            before.as_ref().map(|r| (r.counters, r.phase_name())),
            "{transition:?}"
        );
    }
    let claim = test.run_to_dead_letter("failed").await;
    assert_eq!(test.apply(&claim, Transition::DeadLettered).await, Standing::DeadLettered);
    let claim = test.run_to_pending_dead_letter("pending").await;
    test.apply(&claim, immediate_release()).await;
    assert!(matches!(test.apply(&claim, immediate_release()).await, Standing::OwedUnclaimed(_)));
}

/// Formats a state without `retry_after`, which decreases between calls if the store uses real time.
fn describe_state(standing: &Standing) -> String {
    match standing {
        Standing::Released { until, .. } => format!("released until {until:?}"),
        other => format!("{other:?}"),
    }
}

/// A retry of the write that reaches the failure limit is counted once. Both responses report a pending dead letter.
pub async fn retried_final_failure_is_counted_once<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let claim = super::fail::fail_times(&test, "m", test.rules.max_failures - 1).await;
    let first = test.apply(&claim, retryable_failure(test.delay())).await;
    assert_eq!(test.apply(&claim, retryable_failure(test.delay())).await, first);
    assert_eq!(test.record("m").await.unwrap().counters.failures, test.rules.max_failures);
}

/// A second completion with a different result is not a retry. It is refused, and the first result remains.
pub async fn second_completion_with_different_result_is_refused<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let claim = test.run_to_completion("m", "first").await;
    assert_eq!(test.expect_refusal(&claim, completion("second")).await, Refusal::AlreadyEnded);
    assert_eq!(
        test.expect_refusal(&claim, Transition::Complete { result: None }).await,
        Refusal::AlreadyEnded
    );
    assert_eq!(expect_completed(test.claim("m").await).result.bytes().unwrap(), "first");
}

/// After completion, the claim's other transitions are refused.
pub async fn completed_claim_refuses_further_writes<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let claim = test.run_to_completion("m", "r").await;
    let before = test.record("m").await;
    for transition in [
        retryable_failure(test.delay()),
        rejection("no"),
        immediate_release(),
        Transition::Started,
        Transition::DeadLettered,
    ] {
        assert_eq!(
            test.expect_refusal(&claim, transition.clone()).await,
            Refusal::AlreadyEnded,
            "{transition:?}"
        );
    }
    assert_eq!(test.record("m").await, before);
}

/// A result is stored up to the store's size limit. A larger result is dropped, but the operation still completes and
/// does not run again. Duplicates see that the result was dropped.
pub async fn oversized_result_is_not_stored<H: Harness>(harness: &H) {
    let mut test = Fixture::open(harness).await;
    let max = test.store.capabilities().max_value;
    let fits = Bytes::from(vec![7; max]);
    let too_long = Bytes::from(vec![7; max + 1]);
    for (id, result) in [("fits", &fits), ("too long", &too_long)] {
        let claim = test.start(id).await;
        let transition = Transition::Complete { result: Some(result.clone()) };
        assert_eq!(test.apply(&claim, transition.clone()).await, Standing::Completed);
        assert_eq!(test.apply(&claim, transition).await, Standing::Completed, "retried write");
    }
    assert_eq!(expect_completed(test.claim("fits").await).result, StoredResult::Kept(fits));
    let not_kept = StoredResult::NotKept { len: too_long.len() as u64 };
    assert_eq!(expect_completed(test.claim("too long").await).result, not_kept);

    // The limit in the claim's rules applies if it is lower than the store's.
    test.rules.max_result = 3;
    for (id, is_stored) in [("123", true), ("1234", false)] {
        let claim = test.start(id).await;
        test.apply(&claim, Transition::Complete { result: Some(Bytes::from(id)) }).await;
        assert_eq!(expect_completed(test.claim(id).await).result.bytes().is_some(), is_stored);
    }
}
