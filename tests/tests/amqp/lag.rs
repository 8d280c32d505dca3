//! Checks that the lag counts every waiting message, and that a queue which drops unread messages is reported.

use std::time::Duration;

use einmal::operator::{Operator, Report};
use einmal::worker::{Lanes, PauseSwitch};
use einmal::{Context, Failure, MemoryStore};
use einmal_amqp::{AmqpConfig, AmqpWorker, Queues};
use einmal_services::wait::until_async;
use einmal_tests::amqp::Queue;
use einmal_tests::running::{Running, Runs, WAIT_TIMEOUT};
use lapin::types::AMQPValue;

use crate::delivery_limits::send;
use crate::existing_queues::{existing_queue, proxy_to};

/// Ordered messages wait in the worker, and unordered ones in a delay queue.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lag_counts_messages_that_wait_for_a_retry_and_is_unknown_without_the_broker() {
    let test = "lag_counts_messages_that_wait_for_a_retry_and_is_unknown_without_the_broker";
    let case = async |lanes| {
        let Some(queue) = Queue::for_test(test, Queues::quorum()).await.unwrap() else { return };
        let ((proxy, address), store) = (proxy_to(&queue).await, MemoryStore::default());
        send(&queue, 0..20).await;
        let config = AmqpConfig::builder(address, &queue.name).declare(Queues::quorum()).build().unwrap();
        let fails = |_: Context| async { Err::<(), _>(Failure::retry_after(Duration::from_secs(300))) };
        let running =
            Running::start(AmqpWorker::builder(config).lanes(lanes).build(store.clone(), fails).unwrap());
        let operator = Operator::new(store);
        let lag = async || Report::total_lag(&operator.workers().await.unwrap());
        until_async("a lag of 20", WAIT_TIMEOUT, async || lag().await == Some(20)).await;
        proxy.down();
        until_async("an unknown lag", WAIT_TIMEOUT, async || lag().await.is_none()).await;
        proxy.resume();
        running.stop().await.unwrap();
        queue.delete().await.unwrap();
    };
    tokio::join!(case(Lanes::Partition), case(Lanes::None));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_queue_that_drops_unread_messages_is_reported() {
    let test = "full_queue_that_drops_unread_messages_is_reported";
    let Some(queue) = existing_queue(test, &[("x-max-length", AMQPValue::LongInt(5))]).await else { return };
    let switch = PauseSwitch::default();
    switch.pause();
    let builder = AmqpWorker::builder(AmqpConfig::builder(&queue.address, &queue.name).build().unwrap());
    let worker =
        builder.pause_switch(switch.clone()).build(MemoryStore::default(), Runs::default().counter());
    let running = Running::start(worker.unwrap());
    send(&queue, 0..9).await;
    running.until_degraded_by("x-max-length of 5").await.unwrap();
    switch.resume();
    running.until_no_issue().await.unwrap();
    running.stop().await.unwrap();
    queue.delete().await.unwrap();
}
