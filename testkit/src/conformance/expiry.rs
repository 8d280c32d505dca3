//! Cases for the expiry and purging of records.

use std::collections::BTreeSet;

use einmal::DedupStore;
use einmal::claim::{Counters, ForceAnswer, ForgetAnswer, Refusal, Stage, Standing, Transition};

use super::Harness;
use super::fixture::*;
use crate::conformance::optional::not_applicable;

/// A record reads as absent from the moment that it expires, even before it is purged.
pub async fn expired_record_is_absent_before_purge<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let old = test.run_to_completion("m", "r").await;
    test.advance(test.rules.retention * 9 / 10).await;
    expect_completed(test.claim("m").await);
    test.advance(test.rules.retention / 10).await;
    assert_eq!(test.record("m").await, None);
    assert_eq!(test.expect_refusal(&old, completion("r")).await, Refusal::Superseded);
    assert_eq!(test.store.forget(&old.key).await.unwrap(), ForgetAnswer::Absent);
    assert_eq!(test.store.force(&old.key, test.rules.retention).await.unwrap(), ForceAnswer::Absent);
    let claim = test.acquire("m").await;
    assert_eq!((claim.stage.clone(), claim.counters, claim.attempt()), (Stage::Run, Counters::default(), 1));
    assert!(claim.first_at > old.first_at);
}

/// After its retention, a key is a new operation. Its counters and fingerprint are gone too.
pub async fn expired_history_is_forgotten<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let claim = expect_acquired(test.send_claim(test.request_with_content("m", "mine")).await);
    test.apply(&claim, retryable_failure(test.delay())).await;
    test.expire_records().await;
    let claim = expect_acquired(test.send_claim(test.request_with_content("m", "other")).await);
    assert_eq!(claim.counters, Counters::default());
}

/// A record with a live claim does not expire, even if its retention is shorter than its lease.
pub async fn live_claim_never_expires<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let mut request = test.started_request("m");
    request.rules.retention = test.rules.lease / 10;
    let claim = expect_acquired(test.send_claim(request).await);
    for _ in 0..4 {
        test.advance(test.rules.lease / 2).await;
        expect_in_progress(test.claim("m").await);
        test.store.purge_expired(100).await.unwrap();
        expect_in_progress(test.claim("m").await);
        assert!(test.record("m").await.is_some());
        assert_eq!(test.apply(&claim, Transition::Renew).await, Standing::Held);
    }
    assert_eq!(test.apply(&claim, completion("r")).await, Standing::Completed);
}

/// An unfinished record (released, with an expired lease, or with a pending dead letter) expires one retention after
/// its last update. Each attempt to publish is an update, so a dead letter is not lost while it is being retried.
pub async fn unfinished_records_expire_after_their_last_update<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let step = test.rules.retention * 6 / 10;
    let free = test.start("released").await;
    test.apply(&free, immediate_release()).await;
    test.start("lapsed").await;
    let pending = test.run_to_pending_dead_letter("pending").await;
    test.apply(&pending, immediate_release()).await;
    for touched in 0..3 {
        test.advance(step).await;
        for id in ["released", "lapsed", "pending"] {
            assert!(test.record(id).await.is_some(), "{id}, touched {touched} times");
            let claim = test.acquire(id).await;
            assert_eq!(matches!(claim.stage, Stage::DeadLetter(_)), id == "pending");
            if id != "lapsed" {
                test.apply(&claim, immediate_release()).await;
            }
        }
    }
    test.expire_records().await;
    for id in ["released", "lapsed", "pending"] {
        assert_eq!(test.phase(id).await, "absent", "{id}");
    }
}

/// A record expires and is purged, whichever state it was left in.
pub async fn records_expire_in_every_state<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    test.acquire("claimed").await;
    test.start("started").await;
    let free = test.start("released").await;
    test.apply(&free, Transition::Release { delay: test.delay() }).await;
    test.run_to_completion("completed", "r").await;
    test.run_to_pending_dead_letter("publishing").await;
    let pending = test.run_to_pending_dead_letter("pending").await;
    test.apply(&pending, immediate_release()).await;
    test.run_to_dead_letter("failed").await;
    let done = test.run_to_completion("forced", "r").await;
    test.store.force(&done.key, test.rules.retention).await.unwrap();
    test.assert_key_count(8).await;
    test.expire_records().await;
    for id in ["claimed", "started", "released", "completed", "publishing", "pending", "failed", "forced"] {
        assert_eq!(test.phase(id).await, "absent", "{id}");
    }
    assert_eq!(test.store.purge_expired(100).await.unwrap().removed, if test.counts_keys() { 8 } else { 0 });
    test.assert_key_count(0).await;
}

/// A purge deletes no more records than its limit, reports whether more remain, and deletes only expired records.
pub async fn purge_is_bounded<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    if !test.counts_keys() {
        return not_applicable();
    }
    for n in 0..10 {
        test.run_to_completion(&format!("old {n}"), "r").await;
    }
    test.expire_records().await;
    test.run_to_completion("young", "r").await;
    test.start("live").await;
    let mut removed = Vec::new();
    loop {
        let purged = test.store.purge_expired(4).await.unwrap();
        assert!(purged.removed <= 4);
        removed.push(purged.removed);
        if !purged.more {
            break;
        }
        assert!(removed.len() < 10, "the purge does not finish: {removed:?}");
    }
    assert_eq!(removed.iter().sum::<u64>(), 10);
    assert_eq!(test.store.purge_expired(4).await.unwrap(), einmal::Purged::default());
    assert_eq!(test.stats().await.keys, 2);
    expect_completed(test.claim("young").await);
    expect_in_progress(test.claim("live").await);
}

/// The retention starts at the last write, not at the claim. A late completion, failure or release is still retained
/// for the full period.
pub async fn retention_starts_at_the_last_write<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let ends =
        [("completed", completion("r")), ("released", immediate_release()), ("pending", rejection("no"))];
    let mut claims = Vec::new();
    for (id, _) in &ends {
        claims.push(test.start(id).await);
    }
    // The leases have expired, but the keys were not taken over.
    test.advance(test.rules.retention * 8 / 10).await;
    for (claim, (_, transition)) in claims.iter().zip(ends) {
        test.apply(claim, transition).await;
    }
    test.apply(&claims[2], immediate_release()).await;
    test.advance(test.rules.retention * 8 / 10).await;
    for (claim, phase) in claims.iter().zip(["completed", "released", "owed"]) {
        assert_eq!(test.phase(claim.key.id().as_str()).await, phase);
    }
    test.advance(test.rules.retention * 2 / 10).await;
    for claim in &claims {
        assert_eq!(test.phase(claim.key.id().as_str()).await, "absent", "{}", claim.key);
    }
}

/// An update extends a record's expiry, so a purge at the old expiry time does not delete it.
pub async fn purge_skips_a_record_that_was_updated<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let claim = test.start("m").await;
    test.apply(&claim, immediate_release()).await;
    test.advance(test.rules.retention / 2).await;
    test.run_to_completion("m", "r").await;
    test.advance(test.rules.retention * 6 / 10).await;
    test.store.purge_expired(100).await.unwrap();
    expect_completed(test.claim("m").await);
}

/// `expired_claims` lists claims whose lease has expired, up to a limit. It omits claims that are live, have ended or
/// were taken over.
pub async fn expired_claims_lists_only_expired_leases<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    for id in ["a", "b", "c", "taken over"] {
        test.start(id).await;
    }
    let released = test.start("released").await;
    test.apply(&released, immediate_release()).await;
    test.run_to_completion("done", "r").await;
    assert_eq!(test.store.expired_claims(10).await.unwrap(), []);
    test.expire_leases().await;
    test.start("taken over").await;
    test.start("live").await;
    let lapsed = test.store.expired_claims(10).await.unwrap();
    let ids: BTreeSet<&str> = lapsed.iter().map(|(key, _)| key.id().as_str()).collect();
    assert_eq!((ids, lapsed.len()), (BTreeSet::from(["a", "b", "c"]), 3));
    assert!(lapsed.iter().all(|(_, record)| record.phase_name() == "in_progress"));
    assert_eq!(test.store.expired_claims(2).await.unwrap().len(), 2);
}

/// The statistics count the records, and also the held claims if the store tracks them.
pub async fn stats_count_keys_and_claims<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    if !test.counts_keys() {
        return not_applicable();
    }
    let counts = async |keys, claims| {
        let stats = test.stats().await;
        assert_eq!((stats.keys, stats.claims.unwrap_or(claims)), (keys, claims));
    };
    counts(0, 0).await;
    let one = test.start("one").await;
    let two = test.start("two").await;
    test.run_to_completion("three", "r").await;
    counts(3, 2).await;
    test.apply(&one, immediate_release()).await;
    test.apply(&two, completion("r")).await;
    counts(3, 0).await;
    test.store.forget(&two.key).await.unwrap();
    counts(2, 0).await;
    test.start("one").await;
    counts(2, 1).await;
}
