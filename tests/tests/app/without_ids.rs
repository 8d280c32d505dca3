//! Messages without a single ID field, on real brokers. `pull` runs the same check on NATS and SQS.

use std::future::ready;
use std::time::Duration;

use einmal::{Context, Failure, Identify, MemoryStore, MissingIdPolicy, Policy};
use einmal_app::amqp::{Delays, Queues};
use einmal_app::testing::{Harness, Outcome};
use einmal_app::{Consumer, Plain, RabbitMq, Service, Source, handler};
use einmal_test_support::logs::Logs;
use einmal_test_support::worker::Journal;
use einmal_tests::amqp::Queue;
use lapin::BasicProperties;
use serde_json::json;

use crate::common::Running;

/// Consumes two equal messages, each of which fails once and waits at its broker.
pub(crate) async fn assert_ids_survive_a_requeue<K: Source>(consumer: Consumer<K>) {
    let runs = Journal::default();
    let noted = runs.clone();
    let fail_once = move |context: Context| {
        let (delivery, attempt) = (context.delivery(), context.attempt());
        let leaked = delivery.header("einmal-delivery-id").count();
        noted.append(format!("attempt {attempt}, redelivered {:?}, leaked {leaked}", delivery.redelivered()));
        ready(if attempt == 1 { Err(Failure::retry_after(Duration::from_secs(1))) } else { Ok(()) })
    };
    let policy = Policy::builder().max_wait(Duration::from_millis(1)).build().unwrap();
    let consumer = consumer.at_least_once().durable_retries(None).policy(policy);
    let running =
        Running::start(Service::builder(MemoryStore::default()).consume(consumer, Plain(fail_once)));
    runs.wait_len(4).await;
    running.stop().await.unwrap();
    assert_eq!(runs.count("attempt 2, redelivered Some(true), leaked 0"), 2, "{:?}", runs.lines());
}

pub(crate) async fn assert_warns_of_the_position<K: Source>(consumer: Consumer<K>) {
    let logs = Logs::default();
    let _logs = tracing::dispatcher::set_default(&logs.subscriber(tracing::Level::WARN));
    let consumer = consumer.identify(Identify::default().or(MissingIdPolicy::Position));
    let service = Service::builder(MemoryStore::default()).consume(consumer, handler(|| async {}));
    service.run_until(async {}).await.unwrap();
    assert_eq!(logs.count(&["`MissingIdPolicy::Position` has no effect"]), 1);
}

#[tokio::test]
async fn rabbitmq_has_no_position_but_keeps_delivery_ids_in_its_delay_queues() {
    let Some(queue) = Queue::for_test("delivery_ids", Queues::quorum()).await.unwrap() else { return };
    for _ in 0..2 {
        queue.send(b"ON".to_vec(), BasicProperties::default()).await.unwrap();
    }
    let consumer = || {
        let config = queue.config().delays(Delays::new([Duration::from_secs(1)]));
        RabbitMq::new(&queue.address).queue(&queue.name).configure_client(|_| config)
    };
    assert_ids_survive_a_requeue(consumer().dead_letter_queue(queue.dead_letters())).await;
    assert_warns_of_the_position(consumer().dead_letter_queue(queue.dead_letters())).await;
}

#[tokio::test]
async fn consumers_id_settings_replace_the_default_sources_and_combine() {
    let consumer = || Consumer::from_loop("orders").0;
    let payloads = ["paid", "shipped", "paid"].map(|event| json!({ "order": 1, "event": event }));
    for (consumer, runs) in [
        (consumer().id_from_fields(["/order", "/event"]), 2),
        (consumer().id_from_content(), 2),
        (consumer().at_least_once(), 3),
        (consumer().at_least_once().id_at("/event"), 2),
        (consumer().id_at("/id").at_least_once(), 3),
    ] {
        let (harness, mut ran) = (Harness::new(handler(|| async {})).consumer(consumer), 0);
        for payload in &payloads {
            ran += usize::from(matches!(harness.deliver("constant", payload).await, Outcome::Handled));
        }
        assert_eq!((ran, harness.dead_letters().len()), (runs, 0));
    }
}

#[tokio::test]
async fn content_id_that_would_ignore_the_routing_key_is_refused() {
    let address = format!("amqp://127.0.0.1:{}", einmal_services::free_port().unwrap());
    let consumer = RabbitMq::new(address).queue("orders").order_by_header("order").id_from_content();
    let service = Service::builder(MemoryStore::default()).consume(consumer, handler(|| async {}));
    let error = format!("{:#}", service.run_until(async {}).await.unwrap_err());
    assert!(error.contains("different routing keys would be duplicates"), "{error}");
}
