//! Members of one Kafka consumer group join, leave and crash under load. They run in one process and share one store.
//!
//! This is a separate test program. Einmal runs a message in isolation after two crashes have interrupted it, which
//! would block other tests in the same process.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests report errors by panicking")]

use std::collections::VecDeque;
use std::time::Duration;

use async_trait::async_trait;
use einmal::worker::{Lanes, WorkerConfig};
use einmal::{Context, Failure, Policy, Reply, SledConfig, SledStore, SledTx, TxHandler};
use einmal_kafka::KafkaWorker;
use einmal_tests::kafka::Topic;
use einmal_tests::kafka_diagnostics::log_group_events;
use einmal_tests::kafka_worker::{Running, Runs};
use einmal_tests::log_broker::id_of;
use tokio_util::sync::CancellationToken;

const PARTITIONS: usize = 6;
const TOTAL_MEMBERS: usize = 20;
const MESSAGES: usize = 10_000;
const MAX_MEMBERS: usize = 3;
/// Used in place of an assignment strategy, which the broker chooses under this protocol.
const CONSUMER_PROTOCOL: &str = "consumer protocol";

/// A handler that writes a row in the outcome's transaction.
struct RowHandler {
    runs: Runs,
    /// Once this is cancelled, no run finishes.
    stuck: CancellationToken,
}

struct Member {
    running: Running,
    stuck: CancellationToken,
}

#[async_trait]
impl TxHandler<SledStore> for RowHandler {
    async fn handle(&self, context: Context, tx: &mut SledTx) -> Result<Reply, Failure> {
        let id = context.key().id().as_str();
        self.runs.note(id);
        let rows = tx.get("rows", id.as_bytes())?.map_or(0, |row| row[0]);
        tx.put("rows", id.as_bytes(), [rows + 1])?;
        tokio::time::sleep(Duration::from_millis(5)).await;
        if self.stuck.is_cancelled() {
            std::future::pending::<()>().await;
        }
        Ok(Reply::none())
    }
}

fn join(topic: &Topic, strategy: &str, lease: Duration, store: &SledStore, runs: &Runs) -> Member {
    let mut client = topic.member();
    log_group_events(&mut client);
    client.set("partition.assignment.strategy", strategy);
    // A crashed member is evicted after this time.
    client.set("session.timeout.ms", "6000");
    let stuck = CancellationToken::new();
    let row = RowHandler { runs: runs.clone(), stuck: stuck.clone() };
    let policy = Policy::builder().lease(lease).build().unwrap();
    let worker = KafkaWorker::builder(topic.config(client).build().unwrap())
        .policy(policy)
        .worker(WorkerConfig { lanes: Lanes::Key, ..WorkerConfig::default() })
        .dead_letters(None)
        .build_in_tx(store.clone(), row)
        .unwrap();
    Member { running: Running::start(worker), stuck }
}

/// Checks that each committed message has its row, and that no offset has gone backwards since `last_committed`.
fn check_committed_offsets(topic: &Topic, store: &SledStore, last_committed: &mut [usize]) {
    let committed = topic.committed().unwrap();
    let rows = store.view("rows").unwrap();
    for (partition, end) in committed.into_iter().enumerate() {
        assert!(
            last_committed[partition] <= end,
            "partition {partition} went back from {} to {end}",
            last_committed[partition]
        );
        for offset in last_committed[partition]..end {
            let id = id_of(offset * PARTITIONS + partition);
            assert!(rows.get(id.as_bytes()).unwrap().is_some(), "{id} is committed without a row");
        }
        last_committed[partition] = end;
    }
}

/// Starts members one after another, and waits until each has settled a message. Then the oldest member leaves if the
/// group is too large. Every `crash_every`-th new member is instead dropped with work in flight, which simulates a
/// crash.
async fn churn_members(test: &str, strategy: &str, crash_every: usize) {
    let Some(mut topic) = Topic::for_test(test, PARTITIONS, &[]).await.unwrap() else { return };
    if strategy == CONSUMER_PROTOCOL {
        topic.use_consumer_protocol().await.unwrap();
    }
    let directory = tempfile::tempdir().unwrap();
    let store = SledStore::open(SledConfig::new(directory.path().join("store")).unwrap()).await.unwrap();
    let runs = Runs::default();
    // A crashed member holds its claims for this long. The lease must not expire for any other member.
    let lease = Duration::from_secs(if crash_every > TOTAL_MEMBERS { 30 } else { 5 });
    let (mut last_committed, mut produced, mut crashes, mut interrupted) = (vec![0; PARTITIONS], 0, 0, 0);
    let mut members = VecDeque::new();
    // Each handover takes several heartbeats under the consumer protocol.
    let total_members = if strategy == CONSUMER_PROTOCOL { 7 } else { TOTAL_MEMBERS };
    for nth in 1..=total_members {
        let member = join(&topic, strategy, lease, &store, &runs);
        let settled = member.running.until("a settle by the newest member", || {
            topic.produce(produced..produced + 120)?;
            produced += 120;
            check_committed_offsets(&topic, &store, &mut last_committed);
            let summary = member.running.worker().summary();
            Ok(summary.ran_ok + summary.duplicate > 0)
        });
        settled.await.unwrap();
        members.push_back(member);
        if nth % crash_every == 0 {
            // Crash the newest member, because it is known to have partitions.
            let Member { running, stuck } = members.pop_back().unwrap();
            stuck.cancel();
            let busy = running.until("work in flight", || {
                topic.produce(produced..produced + 120)?;
                produced += 120;
                Ok(running.worker().summary().in_flight > 0)
            });
            busy.await.unwrap();
            interrupted += running.abandon().await;
            crashes += 1;
        } else if members.len() > MAX_MEMBERS {
            members.pop_front().unwrap().running.stop().await.unwrap();
        }
        check_committed_offsets(&topic, &store, &mut last_committed);
    }
    // Round up, so that all partitions end at the same offset.
    let total = produced.max(MESSAGES).next_multiple_of(PARTITIONS);
    topic.produce(produced..total).unwrap();
    let last = &members.back().unwrap().running;
    let all = last.until("the commit of everything", || {
        check_committed_offsets(&topic, &store, &mut last_committed);
        Ok(last_committed.iter().sum::<usize>() == total)
    });
    all.await.unwrap();
    for member in members {
        member.running.stop().await.unwrap();
    }
    check_committed_offsets(&topic, &store, &mut last_committed);
    assert_eq!(last_committed, vec![total / PARTITIONS; PARTITIONS]);

    let rows = store.view("rows").unwrap();
    for number in 0..total {
        let id = id_of(number);
        assert_eq!(
            rows.get(id.as_bytes()).unwrap().as_deref(),
            Some(&[1][..]),
            "{id} does not have exactly one row"
        );
    }
    let again = runs.again() as u64;
    assert!(
        again <= interrupted,
        "{again} runs were repeated, but crashes interrupted only {interrupted} deliveries"
    );
    store.close().await.unwrap();
    println!(
        "{strategy}: {total_members} members settled something, {crashes} died and left {interrupted} deliveries; \
         {total} messages, {} IDs, {again} repeated runs",
        runs.ids()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_churn_in_an_eager_group_applies_each_effect_once() {
    let test = "member_churn_in_an_eager_group_applies_each_effect_once";
    churn_members(test, "range", usize::MAX).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_churn_in_a_cooperative_group_applies_each_effect_once() {
    let test = "member_churn_in_a_cooperative_group_applies_each_effect_once";
    churn_members(test, "cooperative-sticky", usize::MAX).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_crashes_in_an_eager_group_apply_each_effect_once() {
    let test = "member_crashes_in_an_eager_group_apply_each_effect_once";
    churn_members(test, "range", 3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_crashes_in_a_cooperative_group_apply_each_effect_once() {
    let test = "member_crashes_in_a_cooperative_group_apply_each_effect_once";
    churn_members(test, "cooperative-sticky", 3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_churn_and_crashes_under_the_consumer_protocol_apply_each_effect_once() {
    let test = "member_churn_and_crashes_under_the_consumer_protocol_apply_each_effect_once";
    churn_members(test, CONSUMER_PROTOCOL, 3).await;
}
