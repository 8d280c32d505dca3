//! Where only repeats come, keys are read without a script. That answers as the script would.

use std::path::Path;

use einmal::StoreErrorKind::Unavailable;
use einmal::claim::{ClaimAnswer, ClaimRequest};
use einmal::{DedupStore, DedupStoreExt, Fingerprint};
use einmal_redis::RedisStore;

use crate::common::{Node, request};
use crate::tools::{STALLS, acquired, claim, completing, finish, is_done, name, refused};

on_both!(
    what_is_no_repeat_is_still_claimed_or_refused,
    a_repeat_still_waits_for_the_sync_of_what_it_reads,
    a_replica_still_answers_no_repeat,
);

/// Until the store reads first. It has seen a sync by then.
async fn repeat_often(store: &RedisStore) {
    if let ClaimAnswer::Acquired(claim) = store.claim(request("done")).await.unwrap() {
        store.complete(&claim, None).await.unwrap();
        finish(store, "later").await;
    }
    for _ in 0..20 {
        assert!(is_done(store, "done").await);
    }
}

/// How many scripts have read keys, by the server's count.
async fn reads_by_scripts(node: &Node, store: &RedisStore) -> usize {
    node.ask::<()>("CONFIG SET slowlog-log-slower-than 0").await;
    assert!(is_done(store, "done").await);
    let log: redis::Value = node.ask("SLOWLOG GET -1").await;
    // Twice by a script: as its key, and in its `MGET`.
    format!("{log:?}").matches(&name("done")).count() - 1
}

async fn what_is_no_repeat_is_still_claimed_or_refused(program: &Path) {
    let node = Node::start(program, &[]);
    let store = node.store().await;
    let with = |body: &str| ClaimRequest {
        fingerprint: Some(Fingerprint::raw(Some(body.as_bytes()))),
        ..request("printed")
    };
    store.complete(&acquired(store.claim(with("one")).await), None).await.unwrap();
    claim(&store, "held").await;

    repeat_often(&store).await;
    assert_eq!(reads_by_scripts(&node, &store).await, 0);
    let new = claim(&store, "new").await;
    assert!(store.get(&new.key).await.unwrap().is_some());

    repeat_often(&store).await;
    assert!(matches!(store.claim(with("other")).await, Ok(ClaimAnswer::Conflict)));

    repeat_often(&store).await;
    let in_order = ["held", "done"].map(|id| ClaimRequest { group: Some(0), ..request(id) });
    let answers = store.claim_many(in_order.into()).await;
    assert!(matches!(answers[..], [Ok(ClaimAnswer::InProgress { .. }), Ok(ClaimAnswer::Behind)]));
}

async fn a_repeat_still_waits_for_the_sync_of_what_it_reads(program: &Path) {
    let node = Node::start(program, &[STALLS]);
    let (writer, copy) = (node.store().await, node.store().await);
    repeat_often(&copy).await;
    node.stall().await;
    let outcome = completing(&writer, &claim(&writer, "a").await);
    assert!(node.holds_up(&outcome, 1).await);
    let repeat = tokio::spawn(async move { is_done(&copy, "a").await });
    assert!(node.holds_up(&repeat, 2).await);
    node.sync_again().await;
    assert!(repeat.await.unwrap());
}

async fn a_replica_still_answers_no_repeat(program: &Path) {
    let (primary, node) = (Node::start(program, &[]), Node::start(program, &[]));
    finish(&primary.store().await, "a").await;
    let store = node.store().await;
    repeat_often(&store).await;
    node.follow(&primary).await;
    refused(store.claim(request("a")).await, Unavailable, "replica");
}

/// On one thread both calls wait together, and go as one run of the script.
#[test]
fn groups_of_two_callers_in_one_run_are_apart() {
    crate::tools::run(einmal_services::redis::Flavour::Redis, async |program| {
        let node = Node::start(program, &[]);
        let store = node.store().await;
        claim(&store, "held").await;
        let first_of_group = |id| store.claim(ClaimRequest { group: Some(0), ..request(id) });
        let (held, new) = tokio::join!(first_of_group("held"), first_of_group("new"));
        assert!(matches!(held, Ok(ClaimAnswer::InProgress { .. })));
        acquired(new);
    });
}
