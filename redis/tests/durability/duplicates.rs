//! Tests for the read-first path, which reads keys without a script during a streak of duplicates. It must give the
//! same responses as the script.

use std::path::Path;

use einmal::StoreErrorKind::Unavailable;
use einmal::claim::{ClaimAnswer, ClaimRequest};
use einmal::{DedupStore, DedupStoreExt, Fingerprint};
use einmal_redis::RedisStore;

use crate::common::{Node, request};
use crate::helpers::{
    HIDDEN_CONFIG, acquired, assert_refused, claim, claim_and_complete, is_completed, record_name,
    spawn_completion,
};

on_redis_and_valkey!(
    read_first_path_still_handles_keys_that_are_not_duplicates,
    read_first_path_waits_for_the_sync_of_an_outcome,
    read_first_path_is_refused_by_a_replica,
);

/// The ID, time, duration, command, client address and client name.
type SlowLogEntry = (u64, u64, u64, Vec<Vec<u8>>, String, String);

/// Claims duplicates until the store switches to reading first. By then the store has also seen a sync.
async fn claim_many_duplicates(store: &RedisStore) {
    if let ClaimAnswer::Acquired(claim) = store.claim(request("done")).await.unwrap() {
        store.complete(&claim, None).await.unwrap();
        claim_and_complete(store, "later").await;
    }
    for _ in 0..20 {
        assert!(is_completed(store, "done").await);
    }
}

/// Claims a duplicate, and returns a count from the server's slow log that is zero unless a script read the key.
async fn reads_by_scripts(node: &Node, store: &RedisStore) -> usize {
    node.query::<()>("CONFIG SET slowlog-log-slower-than 0").await;
    assert!(is_completed(store, "done").await);
    let log: Vec<SlowLogEntry> = node.query("SLOWLOG GET -1").await;
    let commands: Vec<_> = log.into_iter().map(|entry| entry.3).collect();
    assert!(commands.contains(&vec!["MGET".into(), record_name("done").into()]));
    // The script of a plain read only returns the time, so it has no arguments after its key.
    commands.iter().filter(|words| words[0] == b"EVALSHA" && words.len() > 4).count()
}

async fn read_first_path_still_handles_keys_that_are_not_duplicates(program: &Path) {
    let node = Node::start(program, &[]);
    let store = node.store().await;
    let with = |body: &str| ClaimRequest {
        fingerprint: Some(Fingerprint::raw(Some(body.as_bytes()))),
        ..request("printed")
    };
    store.complete(&acquired(store.claim(with("one")).await), None).await.unwrap();
    claim(&store, "held").await;

    claim_many_duplicates(&store).await;
    assert_eq!(reads_by_scripts(&node, &store).await, 0);
    let new = claim(&store, "new").await;
    assert!(store.get(&new.key).await.unwrap().is_some());

    claim_many_duplicates(&store).await;
    assert!(matches!(store.claim(with("other")).await, Ok(ClaimAnswer::Conflict)));

    claim_many_duplicates(&store).await;
    let in_order = ["held", "done"].map(|id| ClaimRequest { group: Some(0), ..request(id) });
    let responses = store.claim_many(in_order.into()).await;
    assert!(matches!(responses[..], [Ok(ClaimAnswer::InProgress { .. }), Ok(ClaimAnswer::Behind)]));
}

async fn read_first_path_waits_for_the_sync_of_an_outcome(program: &Path) {
    let node = Node::start(program, &[HIDDEN_CONFIG]);
    let (writer, reader) = (node.store().await, node.store().await);
    claim_many_duplicates(&reader).await;
    node.stop_syncs().await;
    let outcome = spawn_completion(&writer, &claim(&writer, "a").await);
    assert!(node.blocks(&outcome, 1).await);
    let duplicate = tokio::spawn(async move { is_completed(&reader, "a").await });
    assert!(node.blocks(&duplicate, 2).await);
    node.resume_syncs().await;
    assert!(duplicate.await.unwrap());
}

async fn read_first_path_is_refused_by_a_replica(program: &Path) {
    let (primary, node) = (Node::start(program, &[]), Node::start(program, &[]));
    claim_and_complete(&primary.store().await, "a").await;
    let store = node.store().await;
    claim_many_duplicates(&store).await;
    node.follow(&primary).await;
    assert_refused(store.claim(request("a")).await, Unavailable, "replica");
}

/// On a single thread, both calls are queued together and merged into one script run.
#[test]
fn groups_of_two_callers_in_one_script_run_are_independent() {
    crate::helpers::run(einmal_services::redis::Flavour::Redis, async |program| {
        let node = Node::start(program, &[]);
        let store = node.store().await;
        claim(&store, "held").await;
        let first_of_group = |id| store.claim(ClaimRequest { group: Some(0), ..request(id) });
        let (held, new) = tokio::join!(first_of_group("held"), first_of_group("new"));
        assert!(matches!(held, Ok(ClaimAnswer::InProgress { .. })));
        acquired(new);
    });
}
