//! Tests a worker under load while its Kafka broker freezes, stops or is killed, the network fails, or a batch is
//! corrupt.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use einmal::MemoryStore;
use einmal::worker::{Lanes, WorkerConfig};
use einmal_kafka::KafkaWorker;
use einmal_services::proxy::{Direction, Flow};
use einmal_services::{Service, address_or_skip, skip};
use einmal_tests::kafka::Topic;
use einmal_tests::kafka_broker::{DedicatedBroker, NO_DEDICATED_BROKER};
use einmal_tests::kafka_worker::{Running, Runs, ids_of};
use einmal_tests::log_broker::id_of;
use rustix::process::Signal;

use crate::support::slow_until;

const MESSAGES: usize = 10_000;
const PARTITIONS: usize = 4;

/// One worker runs through all faults, which are applied to one broker in turn.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_id_runs_once_when_the_broker_fails_under_load() {
    let test = "each_id_runs_once_when_the_broker_fails_under_load";
    if address_or_skip(Service::Kafka, test).is_none() {
        return;
    }
    let Some(mut broker) = DedicatedBroker::start().await.unwrap() else {
        return skip(test, Service::Kafka, NO_DEDICATED_BROKER);
    };
    let topic = Topic::create(broker.proxy.address().to_string(), test, PARTITIONS, &[]).await.unwrap();
    topic.produce(0..MESSAGES).unwrap();

    let runs = Runs::default();
    let faults_ended = Arc::new(AtomicBool::new(false));
    let handler = slow_until(&faults_ended, Duration::from_millis(40), &runs);
    let mut client = topic.member();
    // Detect an unresponsive broker quickly.
    client.set("socket.timeout.ms", "3000").set("reconnect.backoff.max.ms", "1000");
    let worker = KafkaWorker::builder(
        topic.config(client).commit_failure_timeout(Duration::from_secs(2)).build().unwrap(),
    )
    .worker(WorkerConfig { lanes: Lanes::Partition, ..WorkerConfig::default() })
    .dead_letters(None)
    .build(MemoryStore::default(), handler)
    .unwrap();
    let running = Running::start(worker);
    let committed_total = || topic.committed().map(|all| all.iter().sum::<usize>()).unwrap_or_default();
    let mut ids_after_last_fault = 0;
    for fault in ["stop", "cut", "stall", "swallow", "term", "kill"] {
        // Wait until the worker has recovered from the previous fault.
        running
            .until("work", || Ok(runs.ids() > ids_after_last_fault + 50 && committed_total() > 0))
            .await
            .unwrap();
        let health = running.worker().health();
        let until_unavailable =
            || running.until("the worker to notice the outage", || Ok(!health.read().ready));
        match fault {
            "stop" => {
                broker.signal(Signal::STOP).unwrap();
                until_unavailable().await.unwrap();
                broker.signal(Signal::CONT).unwrap();
            }
            "cut" => broker.proxy.cut(),
            "stall" => {
                broker.proxy.stall();
                until_unavailable().await.unwrap();
                broker.proxy.resume();
            }
            "swallow" => {
                broker.proxy.set(Direction::ToClient, Flow::Swallow);
                until_unavailable().await.unwrap();
                broker.proxy.cut();
                broker.proxy.resume();
            }
            signal => {
                broker.signal(if signal == "term" { Signal::TERM } else { Signal::KILL }).unwrap();
                broker.wait().unwrap();
                until_unavailable().await.unwrap();
                broker.run().await.unwrap();
            }
        }
        println!("{fault}: {} IDs ran, {} messages are committed", runs.ids(), committed_total());
        ids_after_last_fault = runs.ids();
    }
    faults_ended.store(true, Ordering::SeqCst);
    running.until("the commit of everything", || Ok(committed_total() == MESSAGES)).await.unwrap();
    running.stop().await.unwrap();
    for number in 0..MESSAGES {
        assert_eq!(runs.count(&id_of(number)), 1, "message {number}");
    }
}

/// By default librdkafka delivers corrupt data. With `check.crcs` it reports an error, which must stop the worker.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_batch_stops_the_worker_and_is_not_skipped() {
    let test = "corrupt_batch_stops_the_worker_and_is_not_skipped";
    if address_or_skip(Service::Kafka, test).is_none() {
        return;
    }
    let Some(mut broker) = DedicatedBroker::start().await.unwrap() else {
        return skip(test, Service::Kafka, NO_DEDICATED_BROKER);
    };
    let topic = Topic::create(broker.proxy.address().to_string(), test, 2, &[]).await.unwrap();
    // Partition 0 gets the even numbers, so each of its batches has five messages.
    (0..3).for_each(|batch| topic.produce(batch * 10..batch * 10 + 10).unwrap());
    broker.signal(Signal::TERM).unwrap();
    broker.wait().unwrap();
    broker.damage(&topic.name, 7).unwrap();
    broker.run().await.unwrap();

    let (running, runs) = Running::by_header(&topic).unwrap();
    let error = running.end().await.unwrap_err();
    println!("{error:?}");
    let message = error.to_string();
    assert!(message.contains("damaged") && message.contains(&format!("{} [0]", topic.name)), "{error:?}");
    let committed = topic.committed().unwrap()[0];
    assert!(committed <= 5, "{committed}");
    let intact_ids = ids_of((0..30).filter(|number| number % 2 == 1 || *number < 10));
    assert!(runs.once().unwrap().iter().all(|id| intact_ids.contains(id)));
}
