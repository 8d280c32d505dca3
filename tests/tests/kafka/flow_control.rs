//! Checks that a worker keeps its partitions while it is paused or its circuit breaker is open.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use einmal::operator::{Operator, Report};
use einmal::worker::{CircuitBreaker, PauseSwitch};
use einmal::{Context, Failure, MemoryStore, Policy};
use einmal_kafka::KafkaWorker;
use einmal_tests::kafka::Topic;
use einmal_tests::running::Running;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_breaker_and_pause_longer_than_the_poll_interval_keep_the_partitions() {
    const MESSAGES: usize = 40;
    let test = "open_breaker_and_pause_longer_than_the_poll_interval_keep_the_partitions";
    let Some(topic) = Topic::for_test(test, 2, &[]).await.unwrap() else { return };
    topic.produce(0..MESSAGES).unwrap();
    let mut client = topic.member();
    client.set("session.timeout.ms", "6000").set("max.poll.interval.ms", "6500");
    let (is_down, switch) = (Arc::new(AtomicBool::new(true)), PauseSwitch::default());
    let handler = {
        let is_down = Arc::clone(&is_down);
        move |_: Context| {
            let is_down = is_down.load(Ordering::Relaxed);
            async move { if is_down { Err(Failure::retry("connection refused")) } else { Ok(()) } }
        }
    };
    let worker = KafkaWorker::builder(topic.config(client).build().unwrap())
        .policy(Policy::builder().time_limit(Duration::from_secs(2)).build().unwrap())
        .dead_letters(None)
        .circuit_breaker(CircuitBreaker::default())
        .pause_switch(switch.clone());
    let store = MemoryStore::default();
    let running = Running::start(worker.build(store.clone(), handler).unwrap());
    running.until_degraded("circuit breaker").await.unwrap();
    switch.pause();
    // The broker's poll interval runs in real time.
    tokio::time::sleep(Duration::from_secs(8)).await;
    assert!(running.worker().health().read().ready);
    let operator = Operator::new(store);
    let lag_is_reported = async {
        while Report::total_lag(&operator.workers().await.unwrap()) != Some(MESSAGES as u64) {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), lag_is_reported).await.unwrap();

    is_down.store(false, Ordering::Relaxed);
    switch.resume();
    let all_committed = || Ok(topic.committed()?.iter().sum::<usize>() == MESSAGES);
    running.until("all offsets to be committed", all_committed).await.unwrap();
    let summary = running.stop().await.unwrap();
    assert_eq!((summary.received, summary.unsettled), (MESSAGES as u64, 0), "a partition was revoked");
}
