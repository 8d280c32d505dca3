//! Who waits for the disk, and who does not.

use std::path::Path;
use std::time::Duration;

use einmal::claim::{SettleAnswer, Standing};
use einmal::store::queue::QueueStore;
use einmal::{DedupStore, DedupStoreExt};
use einmal_redis::RedisStore;
use einmal_services::redis::Flavour;
use tokio::task::JoinHandle;

use crate::common::{Node, key};
use crate::disk::has_loop_devices;
use crate::proxy::{Fate, Proxy};
use crate::tools::{
    COMPLETED, STALLS, claim, completing, connect, finish, give_back, is_done, patiently, to_accept, until,
};

on_both!(
    a_cut_before_the_wait_is_not_taken_for_a_sync,
    an_outcome_sent_again_is_never_answered_and_lost,
    a_copy_waits_for_the_sync_of_what_it_reads,
    a_copy_does_not_wait_for_what_was_vouched_for,
    a_copy_waits_though_the_clock_was_set_back,
    accepted_work_is_not_shown_before_its_sync,
    a_wait_that_ends_at_its_limit_is_an_error,
    a_slow_sync_delays_no_claim_and_no_renewal,
);

fn repeating(store: &RedisStore, id: &'static str) -> JoinHandle<bool> {
    let store = store.clone();
    tokio::spawn(async move { is_done(&store, id).await })
}

fn getting(store: &RedisStore, id: &'static str) -> JoinHandle<bool> {
    let store = store.clone();
    tokio::spawn(async move { store.get(&key(id)).await.unwrap().is_some() })
}

/// The outcome of `a` is written and not synced, and its connection has ended before `WAITAOF`.
async fn cut_before_the_wait(node: &Node) -> JoinHandle<SettleAnswer> {
    let (proxy, store) = Proxy::before(node).await;
    let claim = claim(&store, "a").await;
    node.stall().await;
    let (stopped, outcome) = (proxy.stop_at("WAITAOF", 0), completing(&store, &claim));
    let stopped = stopped.await.unwrap();
    until(async || node.has_outcome("a").await).await;
    stopped.send(Fate::Cut).unwrap();
    outcome
}

async fn a_cut_before_the_wait_is_not_taken_for_a_sync(program: &Path) {
    let node = Node::start(program, &[STALLS]);
    let outcome = cut_before_the_wait(&node).await;
    assert!(node.holds_up(&outcome, 1).await);
    node.sync_again().await;
    assert_eq!(outcome.await.unwrap(), COMPLETED);
}

async fn an_outcome_sent_again_is_never_answered_and_lost(program: &Path) {
    if !has_loop_devices() {
        return;
    }
    let mut node = Node::on_disk(program, &[STALLS]);
    let outcome = cut_before_the_wait(&node).await;
    node.holds_up(&outcome, 1).await;
    node.cut_power();
    node.server.start().unwrap();
    assert_eq!(outcome.await.unwrap(), COMPLETED);
    assert!(is_done(&node.store().await, "a").await);
}

async fn a_copy_waits_for_the_sync_of_what_it_reads(program: &Path) {
    let node = Node::start(program, &[STALLS]);
    let (writer, copy, tool) = (node.store().await, node.store().await, node.store().await);
    // One reader has seen a sync, the other none.
    finish(&copy, "before").await;
    node.stall().await;
    let outcome = completing(&writer, &claim(&writer, "a").await);
    assert!(node.holds_up(&outcome, 1).await);
    let repeat = repeating(&copy, "a");
    assert!(node.holds_up(&repeat, 2).await);
    let look = getting(&tool, "a");
    assert!(node.holds_up(&look, 3).await);
    node.sync_again().await;
    assert!(repeat.await.unwrap() && look.await.unwrap());
}

async fn a_copy_does_not_wait_for_what_was_vouched_for(program: &Path) {
    let node = Node::start(program, &[STALLS]);
    let (writer, copy) = (node.store().await, node.store().await);
    finish(&writer, "a").await;
    finish(&writer, "b").await;
    assert!(is_done(&copy, "b").await);
    node.stall().await;
    for id in ["a", "b"] {
        let repeat = repeating(&copy, id);
        assert!(!node.holds_up(&repeat, 1).await);
        assert!(repeat.await.unwrap());
    }
}

async fn a_copy_waits_though_the_clock_was_set_back(program: &Path) {
    let Some(node) = Node::at(program, "+0") else { return };
    let (writer, copy) = (node.store().await, node.store().await);
    finish(&copy, "before").await;
    node.move_clock("-3600").await;
    node.ask::<()>("CONFIG SET appendfsync no").await;
    let outcome = completing(&writer, &claim(&writer, "a").await);
    assert!(node.holds_up(&outcome, 1).await);
    assert!(node.holds_up(&repeating(&copy, "a"), 2).await);
}

/// Also where its record is older than the last sync.
async fn accepted_work_is_not_shown_before_its_sync(program: &Path) {
    let node = Node::start(program, &[STALLS]);
    let (writer, of_new, of_old) = (node.store().await, node.store().await, node.store().await);
    give_back(&writer, "old").await;
    finish(&of_new, "one").await;
    finish(&of_old, "two").await;
    node.stall().await;
    let accepted = tokio::spawn(async move { writer.accept(vec![to_accept("new"), to_accept("old")]).await });
    assert!(node.holds_up(&accepted, 1).await);
    let new = getting(&of_new, "new");
    assert!(node.holds_up(&new, 2).await);
    let old = getting(&of_old, "old");
    assert!(node.holds_up(&old, 3).await);
    node.sync_again().await;
    assert!(accepted.await.unwrap().is_ok() && new.await.unwrap() && old.await.unwrap());
}

async fn a_wait_that_ends_at_its_limit_is_an_error(program: &Path) {
    let node = Node::start(program, &[STALLS]);
    let claim = claim(&node.store().await, "a").await;
    node.stall().await;
    for (replicas, words) in [(0, "has not synced a write"), (1, "0 replicas")] {
        let config = node.config().timeout(Duration::from_millis(200)).wait_for_replicas(replicas);
        let hasty = patiently(|| connect(config.clone())).await.unwrap();
        // On a busy machine another limit can come first.
        until(async || hasty.complete(&claim, None).await.unwrap_err().to_string().contains(words)).await;
        node.sync_again().await;
    }
}

async fn a_slow_sync_delays_no_claim_and_no_renewal(program: &Path) {
    let node = Node::start(program, &[STALLS]);
    let store = node.store().await;
    node.stall().await;
    let outcome = completing(&store, &claim(&store, "a").await);
    assert!(node.holds_up(&outcome, 1).await);
    let other = claim(&store, "b").await;
    assert_eq!(store.renew(&other).await.unwrap(), SettleAnswer::Applied(Standing::Held));
    assert!(node.holds_up(&outcome, 1).await);
}

/// Else Redis 7.2 lets it sleep until its next tick.
#[tokio::test]
async fn the_wait_is_not_sent_before_its_writes_are_answered() {
    let Some(program) = Flavour::Redis.program_or_skip() else { return };
    let node = Node::start(&program, &[]);
    let store = node.store().await;
    let claim = claim(&store, "a").await;
    node.ask::<()>("CLIENT PAUSE 600000 WRITE").await;
    let outcome = completing(&store, &claim);
    until(async || node.info("blocked_clients").await == "1").await;
    let clients: String = node.ask("CLIENT LIST").await;
    let paused = clients.lines().find(|client| client.contains(" flags=b ")).unwrap();
    assert!(paused.contains(" qbuf=0 "), "{paused}");
    node.ask::<()>("CLIENT UNPAUSE").await;
    assert_eq!(outcome.await.unwrap(), COMPLETED);
}
