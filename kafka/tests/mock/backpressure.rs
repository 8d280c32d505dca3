//! Tests of backpressure and fairness between partitions when the worker is slow or stalled.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use einmal::worker::{Ack, Lanes, Source, WorkerConfig};
use einmal::{Context, Failure, IdSource, Identify, MemoryStore};
use einmal_kafka::{KafkaConfig, KafkaWorker};
use rdkafka::producer::{BaseRecord, Producer};
use tokio::sync::Barrier;
use tokio_util::sync::CancellationToken;

use crate::support::{Cluster, TIMEOUT, TOPIC, id, offset, position_of, until};

/// The number of messages in each partition.
const COUNT: i64 = 150;

#[tokio::test]
async fn backpressure_neither_loses_nor_duplicates_messages() {
    let cluster = Cluster::new(3);
    for partition in 0..3 {
        cluster.produce(partition, 0..COUNT);
    }
    tokio::join!(
        frequent_pauses_cause_no_gap_and_no_duplicate(&cluster),
        slow_message_blocks_only_its_own_partition(&cluster),
        partition_revoked_while_paused_resumes_when_it_is_reassigned(&cluster),
    );
}

/// The first message of each partition finishes only when all three have started. Partitions 1 and 2 get their
/// messages after the worker has stopped accepting those of partition 0. If that partition could use the worker's
/// whole capacity, the test would hang.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_partition_leaves_capacity_for_the_others() {
    const BACKLOG: i64 = 4_000;
    for lanes in [Lanes::Partition, Lanes::Key] {
        let cluster = Cluster::new(3);
        let produce = |partition, numbers: std::ops::Range<i64>| {
            for number in numbers {
                let record = BaseRecord::<str, str>::to(TOPIC).partition(partition).key("hot");
                let payload = number.to_string();
                cluster.producer.send(record.payload(&payload)).map_err(|(error, _)| error).unwrap();
            }
            cluster.producer.flush(TIMEOUT).unwrap();
        };
        produce(0, 0..BACKLOG);
        let all_three = Arc::new(Barrier::new(3));
        let handler = move |context: Context| {
            let (all_three, offset) = (Arc::clone(&all_three), context.delivery().position().offset());
            async move {
                if offset == Some(0) {
                    all_three.wait().await;
                }
                Ok::<(), Failure>(())
            }
        };
        let mut client = cluster.client();
        client.set("group.id", "fair").set("session.timeout.ms", "4000");
        let config = KafkaConfig::builder(client).topics([TOPIC]).drain(Duration::from_secs(3));
        let worker = KafkaWorker::builder(config.build().unwrap())
            .identify(Identify::new([IdSource::Position]))
            .worker(WorkerConfig { lanes, ..WorkerConfig::default() })
            .build(MemoryStore::default(), handler)
            .unwrap();
        let shutdown = CancellationToken::new();
        let script = async {
            let (mut received, mut unchanged_polls) = (0, 0);
            until("the worker to stop accepting messages", || {
                let now = worker.summary().received;
                unchanged_polls = if now == received { unchanged_polls + 1 } else { 0 };
                received = now;
                // One partition may use half of the worker's default capacity of 1,024 deliveries.
                now >= 512 && unchanged_polls > 30
            })
            .await;
            produce(1, 0..BACKLOG);
            produce(2, 0..1);
            let all = BTreeMap::from([(0, BACKLOG), (1, BACKLOG), (2, 1)]);
            until("all offsets to be committed", || cluster.committed("fair", 3) == all).await;
            shutdown.cancel();
            received
        };
        let (summary, held) = tokio::join!(worker.run(shutdown.clone()), script);
        assert_eq!(summary.unwrap().ran_ok, 2 * BACKLOG as u64 + 1, "{lanes:?}");
        // With key lanes, the hot key's backlog is offloaded after a second, and the partition reads on.
        assert!(
            held == 512 || lanes == Lanes::Key,
            "one lane may use half of the worker's capacity, but has {held}"
        );
    }
}

async fn frequent_pauses_cause_no_gap_and_no_duplicate(cluster: &Cluster) {
    let mut member = cluster.start(cluster.config("storm").queue(4, 1 << 20).pause_after(Duration::ZERO));
    let mut received_offsets: BTreeMap<i32, Vec<i64>> = BTreeMap::new();
    for taken in 0..3 * COUNT {
        let incoming = member.next().await;
        let (partition, offset) = position_of(&incoming);
        assert_eq!(id(&incoming.delivery), format!("{partition}:{offset}"));
        received_offsets.entry(partition).or_default().push(offset);
        incoming.ack.settle();
        // This sleep is long enough for the partitions to be paused.
        if taken % 40 == 0 {
            tokio::time::sleep(Duration::from_millis(30)).await;
        }
    }
    for partition in 0..3 {
        assert_eq!(received_offsets[&partition], (0..COUNT).collect::<Vec<_>>(), "partition {partition}");
    }
    let all = BTreeMap::from([(0, COUNT), (1, COUNT), (2, COUNT)]);
    until("all offsets to be committed", || cluster.committed("storm", 3) == all).await;
    member.close().await;
}

async fn slow_message_blocks_only_its_own_partition(cluster: &Cluster) {
    const SPAN: usize = 50;
    let mut member = cluster.start(cluster.config("slow").max_span(SPAN));
    let (mut slow, mut received_offsets) = (None, BTreeMap::<i32, i64>::new());
    while received_offsets.get(&1) != Some(&COUNT) || received_offsets.get(&2) != Some(&COUNT) {
        let incoming = member.next().await;
        let (partition, offset) = position_of(&incoming);
        assert_eq!(offset, *received_offsets.entry(partition).or_default());
        received_offsets.insert(partition, offset + 1);
        if (partition, offset) == (0, 0) {
            slow = Some(incoming);
        } else {
            incoming.ack.settle();
        }
    }
    // Receive the rest of the slow message's partition, which `max_span` must limit.
    while let Ok(Some(incoming)) =
        tokio::time::timeout(Duration::from_millis(500), member.source.next()).await
    {
        assert_eq!(incoming.delivery.position().partition(), Some(0));
        received_offsets.entry(0).and_modify(|next| *next = offset(&incoming) + 1);
        incoming.ack.settle();
    }
    assert!(
        received_offsets[&0] <= i64::try_from(SPAN).unwrap(),
        "{} messages were received from the unsettled one on",
        received_offsets[&0]
    );
    assert_eq!(cluster.committed("slow", 3).get(&0), None);
    slow.expect("partition 0 has a first message").ack.settle();
    while received_offsets[&0] < COUNT {
        let incoming = member.next().await;
        assert_eq!(offset(&incoming), received_offsets[&0]);
        received_offsets.entry(0).and_modify(|next| *next += 1);
        incoming.ack.settle();
    }
    member.close().await;
    assert_eq!(cluster.committed("slow", 3), BTreeMap::from([(0, COUNT), (1, COUNT), (2, COUNT)]));
}

async fn partition_revoked_while_paused_resumes_when_it_is_reassigned(cluster: &Cluster) {
    let config = || cluster.config("moved").queue(1, 1 << 20).pause_after(Duration::ZERO);
    // Nothing is taken from this member yet, so its partitions stay paused.
    let mut first = cluster.start(config());
    let mut second = cluster.start(config());
    let held = second.next().await;
    let moved = held.delivery.position().partition().unwrap();
    drop(held);
    second.close().await;
    let mut next = BTreeMap::<i32, i64>::new();
    let take_all = async {
        // With a queue of one, each message costs a pause and a fetch.
        while next.len() < 3 || next.values().any(|next| *next < 4) {
            let incoming = first.next().await;
            let (partition, offset) = position_of(&incoming);
            if incoming.assignment.closing.is_cancelled() {
                continue;
            }
            // Messages can be redelivered, because the mock rejects commits during a rebalance. None may be skipped.
            let expected = next.entry(partition).or_default();
            assert!(
                offset <= *expected,
                "{offset} for {expected} in partition {partition}; {moved} had moved"
            );
            *expected = (*expected).max(offset + 1);
            incoming.ack.settle();
        }
    };
    let taken = tokio::time::timeout(TIMEOUT, take_all).await;
    assert!(taken.is_ok(), "a partition stayed paused: {next:?}");
    first.close().await;
}
