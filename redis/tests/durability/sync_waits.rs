//! Tests for which calls wait for the disk sync, and which do not.

use std::path::Path;
use std::time::Duration;

use einmal::claim::{SettleAnswer, Standing};
use einmal::store::queue::QueueStore;
use einmal::{DedupStore, DedupStoreExt};
use einmal_redis::RedisStore;
use einmal_services::redis::Flavour;
use einmal_services::wait::until_async;
use tokio::task::JoinHandle;

use crate::common::{Node, key};
use crate::disk::{OnDisk, has_loop_devices};
use crate::helpers::{
    COMPLETED, HIDDEN_CONFIG, WAIT_TIMEOUT, accept_request, claim, claim_and_complete, claim_and_release,
    connect, is_completed, retry_while_unavailable, spawn_completion,
};
use crate::proxy::{CommandAction, Proxy};

on_redis_and_valkey!(
    disconnect_before_waitaof_is_not_treated_as_a_sync,
    retried_outcome_is_not_confirmed_and_then_lost_in_a_power_cut,
    duplicate_waits_for_the_sync_of_the_outcome_that_it_reads,
    duplicate_does_not_wait_for_an_outcome_known_to_be_durable,
    duplicate_waits_for_the_sync_after_the_clock_was_set_back,
    accepted_work_is_not_visible_before_its_sync,
    durability_wait_that_times_out_is_an_error,
    slow_sync_delays_neither_claims_nor_renewals,
);

fn spawn_duplicate(store: &RedisStore, id: &'static str) -> JoinHandle<bool> {
    let store = store.clone();
    tokio::spawn(async move { is_completed(&store, id).await })
}

fn spawn_get(store: &RedisStore, id: &'static str) -> JoinHandle<bool> {
    let store = store.clone();
    tokio::spawn(async move { store.get(&key(id)).await.unwrap().is_some() })
}

/// Writes the outcome of `a` without a sync, and cuts its connection before `WAITAOF`. The store reconnects
/// through the returned proxy.
async fn cut_before_the_wait(node: &Node) -> (Proxy, JoinHandle<SettleAnswer>) {
    let (proxy, store) = Proxy::start(node).await;
    let claim = claim(&store, "a").await;
    node.stop_syncs().await;
    let (stopped, outcome) = (proxy.stop_at("WAITAOF", 0), spawn_completion(&store, &claim));
    let stopped = stopped.await.unwrap();
    until_async("the outcome to be written", WAIT_TIMEOUT, async || node.has_outcome("a").await).await;
    stopped.send(CommandAction::Cut).unwrap();
    (proxy, outcome)
}

async fn disconnect_before_waitaof_is_not_treated_as_a_sync(program: &Path) {
    let node = Node::start(program, &[HIDDEN_CONFIG]);
    let (_proxy, outcome) = cut_before_the_wait(&node).await;
    assert!(node.blocks(&outcome, 1).await);
    node.resume_syncs().await;
    assert_eq!(outcome.await.unwrap(), COMPLETED);
}

async fn retried_outcome_is_not_confirmed_and_then_lost_in_a_power_cut(program: &Path) {
    if !has_loop_devices() {
        return;
    }
    let mut node = Node::on_disk(program, &[HIDDEN_CONFIG]);
    let (_proxy, outcome) = cut_before_the_wait(&node).await;
    node.blocks(&outcome, 1).await;
    node.cut_power();
    node.server.start().unwrap();
    assert_eq!(outcome.await.unwrap(), COMPLETED);
    assert!(is_completed(&node.store().await, "a").await);
}

async fn duplicate_waits_for_the_sync_of_the_outcome_that_it_reads(program: &Path) {
    let node = Node::start(program, &[HIDDEN_CONFIG]);
    let (writer, reader, tool) = (node.store().await, node.store().await, node.store().await);
    // One reader has already seen a sync, and the other has not.
    claim_and_complete(&reader, "before").await;
    node.stop_syncs().await;
    let outcome = spawn_completion(&writer, &claim(&writer, "a").await);
    assert!(node.blocks(&outcome, 1).await);
    let duplicate = spawn_duplicate(&reader, "a");
    assert!(node.blocks(&duplicate, 2).await);
    let get = spawn_get(&tool, "a");
    assert!(node.blocks(&get, 3).await);
    node.resume_syncs().await;
    assert!(duplicate.await.unwrap() && get.await.unwrap());
}

async fn duplicate_does_not_wait_for_an_outcome_known_to_be_durable(program: &Path) {
    let node = Node::start(program, &[HIDDEN_CONFIG]);
    let (writer, reader) = (node.store().await, node.store().await);
    claim_and_complete(&writer, "a").await;
    claim_and_complete(&writer, "b").await;
    assert!(is_completed(&reader, "b").await);
    node.stop_syncs().await;
    for id in ["a", "b"] {
        let duplicate = spawn_duplicate(&reader, id);
        assert!(!node.blocks(&duplicate, 1).await);
        assert!(duplicate.await.unwrap());
    }
}

async fn duplicate_waits_for_the_sync_after_the_clock_was_set_back(program: &Path) {
    let Some(node) = Node::with_fake_clock(program, "+0") else { return };
    let (writer, reader) = (node.store().await, node.store().await);
    claim_and_complete(&reader, "before").await;
    node.move_clock("-3600").await;
    node.query::<()>("CONFIG SET appendfsync no").await;
    let outcome = spawn_completion(&writer, &claim(&writer, "a").await);
    assert!(node.blocks(&outcome, 1).await);
    assert!(node.blocks(&spawn_duplicate(&reader, "a"), 2).await);
}

/// This also holds for a key whose record was created before the last sync.
async fn accepted_work_is_not_visible_before_its_sync(program: &Path) {
    let node = Node::start(program, &[HIDDEN_CONFIG]);
    let (writer, new_reader, old_reader) = (node.store().await, node.store().await, node.store().await);
    claim_and_release(&writer, "old").await;
    claim_and_complete(&new_reader, "one").await;
    claim_and_complete(&old_reader, "two").await;
    node.stop_syncs().await;
    let accepted =
        tokio::spawn(async move { writer.accept(vec![accept_request("new"), accept_request("old")]).await });
    assert!(node.blocks(&accepted, 1).await);
    let new = spawn_get(&new_reader, "new");
    assert!(node.blocks(&new, 2).await);
    let old = spawn_get(&old_reader, "old");
    assert!(node.blocks(&old, 3).await);
    node.resume_syncs().await;
    assert!(accepted.await.unwrap().is_ok() && new.await.unwrap() && old.await.unwrap());
}

async fn durability_wait_that_times_out_is_an_error(program: &Path) {
    let node = Node::start(program, &[HIDDEN_CONFIG]);
    let claim = claim(&node.store().await, "a").await;
    node.stop_syncs().await;
    for (replicas, expected) in [(0, "has not synced a write"), (1, "0 replicas")] {
        let config = node.config().timeout(Duration::from_millis(200)).wait_for_replicas(replicas);
        let impatient = retry_while_unavailable(|| connect(config.clone())).await.unwrap();
        // On a busy machine, a different timeout can fire first.
        until_async("the durability wait to time out", WAIT_TIMEOUT, async || {
            impatient.complete(&claim, None).await.unwrap_err().to_string().contains(expected)
        })
        .await;
        node.resume_syncs().await;
    }
}

async fn slow_sync_delays_neither_claims_nor_renewals(program: &Path) {
    let node = Node::start(program, &[HIDDEN_CONFIG]);
    let store = node.store().await;
    node.stop_syncs().await;
    let outcome = spawn_completion(&store, &claim(&store, "a").await);
    assert!(node.blocks(&outcome, 1).await);
    let other = claim(&store, "b").await;
    assert_eq!(store.renew(&other).await.unwrap(), SettleAnswer::Applied(Standing::Held));
    assert!(node.blocks(&outcome, 1).await);
}

/// In the same pipeline as its writes, `WAITAOF` would sleep until Redis 7.2's next tick.
#[tokio::test]
async fn waitaof_is_not_sent_before_its_writes_are_acknowledged() {
    let Some(program) = Flavour::Redis.program_or_skip() else { return };
    let node = Node::start(&program, &[]);
    let store = node.store().await;
    let claim = claim(&store, "a").await;
    node.query::<()>("CLIENT PAUSE 600000 WRITE").await;
    let outcome = spawn_completion(&store, &claim);
    until_async("the write to be paused", WAIT_TIMEOUT, async || node.info("blocked_clients").await == "1")
        .await;
    let clients: String = node.query("CLIENT LIST").await;
    let paused = clients.lines().find(|client| client.contains(" flags=b ")).unwrap();
    assert!(paused.contains(" qbuf=0 "), "{paused}");
    node.query::<()>("CLIENT UNPAUSE").await;
    assert_eq!(outcome.await.unwrap(), COMPLETED);
}
