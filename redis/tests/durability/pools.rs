//! Tests for what pools, cancellation and rescheduling cost, leave behind and wait for.

use std::path::Path;
use std::time::Duration;

use einmal::StoreErrorKind;
use einmal::claim::Token;
use einmal::store::queue::{
    AcceptRequest, AmendRequest, Amendment, Entry, EntryId, Handover, HandoverKind, HandoverResponse,
    History, InOrderQueue, QueueName, QueueStore, Take, Taken, Verdict, Wake,
};
use einmal_redis::RedisStore;

use crate::common::Node;
use crate::helpers::{HIDDEN_CONFIG, accept_request, record_name};
use crate::proxy::Proxy;

on_redis_and_valkey!(
    pooled_take_waits_for_the_sync_of_its_entries,
    repeated_handover_waits_for_the_sync_of_the_first,
    full_server_refuses_only_new_handovers,
    thousands_of_keys_are_woken_except_the_postponed,
    pooled_calls_do_not_read_the_backlog,
    entries_finished_by_shard_leave_nothing_behind,
    cancellation_with_a_lost_reply_reports_success,
);

const HOUR: Duration = Duration::from_secs(3600);
const CANCEL: Amendment = Amendment::Cancel { retention: HOUR };
const WORKER: Token = Token::from_bytes([1; 16]);

fn queue() -> QueueName {
    accept_request("any").entry.queue
}

fn delayed(id: &str, delay: Duration) -> AcceptRequest {
    let mut request = accept_request(id);
    request.entry.delay = delay;
    request
}

fn up_to(limit: usize) -> Take {
    Take { queue: queue(), shards: Vec::new(), skip: Vec::new(), limit, bytes: usize::MAX }
}

async fn join_and_take(store: &RedisStore) -> Vec<Taken> {
    store.join_pool(WORKER, &queue(), HOUR).await.unwrap();
    store.take_in_order(WORKER, up_to(10)).await.unwrap().entries
}

async fn amend(store: &RedisStore, id: &str, amendment: Amendment) {
    let AcceptRequest { key, entry, .. } = accept_request(id);
    let request = AmendRequest { key, queue: entry.queue, id: entry.id, order: entry.order, amendment };
    assert!(store.amend(request).await.unwrap(), "{id}");
}

/// Calls every script for pools and amendments, on an empty queue.
pub(crate) async fn use_pool(store: &RedisStore) {
    store.accept(vec![delayed("pooled", HOUR)]).await.unwrap();
    amend(store, "pooled", Amendment::Reschedule { delay: Duration::ZERO }).await;
    let Taken { place, history, .. } = join_and_take(store).await.remove(0);
    store.finish_pooled(&queue(), vec![(place, Verdict::Wait { delay: HOUR, history })]).await.unwrap();
    amend(store, "pooled", CANCEL).await;
    store.join_pool(WORKER, &queue(), Duration::ZERO).await.unwrap();
}

async fn pooled_take_waits_for_the_sync_of_its_entries(program: &Path) {
    let node = Node::start(program, &[HIDDEN_CONFIG]);
    let (producer, worker) = (node.store().await, node.store().await);
    node.stop_syncs().await;
    let accepted = tokio::spawn(async move { producer.accept(vec![accept_request("a")]).await });
    assert!(node.blocks(&accepted, 1).await);
    // Without a membership, no reservation is stored, whose write would also wait for the sync.
    let taken = tokio::spawn(async move { worker.take_in_order(WORKER, up_to(1)).await.unwrap().entries });
    assert!(node.blocks(&taken, 2).await);
    node.resume_syncs().await;
    assert_eq!(taken.await.unwrap().len(), 1);
}

fn handover(order: u32) -> Handover {
    let mut request = accept_request(&order.to_string());
    (request.entry.id, request.entry.order) =
        (EntryId::from_bytes(u128::from(order).to_be_bytes()), order.into());
    let history = History { failures: order, postponed: order % 2, last_error: None };
    Handover { request, kind: HandoverKind::Retry, delay: HOUR, history }
}

async fn repeated_handover_waits_for_the_sync_of_the_first(program: &Path) {
    let node = Node::start(program, &[HIDDEN_CONFIG]);
    let (one, other) = (node.store().await, node.store().await);
    node.stop_syncs().await;
    let stored = tokio::spawn(async move { one.hand_over(vec![handover(1)]).await });
    assert!(node.blocks(&stored, 1).await);
    let known = tokio::spawn(async move { other.hand_over(vec![handover(1)]).await.unwrap() });
    assert!(node.blocks(&known, 2).await);
    node.resume_syncs().await;
    assert_eq!(known.await.unwrap(), [HandoverResponse::Known]);
}

async fn full_server_refuses_only_new_handovers(program: &Path) {
    let node = Node::start(program, &[]);
    let store = node.store().await;
    store.hand_over(vec![handover(0)]).await.unwrap();
    node.query::<()>("CONFIG SET maxmemory 1").await;
    assert_eq!(store.hand_over(vec![handover(0)]).await.unwrap(), [HandoverResponse::Known]);
    assert_eq!(store.hand_over(vec![handover(2)]).await.unwrap_err().kind(), StoreErrorKind::Full);
    assert_eq!(store.wake(&queue(), Wake::Soonest(9)).await.unwrap(), 1);
    assert_eq!(store.take_in_order(WORKER, up_to(9)).await.unwrap().entries.len(), 1);
}

async fn thousands_of_keys_are_woken_except_the_postponed(program: &Path) {
    let node = Node::start(program, &[]);
    let store = node.store().await;
    store.hand_over((0..2200).map(handover).collect()).await.unwrap();
    assert_eq!(store.wake(&queue(), Wake::Soonest(usize::MAX)).await.unwrap(), 1100);
    assert_eq!(store.wake(&queue(), Wake::Keys((0..2200).collect())).await.unwrap(), 1100);
}

/// Rewrites a record to the stored form without a hint.
async fn remove_hint(node: &Node, id: &str) {
    let record: Vec<u8> = node.run(redis::cmd("GET").arg(record_name(id))).await;
    node.run::<()>(redis::cmd("SET").arg(record_name(id)).arg(&record[..107])).await;
}

async fn pooled_calls_do_not_read_the_backlog(program: &Path) {
    let node = Node::start(program, &[]);
    let store = node.store().await;
    // All entries are in one shard, so this is what a call would find in a queue of 200,000.
    for delay in [Duration::ZERO, HOUR] {
        let with_own_key = |number: u64| Entry { order: number << 16, ..delayed("backlog", delay).entry };
        store.push((1..=12_500).map(with_own_key).collect()).await.unwrap();
    }
    let moment = Duration::from_micros(1);
    let jobs = [
        ("ready", Duration::ZERO),
        ("delayed", HOUR),
        ("due", moment),
        ("old ready", Duration::ZERO),
        ("old delayed", HOUR),
    ];
    store.accept(jobs.map(|(id, delay)| delayed(id, delay)).into()).await.unwrap();
    store.accept(vec![delayed("old due", moment)]).await.unwrap();
    for id in ["old ready", "old delayed", "old due"] {
        remove_hint(&node, id).await;
    }

    node.query::<()>("CONFIG RESETSTAT").await;
    assert_eq!(join_and_take(&store).await.len(), 10);
    for (id, _) in jobs {
        amend(&store, id, Amendment::Reschedule { delay: 2 * HOUR }).await;
        amend(&store, id, CANCEL).await;
    }
    let commands: u64 = node.info("total_commands_processed").await.parse().unwrap();
    assert!(commands < 1000, "{commands} commands");
    // Only this entry needs a search of the queue.
    amend(&store, "old due", CANCEL).await;
}

async fn entries_finished_by_shard_leave_nothing_behind(program: &Path) {
    let node = Node::start(program, &[]);
    let (store, holder) = (node.store().await, Token::random());
    use_pool(&store).await;
    store.accept(vec![accept_request("a"), delayed("b", Duration::from_micros(1))]).await.unwrap();
    assert_eq!(join_and_take(&store).await.len(), 2);

    let held = store.hold(holder, vec![(queue(), HOUR)]).await.unwrap();
    let shards = held[0].leases.iter().map(|lease| lease.shard).collect();
    let taken = store.take(Take { shards, ..up_to(10) }).await.unwrap().entries;
    store.finish(&queue(), taken.iter().map(|taken| (taken.place, Verdict::Done)).collect()).await.unwrap();
    store.release(holder, &queue(), None).await.unwrap();
    store.join_pool(WORKER, &queue(), Duration::ZERO).await.unwrap();
    assert_eq!(node.query::<Vec<String>>("KEYS {einmal}:q:*").await, ["{einmal}:q:1:q:counts"]);
    assert!(!node.query::<bool>("EXISTS {einmal}:notes").await);
}

async fn cancellation_with_a_lost_reply_reports_success(program: &Path) {
    let node = Node::start(program, &[]);
    let (proxy, store) = Proxy::start(&node).await;
    store.accept(vec![accept_request("a")]).await.unwrap();
    proxy.with_lost_reply(amend(&store, "a", CANCEL)).await;
}
