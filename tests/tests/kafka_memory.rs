//! Measures a Kafka worker's memory while one message is stuck and a million wait behind it.
//!
//! This is a separate test program, so that no other test's memory is measured.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests report errors by panicking"
)]

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use einmal::worker::{Lanes, WorkerConfig};
use einmal::{Context, Failure, IdSource, Identify, MemoryStore};
use einmal_kafka::KafkaWorker;
use einmal_tests::kafka::Topic;
use einmal_tests::kafka_worker::Running;
use tokio_util::sync::CancellationToken;

/// The million messages must wait on the broker, and not in memory.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stuck_message_blocks_only_its_partition_and_memory_stays_bounded() {
    const STUCK_PARTITION_MESSAGES: usize = 1_000_000;
    const OTHER_PARTITION_MESSAGES: usize = 60_000;
    const SPAN: usize = 1_000;
    // The limit is mostly for librdkafka's prefetch queue, whose size does not depend on the message size. Einmal's
    // buffers are small in comparison.
    const ALLOWED_GROWTH_KIB: usize = 160 * 1_024;
    let test = "stuck_message_blocks_only_its_partition_and_memory_stays_bounded";
    let Some(topic) = Topic::for_test(test, 2, &[]).await.unwrap() else { return };
    topic.fill(0, STUCK_PARTITION_MESSAGES, 100).unwrap();
    topic.fill(1, OTHER_PARTITION_MESSAGES, 100).unwrap();

    let (release, stuck_partition_runs) = (CancellationToken::new(), Arc::new(AtomicUsize::new(0)));
    let handler = {
        let (release, stuck_partition_runs) = (release.clone(), stuck_partition_runs.clone());
        move |context: Context| {
            let (release, stuck_partition_runs) = (release.clone(), stuck_partition_runs.clone());
            async move {
                let position = context.delivery().position();
                if position.partition() == Some(0) {
                    stuck_partition_runs.fetch_add(1, Ordering::SeqCst);
                    if position.offset() == Some(0) {
                        release.cancelled().await;
                    }
                }
                Ok::<(), Failure>(())
            }
        }
    };
    let config = topic.config(topic.member()).max_span(SPAN).build().unwrap();
    let worker = KafkaWorker::builder(config)
        .identify(Identify::new([IdSource::Position]))
        .worker(WorkerConfig { lanes: Lanes::None, ..WorkerConfig::default() })
        .dead_letters(None)
        .build(MemoryStore::default(), handler)
        .unwrap();
    let before = resident_kib();
    let running = Running::start(worker);
    let mut peak_kib = 0;
    let others = running.until("the other partition to be committed", || {
        peak_kib = peak_kib.max(resident_kib());
        Ok(topic.committed()? == [0, OTHER_PARTITION_MESSAGES])
    });
    others.await.unwrap();
    let ran = stuck_partition_runs.load(Ordering::SeqCst);
    assert!(ran <= SPAN, "{ran} messages of the stuck partition ran");
    println!(
        "{ran} of {STUCK_PARTITION_MESSAGES} ran behind the stuck message; {before} KiB resident before, {peak_kib} at most"
    );
    assert!(peak_kib < before + ALLOWED_GROWTH_KIB, "{before} KiB resident before, {peak_kib} at most");
    release.cancel();
    running.until("the partition to resume", || Ok(topic.committed()?[0] > 50 * SPAN)).await.unwrap();
    running.stop().await.unwrap();
}

fn resident_kib() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap_or_default();
    line.trim().trim_end_matches("kB").trim().parse().unwrap_or_default()
}
