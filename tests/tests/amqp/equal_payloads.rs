//! Tests messages that have the same ID and payload, and differ in their routing key or type.

use std::future::ready;
use std::time::Duration;

use einmal::operator::{Actor, Filter, Operator, RedriveOptions};
use einmal::{Context, Failure, IdSource, Identify, MemoryStore, Policy};
use einmal_amqp::{AmqpCollector, AmqpConfig, Delays, OrderKey, Queues, delivery_of};
use einmal_app::testing::{Harness, Outcome};
use einmal_app::{Consumer, handler};
use einmal_tests::amqp::{Queue, declare};
use einmal_tests::running::{Running, Runs};
use lapin::message::Delivery;
use lapin::options::{BasicGetOptions, BasicRejectOptions, ExchangeDeclareOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, ExchangeKind};

const DELAY: Duration = Duration::from_millis(200);

fn in_payload() -> Identify {
    Identify::new([IdSource::json_pointer("/id")])
}

/// Declares an exchange that sends everything to `queue`, and is deleted with it.
async fn bind(queue: &Queue, exchange: &str) {
    let options = ExchangeDeclareOptions { auto_delete: true, durable: true, ..Default::default() };
    let (channel, none) = (queue.channel(), FieldTable::default);
    channel.exchange_declare(exchange.into(), ExchangeKind::Fanout, options, none()).await.unwrap();
    let name = queue.name.as_str().into();
    channel.queue_bind(name, exchange.into(), "".into(), Default::default(), none()).await.unwrap();
}

async fn publish(queue: &Queue, exchange: &str, key: &str, event_type: &str) {
    let properties = BasicProperties::default().with_delivery_mode(2).with_type(event_type.into());
    publish_with(queue, exchange, key, properties).await;
}

async fn publish_with(queue: &Queue, exchange: &str, key: &str, properties: BasicProperties) {
    let sent = queue.channel().basic_publish(
        exchange.into(),
        key.into(),
        Default::default(),
        br#"{"id":"7"}"#,
        properties,
    );
    assert!(sent.await.unwrap().await.unwrap().is_ack());
}

async fn get(queue: &Queue) -> Delivery {
    queue.until_count(&queue.name, 1).await.unwrap();
    let message = queue.channel().basic_get(queue.name.as_str().into(), BasicGetOptions::default());
    message.await.unwrap().unwrap().delivery
}

async fn reject(message: Delivery) {
    message.reject(BasicRejectOptions { requeue: false }).await.unwrap();
}

/// Declares a queue with an exchange of the same name. Its rejected messages wait in a second queue, and return through
/// that exchange with the routing key `retry`.
async fn queue_with_retry_loop(test: &str) -> Option<Queue> {
    let plain = Queue::for_test(test, Queues::quorum()).await.unwrap()?;
    let name = format!("{}.work", plain.name);
    let wait = format!("{name}.wait");
    for (queue, exchange, key, ttl) in
        [(&name, "", wait.as_str(), None), (&wait, name.as_str(), "retry", Some(1))]
    {
        let mut arguments = FieldTable::default();
        arguments.insert("x-dead-letter-exchange".into(), AMQPValue::LongString(exchange.into()));
        arguments.insert("x-dead-letter-routing-key".into(), AMQPValue::LongString(key.into()));
        arguments.insert("x-expires".into(), AMQPValue::LongInt(600_000));
        if let Some(ttl) = ttl {
            arguments.insert("x-message-ttl".into(), AMQPValue::LongInt(ttl));
        }
        declare(&plain.address, queue, arguments).await.unwrap();
    }
    let queue = Queue::watch(plain.address.clone(), name, Queues::quorum()).await.unwrap();
    bind(&queue, &queue.name).await;
    Some(queue)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_routing_key_exchange_or_type_is_a_conflict() {
    let Some(queue) = Queue::for_test("another_routing_key", Queues::quorum()).await.unwrap() else { return };
    let (shop, refunds) = (queue.name.clone(), format!("{}.refunds", queue.name));
    bind(&queue, &shop).await;
    bind(&queue, &refunds).await;
    let config = queue.config().order_key(OrderKey::Header("account".into()));
    let builder = queue.worker(config).unwrap().identify(in_payload());
    let running = Running::start(builder.build(MemoryStore::default(), Runs::default().counter()).unwrap());
    for (exchange, key, event_type, expected) in [
        (&*shop, "order.placed", "order", [1, 0, 0]),
        (&shop, "order.placed", "order", [1, 1, 0]),
        ("", &queue.name, "order", [1, 2, 0]),
        (&shop, "order.cancelled", "order", [1, 2, 1]),
        (&shop, "order.placed", "refund", [1, 2, 2]),
        (&refunds, "", "order", [1, 2, 3]),
    ] {
        publish(&queue, exchange, key, event_type).await;
        let counts = || {
            let summary = running.worker().summary();
            [summary.ran_ok, summary.duplicate, summary.conflict]
        };
        let is_settled = || Ok(counts().iter().sum::<u64>() == expected.iter().sum::<u64>());
        running.until("the message to be settled", is_settled).await.unwrap();
        assert_eq!(counts(), expected, "{key} {event_type}");
    }
    running.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn own_loop_recognizes_a_message_that_a_dead_letter_exchange_sends_back() {
    let Some(queue) = queue_with_retry_loop("own_loop_retry_loop").await else { return };
    let harness = Harness::new(handler(|| async {})).consumer(Consumer::from_loop("orders").0.id_at("/id"));
    for (key, outcomes) in [
        ("order.placed", [Outcome::Handled, Outcome::Duplicate, Outcome::Duplicate]),
        ("order.cancelled", [Outcome::DeadLettered, Outcome::DeadLettered, Outcome::DeadLettered]),
    ] {
        publish(&queue, &queue.name, key, "order").await;
        for (round, expected) in outcomes.into_iter().enumerate() {
            let mut message = get(&queue).await;
            let delivery = delivery_of(queue.name.as_str(), &mut message);
            // An ID can depend on the key, so it stays the one with which the message has arrived.
            assert_eq!(delivery.key().unwrap(), if round == 0 { key } else { "retry" });
            assert_eq!(harness.process(&delivery).await, expected, "{key} in round {round}");
            match round {
                2 => drop(message.ack(Default::default()).await.unwrap()),
                _ => reject(message).await,
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn routing_key_survives_a_dead_letter_exchange_a_delay_queue_a_redrive_and_an_import() {
    let test = "routing_key_survives";
    let Some(queue) = Queue::for_test(test, Queues::quorum()).await.unwrap() else { return };
    bind(&queue, &queue.name).await;
    // This is how the broker sends a message back that this queue has dead-lettered.
    let text = |text: &str| AMQPValue::LongString(text.into());
    let mut death = FieldTable::default();
    death.insert("queue".into(), text(&queue.name));
    death.insert("reason".into(), text("rejected"));
    death.insert("exchange".into(), text(&queue.name));
    death.insert("routing-keys".into(), AMQPValue::FieldArray(vec![text("order.placed")].into()));
    let mut headers = FieldTable::default();
    headers.insert("x-death".into(), AMQPValue::FieldArray(vec![AMQPValue::FieldTable(death)].into()));
    publish_with(&queue, &queue.name, "retry", BasicProperties::default().with_headers(headers)).await;

    let runs = Runs::default();
    let noted = runs.clone();
    let handler = move |context: Context| {
        noted.note("7");
        assert_eq!(context.delivery().header("einmal-stored-route").count(), 0);
        ready(match noted.count("7") {
            1 => Err(Failure::retry_after(DELAY * 2)),
            2 => Err(Failure::reject("a bug")),
            _ => Ok(()),
        })
    };
    let store = MemoryStore::default();
    let builder = queue.worker(queue.config().delays(Delays::new([DELAY]))).unwrap().identify(in_payload());
    let builder = builder.policy(Policy::builder().max_wait(DELAY / 2).build().unwrap()).store_dead_letters();
    let running = Running::start(builder.build(store.clone(), handler).unwrap());
    let summary = || running.worker().summary();
    running.until("the dead letter", || Ok(summary().ran_failed + summary().conflict == 1)).await.unwrap();
    assert!(summary().received > 1, "the message has not passed a delay queue");

    let operator = Operator::new(store);
    let all = operator.select(&Filter::default()).await.unwrap();
    operator.redrive(&all, &RedriveOptions::default(), &Actor::new("ada", "fixed")).await.unwrap();
    running.until("the redrive", || Ok(summary().ran_ok == 1)).await.unwrap();

    let config = AmqpConfig::builder(&queue.address, queue.dead_letters()).build().unwrap();
    let collector = AmqpCollector::open(config).await.unwrap();
    let moved = collector.collect(&operator, None, |error| panic!("{error}")).await.unwrap();
    assert_eq!((moved.known, moved.stored), (1, 0));

    for key in ["order.placed", "retry"] {
        publish(&queue, &queue.name, key, "order").await;
    }
    running.until("both messages", || Ok(summary().duplicate + summary().conflict == 2)).await.unwrap();
    let summary = running.stop().await.unwrap();
    assert_eq!((runs.count("7"), summary.duplicate, summary.conflict), (3, 1, 1), "{summary:?}");
    let conflicts = queue.take(&queue.dead_letters()).await.unwrap();
    assert_eq!(einmal_tests::amqp::header(&conflicts[0], "einmal-routing-key").unwrap(), "retry");
}
