//! Checks that the partitions of a topic share a worker fairly.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::worker::{Lanes, WorkerConfig};
use einmal::{Context, Failure, IdSource, Identify, MemoryStore};
use einmal_kafka::KafkaWorker;
use einmal_tests::kafka::Topic;
use einmal_tests::kafka_worker::Running;

/// librdkafka returns messages in fetch order, often thousands of one partition in a row.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backlog_is_processed_at_a_similar_rate_in_all_partitions() {
    const PARTITIONS: usize = 6;
    const MESSAGES_PER_PARTITION: usize = 10_000;
    let test = "backlog_is_processed_at_a_similar_rate_in_all_partitions";
    let Some(topic) = Topic::for_test(test, PARTITIONS, &[]).await.unwrap() else { return };
    topic.produce(0..PARTITIONS * MESSAGES_PER_PARTITION).unwrap();
    let ran = Arc::new(Mutex::new([0_usize; PARTITIONS]));
    let handler = {
        let ran = Arc::clone(&ran);
        move |context: Context| {
            let partition = context.delivery().position().partition().unwrap();
            ran.lock().unwrap()[usize::try_from(partition).unwrap()] += 1;
            async {
                // The handler is slow, so that the prefetched messages last for a long time.
                tokio::time::sleep(Duration::from_millis(10)).await;
                Ok::<(), Failure>(())
            }
        }
    };
    let worker = KafkaWorker::builder(topic.config(topic.member()).build().unwrap())
        .identify(Identify::new([IdSource::Position]))
        .worker(WorkerConfig { lanes: Lanes::Partition, ..WorkerConfig::default() })
        .dead_letters(None)
        .build(MemoryStore::default(), handler);
    let running = Running::start(worker.unwrap());
    let runs_by_partition = || *ran.lock().unwrap();
    // This is fewer than one partition has, but enough that it does not matter which partition was fetched first.
    running.until("9,000 runs", || Ok(runs_by_partition().iter().sum::<usize>() >= 9_000)).await.unwrap();
    let ran = runs_by_partition();
    running.stop().await.unwrap();
    let (min, max) = (ran.iter().min().unwrap(), ran.iter().max().unwrap());
    assert!(min * 2 > *max, "{ran:?}");
}
