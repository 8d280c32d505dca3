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
    const BEHIND: usize = 1_000_000;
    const OTHERS: usize = 60_000;
    const SPAN: usize = 1_000;
    // librdkafka's prefetch queue holds up to 64 MiB, whatever the message size. Einmal's buffers are small in
    // comparison.
    const ALLOWED_GROWTH_KIB: usize = 160 * 1_024;
    let test = "stuck_message_blocks_only_its_partition_and_memory_stays_bounded";
    let Some(topic) = Topic::for_test(test, 2, &[]).await.unwrap() else { return };
    topic.fill(0, BEHIND, 100).unwrap();
    topic.fill(1, OTHERS, 100).unwrap();

    let (release, behind) = (CancellationToken::new(), Arc::new(AtomicUsize::new(0)));
    let handler = {
        let (release, behind) = (release.clone(), behind.clone());
        move |context: Context| {
            let (release, behind) = (release.clone(), behind.clone());
            async move {
                let position = context.delivery().position();
                if position.partition() == Some(0) {
                    behind.fetch_add(1, Ordering::SeqCst);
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
    let mut max = 0;
    let others = running.until("the other partition to be committed", || {
        max = max.max(resident_kib());
        Ok(topic.committed()? == [0, OTHERS])
    });
    others.await.unwrap();
    let ran = behind.load(Ordering::SeqCst);
    assert!(ran <= SPAN, "{ran} messages of the stuck partition ran");
    println!("{ran} of {BEHIND} ran behind the stuck message; {before} KiB resident before, {max} at most");
    assert!(max < before + ALLOWED_GROWTH_KIB, "{before} KiB resident before, {max} at most");
    release.cancel();
    running.until("the partition to resume", || Ok(topic.committed()?[0] > 50 * SPAN)).await.unwrap();
    running.stop().await.unwrap();
}

fn resident_kib() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap_or_default();
    line.trim().trim_end_matches("kB").trim().parse().unwrap_or_default()
}
