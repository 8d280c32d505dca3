//! Checks that a pause and an open circuit breaker use up neither the consumer timeout nor the delivery limit.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use einmal::operator::{Operator, Report};
use einmal::worker::{CircuitBreaker, PauseSwitch};
use einmal::{Context, Failure, MemoryStore, Policy};
use einmal_amqp::Queues;
use einmal_tests::amqp::{Queue, properties};
use einmal_tests::running::{Running, Runs};

const MESSAGES: usize = 20;

async fn send_messages(queue: &Queue) {
    for number in 0..MESSAGES {
        queue.send(b"x".to_vec(), properties(&number.to_string())).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_pause_returns_deliveries_once_and_before_the_consumer_timeout() {
    let test = "long_pause_returns_deliveries_once_and_before_the_consumer_timeout";
    let Some(queue) = Queue::for_test(test, Queues::quorum()).await.unwrap() else { return };
    let (runs, switch) = (Runs::default(), PauseSwitch::default());
    let policy = Policy::builder().time_limit(Duration::from_secs(2)).build().unwrap();
    let builder = queue.worker(queue.config().consumer_timeout(Duration::from_secs(4))).unwrap();
    let builder = builder.policy(policy).strict_partition_order().pause_switch(switch.clone());
    let store = MemoryStore::default();
    let running = Running::start(builder.build(store.clone(), runs.counter()).unwrap());
    queue.until_has_consumer().await.unwrap();
    switch.pause();
    send_messages(&queue).await;
    let returned = || Ok(running.worker().summary().unsettled == MESSAGES as u64);
    running.until("the deliveries to be returned", returned).await.unwrap();
    queue.until_count(&queue.name, MESSAGES).await.unwrap();
    running.until_degraded("paused").await.unwrap();
    assert_eq!((queue.consumers().await.unwrap(), runs.ids()), (0, 0));
    let operator = Operator::new(store);
    let lag_is_reported = async {
        while Report::total_lag(&operator.workers().await.unwrap()) != Some(MESSAGES as u64) {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), lag_is_reported).await.unwrap();

    switch.resume();
    running.until("all messages to run", || Ok(runs.ids() == MESSAGES)).await.unwrap();
    assert_eq!(running.stop().await.unwrap().received, 2 * MESSAGES as u64);
    queue.until_empty().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_breaker_returns_no_delivery_to_the_queue() {
    let test = "open_breaker_returns_no_delivery_to_the_queue";
    let Some(queue) = Queue::for_test(test, Queues::quorum()).await.unwrap() else { return };
    send_messages(&queue).await;
    let is_down = Arc::new(AtomicBool::new(true));
    let handler = {
        let is_down = Arc::clone(&is_down);
        move |_: Context| {
            let is_down = is_down.load(Ordering::Relaxed);
            async move { if is_down { Err(Failure::retry("connection refused")) } else { Ok(()) } }
        }
    };
    let builder = queue.worker(queue.config()).unwrap().circuit_breaker(CircuitBreaker::default());
    let running = Running::start(builder.build(MemoryStore::default(), handler).unwrap());
    running.until_degraded("circuit breaker").await.unwrap();
    is_down.store(false, Ordering::Relaxed);
    let all_ran = || Ok(running.worker().summary().ran_ok == MESSAGES as u64);
    running.until("all messages to run", all_ran).await.unwrap();
    assert_eq!(running.stop().await.unwrap().received, MESSAGES as u64);
    queue.until_empty().await.unwrap();
}
