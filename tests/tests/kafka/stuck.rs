//! Checks that stuck partitions and keys hold no capacity that others need, and that they complete afterwards.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use einmal::worker::{Lanes, Limits, Summary};
use einmal::{Context, Failure, IdSource, Identify, MemoryStore, Policy};
use einmal_kafka::KafkaWorker;
use einmal_tests::kafka::{Topic, WAIT_TIMEOUT, options};
use einmal_tests::kafka_worker::Running;
use rdkafka::producer::{BaseRecord, DefaultProducerContext, Producer, ThreadedProducer};
use rdkafka::{Offset, TopicPartitionList};
use tokio_util::sync::CancellationToken;

/// The record keys, which tell the handler what to do until the test releases it.
const RETRIES: &str = "retries";
const HANGS: &str = "hangs";
const HEALTHY: &str = "healthy";

#[derive(Default)]
struct Seen {
    /// The partitions in which a message got stuck.
    stuck: BTreeSet<usize>,
    /// The offsets that succeeded, by partition and key.
    succeeded: BTreeMap<(usize, Bytes), Vec<usize>>,
    /// The payloads of the stuck messages. A payload is unique once the worker has dropped it.
    payloads: BTreeMap<usize, Bytes>,
}

struct Fixture {
    topic: Topic,
    producer: ThreadedProducer<DefaultProducerContext>,
    store: MemoryStore,
    lanes: Lanes,
    retry_delay: Duration,
    release: CancellationToken,
    seen: Arc<Mutex<Seen>>,
    expected: BTreeMap<(usize, Bytes), Vec<usize>>,
    ends: Vec<usize>,
}

impl Fixture {
    async fn new(partitions: usize, lanes: Lanes) -> Option<Self> {
        let topic = Topic::for_test("stuck", partitions, &[]).await.unwrap()?;
        // A partition that is still being created can refuse the first batch, and accept a later one that is in flight.
        let producer =
            topic.client().set("enable.idempotence", "true").set("max.in.flight", "1").create().unwrap();
        let (store, release, seen, expected) = Default::default();
        let (retry_delay, ends) = (Duration::from_secs(8), vec![0; partitions]);
        Some(Self { topic, producer, store, lanes, retry_delay, release, seen, expected, ends })
    }

    /// Sends messages whose payloads start with their offset.
    fn send(&mut self, partition: usize, key: &'static str, count: usize, size: usize) {
        for _ in 0..count {
            let (offset, mut payload) = (self.ends[partition], vec![0; size]);
            payload[..size_of::<usize>()].copy_from_slice(&offset.to_be_bytes());
            let record = BaseRecord::to(&self.topic.name).partition(partition.try_into().unwrap());
            self.producer.send(record.key(key).payload(&payload)).map_err(|(error, _)| error).unwrap();
            self.expected.entry((partition, key.into())).or_default().push(offset);
            self.ends[partition] += 1;
        }
    }

    fn start(&self) -> Running {
        let (seen, release, retry_delay) = (Arc::clone(&self.seen), self.release.clone(), self.retry_delay);
        let handler = move |context: Context| {
            let (seen, release) = (Arc::clone(&seen), release.clone());
            async move {
                let (position, key) = (context.delivery().position(), context.delivery().key().unwrap());
                let partition = usize::try_from(position.partition().unwrap()).unwrap();
                let offset = usize::try_from(position.offset().unwrap()).unwrap();
                assert!(context.payload().starts_with(&offset.to_be_bytes()));
                if key != HEALTHY && !release.is_cancelled() {
                    seen.lock().unwrap().stuck.insert(partition);
                    if key == RETRIES {
                        seen.lock()
                            .unwrap()
                            .payloads
                            .insert(partition, context.delivery().payload().unwrap().clone());
                        return Err(Failure::retry_after(retry_delay));
                    }
                    release.cancelled().await;
                }
                seen.lock().unwrap().succeeded.entry((partition, key.clone())).or_default().push(offset);
                Ok(())
            }
        };
        let worker = KafkaWorker::builder(self.topic.config(self.topic.member()).build().unwrap())
            .identify(Identify::new([IdSource::Position]))
            .policy(Policy::builder().max_attempts(100).build().unwrap())
            .lanes(self.lanes)
            .dead_letters(None);
        Running::start(worker.build(self.store.clone(), handler).unwrap())
    }

    /// Makes every partition but 0 get stuck, one after another.
    async fn block(
        &mut self,
        running: &Running,
        key: &'static str,
        backlog: impl Fn(usize) -> usize,
        size: usize,
    ) {
        for partition in 1..self.topic.partitions {
            self.send(partition, key, backlog(partition), size);
            let is_stuck = || Ok(self.seen.lock().unwrap().stuck.contains(&partition));
            running.until(&format!("partition {partition} to start"), is_stuck).await.unwrap();
        }
    }

    async fn run_healthy(&mut self, running: &Running, partition: usize, count: usize, size: usize) {
        self.send(partition, HEALTHY, count, size);
        let (lane, seen) = ((partition, HEALTHY.into()), &self.seen);
        let is_done = || {
            Ok(seen.lock().unwrap().succeeded.get(&lane).map(Vec::len) == Some(self.expected[&lane].len()))
        };
        running.until("the healthy messages", is_done).await.unwrap();
    }

    /// Releases the stuck messages, and checks that all succeed once and in order, and that no commit goes backwards.
    async fn finish(&self, running: &Running) {
        self.producer.flush(WAIT_TIMEOUT).unwrap();
        self.release.cancel();
        let mut previous = vec![0; self.ends.len()];
        let is_committed = || {
            let committed = self.topic.committed()?;
            assert!(committed.iter().zip(&previous).all(|(now, before)| now >= before));
            previous = committed;
            Ok(previous == self.ends)
        };
        running.until("all offsets to be committed", is_committed).await.unwrap();
        let mut succeeded = self.seen.lock().unwrap().succeeded.clone();
        if self.lanes == Lanes::None {
            succeeded.values_mut().for_each(|offsets| offsets.sort_unstable());
        }
        assert_eq!(succeeded, self.expected);
    }

    /// Stops the last worker, and deletes the topic because it is large.
    async fn stop(self, running: Running) -> Summary {
        let summary = running.stop().await.unwrap();
        self.topic.admin().unwrap().delete_topics(&[&self.topic.name], &options()).await.unwrap();
        summary
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn healthy_partition_runs_beside_199_stuck_ones_which_complete_after_a_rebalance() {
    let Some(mut fixture) = Fixture::new(200, Lanes::Partition).await else { return };
    let first = fixture.start();
    fixture.block(&first, RETRIES, |partition| if partition < 16 { 1_500 } else { 100 }, 100).await;
    fixture.run_healthy(&first, 0, 20_000, 100).await;
    assert_eq!(fixture.topic.committed().unwrap()[1..], [0; 199]);
    let second = fixture.start();
    second.until("the rebalance", || Ok(second.worker().summary().received > 2_000)).await.unwrap();
    fixture.finish(&first).await;
    first.stop().await.unwrap();
    fixture.stop(second).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_messages_of_199_stuck_partitions_leave_memory_and_are_counted_once() {
    const SIZE: usize = 900_000;
    let Some(mut fixture) = Fixture::new(200, Lanes::Partition).await else { return };
    // Each retry fetches its message again. This keeps that traffic within what a busy machine can fetch.
    fixture.retry_delay = Duration::from_secs(30);
    let running = fixture.start();
    fixture.block(&running, RETRIES, |partition| if partition == 1 { 50 } else { 2 }, SIZE).await;
    fixture.run_healthy(&running, 0, 100, SIZE).await;
    let retained =
        || fixture.seen.lock().unwrap().payloads.values().filter(|payload| !payload.is_unique()).count();
    running
        .until("the heads to be dropped", || Ok(retained() * SIZE < Limits::default().bytes / 2))
        .await
        .unwrap();
    fixture.finish(&running).await;
    let summary = fixture.stop(running).await;
    assert_eq!(summary.received, summary.ran_ok);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn healthy_partition_runs_beside_partitions_whose_handlers_hang() {
    let Some(mut fixture) = Fixture::new(24, Lanes::Partition).await else { return };
    let running = fixture.start();
    fixture.block(&running, HANGS, |_| 1_500, 100).await;
    fixture.run_healthy(&running, 0, 5_000, 100).await;
    fixture.finish(&running).await;
    fixture.stop(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_pass_a_stuck_backlog_in_their_own_partition_unless_it_is_one_lane() {
    let check = async |lanes| {
        let Some(mut fixture) = Fixture::new(2, lanes).await else { return };
        let running = fixture.start();
        fixture.block(&running, RETRIES, |_| 2_000, 20_000).await;
        fixture.run_healthy(&running, 1, 1_000, 100).await;
        fixture.finish(&running).await;
        fixture.stop(running).await;
    };
    tokio::join!(check(Lanes::Key), check(Lanes::None));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partition_continues_when_the_broker_has_deleted_its_offloaded_messages() {
    let Some(mut fixture) = Fixture::new(2, Lanes::Key).await else { return };
    let running = fixture.start();
    fixture.block(&running, RETRIES, |_| 80, 900_000).await;
    fixture.run_healthy(&running, 1, 1, 100).await;
    let mut deleted = TopicPartitionList::new();
    deleted.add_partition_offset(&fixture.topic.name, 1, Offset::Offset(78)).unwrap();
    fixture.topic.admin().unwrap().delete_records(&deleted, &options()).await.unwrap();
    fixture.release.cancel();
    running.until_committed(&fixture.topic, &fixture.ends).await.unwrap();
    // The deleted messages that were still in memory have run too.
    let ran = fixture.seen.lock().unwrap().succeeded[&(1, RETRIES.into())].clone();
    assert!(ran.len() < 80 && ran.is_sorted_by(|a, b| a < b) && ran.ends_with(&[78, 79]), "{ran:?}");
    fixture.expected.insert((1, RETRIES.into()), ran);
    fixture.finish(&running).await;
    fixture.stop(running).await;
}
