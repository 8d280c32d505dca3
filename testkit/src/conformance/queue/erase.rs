//! Cases for erasing the content of an outcome.

use einmal::claim::state::{self, Change};
use einmal::claim::{ClaimAnswer, Failing, Fence, Transition};
use einmal::{DedupStore, FailReason, StoredResult};

use super::{Fixture, Harness};
use crate::conformance::fixture::{
    completion, expect_acquired, expect_completed, immediate_release, key, rejection,
};

impl<H: Harness> Fixture<'_, H> {
    /// Erases the outcome of `id`, and asserts that the response and the record are those of the state machine.
    async fn erase(&self, id: &str, generation: Fence) {
        let before = self.record(id).await;
        let response = self.queue().erase_outcome(&key("scope", id), generation).await.unwrap();
        let (change, expected) = state::erase_outcome(before.as_ref(), generation);
        assert_eq!(response, expected, "the response for {id}");
        let after = match change {
            Change::Put(erased) => Some(erased),
            _ => before,
        };
        assert_eq!(self.record(id).await, after, "the record of {id}");
    }
}

/// Erasing durably removes a result or an error's text, and can be repeated. Duplicates and conflicts are still
/// detected, until the original retention ends.
pub async fn erasing_removes_only_the_content_of_an_outcome<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let parking = Transition::Fail(Failing::ForGood(FailReason::Parked("private".to_owned())));
    let mut erased = Vec::new();
    for (id, end) in
        [("completed", completion("private")), ("rejected", rejection("private")), ("parked", parking)]
    {
        let claim = expect_acquired(test.send_claim(test.request_with_content(id, "a")).await);
        test.apply(&claim, Transition::Started).await;
        test.apply(&claim, end).await;
        if id != "completed" {
            test.apply(&claim, Transition::DeadLettered).await;
        }
        for _ in 0..2 {
            test.erase(id, claim.generation).await;
        }
        erased.push((id, test.record(id).await.unwrap().phase));
    }

    let test = test.crash_if_durable().await;
    for (id, phase) in &erased {
        assert_eq!(&test.record(id).await.unwrap().phase, phase, "the outcome of {id} after a crash");
        let duplicate = test.send_claim(test.request_with_content(id, "a")).await;
        assert!(matches!(duplicate, ClaimAnswer::Completed(_) | ClaimAnswer::Failed(_)), "{duplicate:?}");
    }
    let other = test.send_claim(test.request_with_content("completed", "b")).await;
    assert!(matches!(other, ClaimAnswer::Conflict), "{other:?}");
    test.expire_records().await;
    for (id, _) in erased {
        assert_eq!(test.record(id).await, None);
    }
}

/// Erasing changes neither a record without an outcome nor the outcome of a later generation, and creates no record.
pub async fn erasing_spares_unfinished_and_later_records<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let running = test.start("running").await;
    let released = test.start("released").await;
    test.apply(&released, immediate_release()).await;
    let pending = test.run_to_pending_dead_letter("pending").await;
    for (id, claim) in
        [("running", &running), ("released", &released), ("pending", &pending), ("absent", &running)]
    {
        test.erase(id, claim.generation).await;
    }

    let earlier = test.run_to_completion("reused", "earlier").await;
    let _ = test.store.forget(&earlier.key).await.unwrap();
    test.run_to_completion("reused", "later").await;
    test.erase("reused", earlier.generation).await;
}

/// A key has an outcome at every moment of its erasure, so no concurrent duplicate runs.
pub async fn duplicate_does_not_run_during_an_erasure<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let claim = test.run_to_completion("a", "private").await;
    let duplicates = async {
        for _ in 0..20 {
            expect_completed(test.claim("a").await);
            tokio::task::yield_now().await;
        }
    };
    futures_util::future::join(test.erase("a", claim.generation), duplicates).await;
    let result = expect_completed(test.claim("a").await).result;
    assert!(matches!(result, StoredResult::NotKept { .. }), "{result:?}");
}
