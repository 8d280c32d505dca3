//! Rule 11: what ends when, and the purge.

use std::collections::BTreeSet;

use einmal::DedupStore;
use einmal::claim::{Counters, ForceAnswer, ForgetAnswer, Refusal, Stage, Standing, Verb};

use super::Harness;
use super::fixture::*;

/// An expired record is absent from the moment on, though no purge has met it; and not a moment earlier.
pub async fn expired_record_is_absent_before_purge<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let old = test.done("m", "r").await;
    test.advance(test.rules.retention * 9 / 10).await;
    completed(test.claim("m").await);
    test.advance(test.rules.retention / 10).await;
    assert_eq!(test.record("m").await, None);
    assert_eq!(test.refuse(&old, complete("r")).await, Refusal::Superseded);
    assert_eq!(test.store.forget(&old.key).await.unwrap(), ForgetAnswer::Absent);
    assert_eq!(test.store.force(&old.key, test.rules.retention).await.unwrap(), ForceAnswer::Absent);
    let claim = test.acquire("m").await;
    assert_eq!((claim.stage.clone(), claim.counters, claim.attempt()), (Stage::Run, Counters::default(), 1));
    assert!(claim.first_at > old.first_at);
}

/// After its retention an operation is new in every way: its counters and its content are forgotten too.
pub async fn expired_history_is_forgotten<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let claim = acquired(test.send(test.with_content("m", "mine")).await);
    test.apply(&claim, retry(test.delay())).await;
    test.expire_records().await;
    let claim = acquired(test.send(test.with_content("m", "other")).await);
    assert_eq!(claim.counters, Counters::default());
}

/// A live claim never ends by its retention: the lease alone counts, also when it is the longer of the two.
pub async fn live_claim_never_expires<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let mut request = test.starting("m");
    request.rules.retention = test.rules.lease / 10;
    let claim = acquired(test.send(request).await);
    for _ in 0..4 {
        test.advance(test.rules.lease / 2).await;
        in_progress(test.claim("m").await);
        test.store.purge_expired(100).await.unwrap();
        in_progress(test.claim("m").await);
        assert!(test.record("m").await.is_some());
        assert_eq!(test.apply(&claim, Verb::Renew).await, Standing::Held);
    }
    assert_eq!(test.apply(&claim, complete("r")).await, Standing::Completed);
}

/// Released, lapsed and owed records end at their last touch plus retention; each attempt to publish
/// touches, so that a dead letter that can't be published is not lost while it is tried.
pub async fn unfinished_records_expire_after_their_last_update<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let step = test.rules.retention * 6 / 10;
    let free = test.start("released").await;
    test.apply(&free, release()).await;
    test.start("lapsed").await;
    let pending = test.pending_dead_letter("owed").await;
    test.apply(&pending, release()).await;
    for touched in 0..3 {
        test.advance(step).await;
        for id in ["released", "lapsed", "owed"] {
            assert!(test.record(id).await.is_some(), "{id}, touched {touched} times");
            let claim = test.acquire(id).await;
            assert_eq!(matches!(claim.stage, Stage::DeadLetter(_)), id == "owed");
            if id != "lapsed" {
                test.apply(&claim, release()).await;
            }
        }
    }
    test.expire_records().await;
    for id in ["released", "lapsed", "owed"] {
        assert_eq!(test.phase(id).await, "absent", "{id}");
    }
}

/// Whatever state a key is left in, its record ends and is purged.
pub async fn records_expire_in_every_state<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    test.acquire("claimed").await;
    test.start("started").await;
    let free = test.start("released").await;
    test.apply(&free, Verb::Release { delay: test.delay() }).await;
    test.done("completed", "r").await;
    test.pending_dead_letter("owing").await;
    let pending = test.pending_dead_letter("owed").await;
    test.apply(&pending, release()).await;
    test.dead_lettered("failed").await;
    let done = test.done("forced", "r").await;
    test.store.force(&done.key, test.rules.retention).await.unwrap();
    test.assert_key_count(8).await;
    test.expire_records().await;
    for id in ["claimed", "started", "released", "completed", "owing", "owed", "failed", "forced"] {
        assert_eq!(test.phase(id).await, "absent", "{id}");
    }
    assert_eq!(test.store.purge_expired(100).await.unwrap().removed, if test.counts_keys() { 8 } else { 0 });
    test.assert_key_count(0).await;
}

/// A purge takes away as many as it is told to, says whether there are more, and touches nothing that has
/// not expired.
pub async fn purge_is_bounded<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    if !test.counts_keys() {
        return;
    }
    for n in 0..10 {
        test.done(&format!("old {n}"), "r").await;
    }
    test.expire_records().await;
    test.done("young", "r").await;
    test.start("live").await;
    let mut removed = Vec::new();
    loop {
        let purged = test.store.purge_expired(4).await.unwrap();
        assert!(purged.removed <= 4);
        removed.push(purged.removed);
        if !purged.more {
            break;
        }
        assert!(removed.len() < 10, "it never ends: {removed:?}");
    }
    assert_eq!(removed.iter().sum::<u64>(), 10);
    assert_eq!(test.store.purge_expired(4).await.unwrap(), einmal::Purged::default());
    assert_eq!(test.stats().await.keys, 2);
    completed(test.claim("young").await);
    in_progress(test.claim("live").await);
}

/// Retention counts from the settle, not from the claim: an outcome, a failure and a release are remembered
/// for their whole retention, however late in it they came.
pub async fn retention_starts_at_the_last_write<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let ends = [("completed", complete("r")), ("released", release()), ("owed", reject("no"))];
    let mut claims = Vec::new();
    for (id, _) in &ends {
        claims.push(test.start(id).await);
    }
    // Late, but nobody has taken them over.
    test.advance(test.rules.retention * 8 / 10).await;
    for (claim, (_, verb)) in claims.iter().zip(ends) {
        test.apply(claim, verb).await;
    }
    test.apply(&claims[2], release()).await;
    test.advance(test.rules.retention * 8 / 10).await;
    for (claim, phase) in claims.iter().zip(["completed", "released", "owed"]) {
        assert_eq!(test.phase(claim.key.id().as_str()).await, phase);
    }
    test.advance(test.rules.retention * 2 / 10).await;
    for claim in &claims {
        assert_eq!(test.phase(claim.key.id().as_str()).await, "absent", "{}", claim.key);
    }
}

/// Touching a record moves its end: a purge at the old one leaves it.
pub async fn purge_skips_a_record_that_was_updated<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let claim = test.start("m").await;
    test.apply(&claim, release()).await;
    test.advance(test.rules.retention / 2).await;
    test.done("m", "r").await;
    test.advance(test.rules.retention * 6 / 10).await;
    test.store.purge_expired(100).await.unwrap();
    completed(test.claim("m").await);
}

/// Lapsed claims that nobody has taken over can be listed, up to a limit; live, ended and taken-over ones
/// are not among them.
pub async fn expired_claims_lists_only_expired_leases<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    for id in ["a", "b", "c", "taken over"] {
        test.start(id).await;
    }
    let released = test.start("released").await;
    test.apply(&released, release()).await;
    test.done("done", "r").await;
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

/// The gauges count: records, and where it is known claims held.
pub async fn stats_count_keys_and_claims<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    if !test.counts_keys() {
        return;
    }
    let counts = async |keys, claims| {
        let stats = test.stats().await;
        assert_eq!((stats.keys, stats.claims.unwrap_or(claims)), (keys, claims));
    };
    counts(0, 0).await;
    let one = test.start("one").await;
    let two = test.start("two").await;
    test.done("three", "r").await;
    counts(3, 2).await;
    test.apply(&one, release()).await;
    test.apply(&two, complete("r")).await;
    counts(3, 0).await;
    test.store.forget(&two.key).await.unwrap();
    counts(2, 0).await;
    test.start("one").await;
    counts(2, 1).await;
}
