//! Tests a quorum queue whose leader responds slowly, and messages that stay unacknowledged beyond the broker's
//! consumer timeout.

use std::time::Duration;

use einmal::worker::{Lanes, Limits, WorkerConfig};
use einmal::{Context, Failure, MemoryStore};
use einmal_amqp::{AmqpConfig, AmqpWorker, Queues};
use einmal_services::proxy::Direction;
use einmal_services::rabbitmq::Release;
use einmal_tests::amqp::{Queue, declare, properties};
use einmal_tests::amqp_broker::DedicatedBroker;
use einmal_tests::running::{Running, Runs};
use futures_util::FutureExt;
use lapin::types::{AMQPValue, FieldTable};
use tokio_util::sync::CancellationToken;

/// While the leader is suspended, the broker reports that the queue has no consumers.
async fn slow_leader_causes_no_reconnect(broker: &DedicatedBroker) {
    let mut queue = Queue::on(broker.direct(), "slow-leader", Queues::quorum()).await.unwrap();
    queue.address = broker.address();
    let runs = Runs::default();
    let worker = queue.worker(queue.config()).unwrap().build(MemoryStore::default(), runs.counter());
    let running = Running::start(worker.unwrap());
    queue.until_has_consumer().await.unwrap();
    let connections = broker.proxy.accepted();
    let leader = async |function: &str| {
        broker.control(&["eval", &format!("sys:{function}('%2F_{}').", queue.name)]).await
    };
    leader("suspend").await.unwrap();
    for _ in 0..2 {
        let before = broker.proxy.forwarded(Direction::ToClient);
        running
            .until("a response from the broker", || Ok(broker.proxy.forwarded(Direction::ToClient) > before))
            .await
            .unwrap();
    }
    leader("resume").await.unwrap();
    queue.publish(0..1).await.unwrap();
    running.until("the message to run", || Ok(runs.ids() == 1)).await.unwrap();
    assert_eq!(broker.proxy.accepted(), connections);
    running.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_leader_and_consumer_timeout_cause_no_reconnect_loop() {
    let test = "slow_leader_and_consumer_timeout_cause_no_reconnect_loop";
    let broker = DedicatedBroker::for_test(test, Release::Four, "consumer_timeout = 3000\nheartbeat = 0")
        .await
        .unwrap();
    let Some(broker) = broker else { return };
    // By default the broker checks the timeout once a minute, and the configuration file has no setting for that.
    broker.control(&["eval", "application:set_env(rabbit, channel_tick_interval, 200)."]).await.unwrap();
    slow_leader_causes_no_reconnect(&broker).await;
    tokio::join!(
        consumer_timeout_reduces_the_prefetch(&broker),
        long_backoff_is_republished_before_the_consumer_timeout(&broker)
    );
}

/// The consumer timeout runs for all prefetched messages, although they are processed one at a time.
async fn consumer_timeout_reduces_the_prefetch(broker: &DedicatedBroker) {
    const MESSAGES: usize = 100;
    let queue = Queue::on(broker.direct(), "in-order", Queues::quorum()).await.unwrap();
    for number in 0..MESSAGES {
        queue.send(b"x".to_vec(), properties(&number.to_string())).await.unwrap();
    }
    let slow = |_: Context| async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        Ok::<(), Failure>(())
    };
    let in_order = WorkerConfig { lanes: Lanes::Partition, ..WorkerConfig::default() };
    let worker = queue.worker(queue.config().prefetch(100)).unwrap().worker(in_order);
    let running = Running::start(worker.build(MemoryStore::default(), slow).unwrap());
    running.until_degraded_by("consumer_timeout").await.unwrap();
    running
        .until("all messages to run", || Ok(running.worker().summary().ran_ok == MESSAGES as u64))
        .await
        .unwrap();
    running.until_no_issue().await.unwrap();
    let summary = running.stop().await.unwrap();
    // The first timeout redelivers most messages once. With an unchanged prefetch there would be about 500
    // deliveries.
    assert!(summary.received < 3 * MESSAGES as u64, "{summary:?}");
}

async fn long_backoff_is_republished_before_the_consumer_timeout(broker: &DedicatedBroker) {
    let mut arguments = FieldTable::default();
    arguments.insert("x-queue-type".into(), AMQPValue::LongString("quorum".into()));
    declare(&broker.direct(), "waits", arguments).await.unwrap();
    let queue = Queue::watch(broker.direct(), "waits".to_owned(), Queues::quorum()).await.unwrap();
    queue.send(b"x".to_vec(), properties("a")).await.unwrap();
    let fails = |_: Context| async { Err::<(), _>(Failure::retry_after(Duration::from_secs(300))) };
    let config = AmqpConfig::builder(broker.direct(), "waits").build().unwrap();
    let running = Running::start(AmqpWorker::builder(config).build(MemoryStore::default(), fails).unwrap());
    running.until("ten deliveries", || Ok(running.worker().summary().received > 10)).await.unwrap();
    let summary = running.stop().await.unwrap();
    assert!(
        summary.not_yet > summary.unsettled,
        "the worker must republish before the broker's timeout expires: {summary:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn last_acks_reach_a_slow_quorum_queue_at_shutdown() {
    const MESSAGES: usize = 100;
    let test = "last_acks_reach_a_slow_quorum_queue_at_shutdown";
    let Some(broker) = DedicatedBroker::for_test(test, Release::Four, "").await.unwrap() else { return };
    // An ordered consumer without a single active consumer has no way to flush that keeps the order.
    let setups =
        [(Queues::quorum(), Lanes::None), (Queues::quorum().single_active_consumer(), Lanes::Partition)];
    for (kind, lanes) in setups {
        let queue = Queue::on(broker.direct(), "last-acks", kind).await.unwrap();
        queue.publish(0..MESSAGES).await.unwrap();
        let (proceed, folder) = (CancellationToken::new(), tempfile::tempdir().unwrap());
        let handler_proceed = proceed.clone();
        // Pace the handlers, so that each message gets its own ack.
        let handler = move |_: Context| {
            let paced = handler_proceed
                .clone()
                .cancelled_owned()
                .then(|()| tokio::time::sleep(Duration::from_millis(10)));
            paced.map(Ok::<(), Failure>)
        };
        let limits = Limits { handlers: 1, ..Limits::default() };
        let config = WorkerConfig { lanes, limits, ..WorkerConfig::default() };
        let worker = queue.worker(AmqpConfig::builder(&queue.address, &queue.name)).unwrap().worker(config);
        let running = Running::start(worker.build(MemoryStore::default(), handler).unwrap());
        running
            .until("all deliveries", || Ok(running.worker().summary().received == MESSAGES as u64))
            .await
            .unwrap();

        // Suspend the queue's leader until one second after the shutdown has begun.
        let (leader, stopped) = (format!("'%2F_{}'", queue.name), folder.path().join("stopped"));
        let stall = format!(
            "sys:suspend({leader}), spawn(fun Wait() -> case filelib:is_file({stopped:?}) of \
             true -> timer:sleep(1000), sys:resume({leader}); false -> timer:sleep(20), Wait() end end)."
        );
        broker.control(&["eval", &stall]).await.unwrap();
        proceed.cancel();
        running
            .until("all deliveries to be settled", || Ok(running.worker().summary().in_flight == 0))
            .await
            .unwrap();
        std::fs::write(stopped, "").unwrap();
        running.stop().await.unwrap();
        // The confirm of this publish comes after the queue has applied all earlier acks.
        queue.publish(0..1).await.unwrap();
        queue.until_count(&queue.name, 1).await.unwrap();
    }
}
