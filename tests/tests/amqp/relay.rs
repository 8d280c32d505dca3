//! Tests `AmqpDestination` with a relay that publishes to an exchange or a queue.

use std::sync::{Arc, Mutex};

use einmal::store::queue::ListKind;
use einmal::{Context, Failure, MemoryStore};
use einmal_amqp::{AmqpDestination, Queues};
use einmal_services::rabbitmq::Release;
use einmal_tests::amqp::{Queue, declare, header};
use einmal_tests::amqp_broker::DedicatedBroker;
use einmal_tests::running::Running;
use lapin::options::{ExchangeDeclareOptions, ExchangeDeleteOptions, QueueBindOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{Channel, ExchangeKind};

use crate::support::relay::{
    TRACEPARENT, TestRelay, assert_in_order, message, numbered, single_attempt, unlimited_attempts,
};

/// An exchange that has the same name as its queue.
struct Exchange<'a> {
    queue: &'a Queue,
    channel: Channel,
}

impl<'a> Exchange<'a> {
    async fn for_queue(queue: &'a Queue) -> Self {
        let connection = queue.config().build().unwrap().connect().await.unwrap();
        Self { queue, channel: connection.create_channel().await.unwrap() }
    }

    /// Declares the exchange, and binds the queue to it with `key`.
    async fn bind(&self, key: &str) {
        let (name, none) = (|| self.queue.name.as_str().into(), FieldTable::default);
        let options = ExchangeDeclareOptions { durable: true, ..ExchangeDeclareOptions::default() };
        self.channel.exchange_declare(name(), ExchangeKind::Direct, options, none()).await.unwrap();
        self.channel
            .queue_bind(name(), name(), key.into(), QueueBindOptions::default(), none())
            .await
            .unwrap();
    }

    async fn delete(&self) {
        let name = self.queue.name.as_str().into();
        self.channel.exchange_delete(name, ExchangeDeleteOptions::default()).await.unwrap();
    }

    fn relay(&self, key: &str) -> TestRelay {
        let builder = AmqpDestination::exchange(&self.queue.address, &self.queue.name, key);
        TestRelay::start(builder.policy(single_attempt()).build().unwrap())
    }
}

/// Empties the queue, and returns the ID and payload of each message.
async fn take(queue: &Queue) -> Vec<(String, Vec<u8>)> {
    let all = queue.take(&queue.name).await.unwrap().into_iter();
    all.map(|message| (message.properties.message_id().as_ref().unwrap().to_string(), message.data)).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn relayed_message_carries_its_id_and_headers_to_a_worker() {
    let test = "relayed_message_carries_its_id_and_headers_to_a_worker";
    let Some(queue) = Queue::for_test(test, Queues::quorum()).await.unwrap() else { return };
    let test_relay = TestRelay::start(AmqpDestination::queue(&queue.address, &queue.name).build().unwrap());
    let traced = || message().in_order_of("ann").header("traceparent", TRACEPARENT);
    let plain_and_event = || {
        [traced().header("raw", [0xff]).tombstone(), traced().cloud_event("/shop", "paid").json(&2).unwrap()]
    };
    let ids = test_relay.send(plain_and_event()).await;
    test_relay.until_sent(2, 0).await;
    let taken = queue.take(&queue.name).await.unwrap();
    let [plain, event] = &taken[..] else { panic!("{} messages", taken.len()) };
    assert_eq!(plain.properties.message_id().as_ref().unwrap().as_str(), ids[0]);
    assert_eq!((*plain.properties.delivery_mode(), &*plain.data), (Some(2), &b""[..]));
    let raw = plain.properties.headers().as_ref().unwrap().inner().get("raw");
    assert_eq!(raw, Some(&AMQPValue::ByteArray(vec![0xff].into())));
    assert_eq!(event.properties.content_type().as_ref().unwrap().as_str(), "application/json");
    for (name, value) in [("specversion", "1.0"), ("id", &ids[1]), ("source", "/shop"), ("type", "paid")] {
        assert_eq!(header(event, &format!("cloudEvents_{name}")).as_deref(), Some(value));
    }

    let ids = test_relay.send(plain_and_event()).await;
    let seen = Arc::new(Mutex::new(Vec::new()));
    let recorded = Arc::clone(&seen);
    let handler = move |context: Context| {
        let trace = context.delivery().traceparent().map(str::to_owned);
        recorded.lock().unwrap().push((context.key().id().as_str().to_owned(), trace));
        async { Ok::<(), Failure>(()) }
    };
    let worker = queue.worker(queue.config()).unwrap().build(MemoryStore::default(), handler);
    let running = Running::start(worker.unwrap());
    running.until("two runs", || Ok(seen.lock().unwrap().len() == 2)).await.unwrap();
    running.stop().await.unwrap();
    for id in [ids[0].clone(), format!("ce:5:/shop:{}", ids[1])] {
        assert!(seen.lock().unwrap().contains(&(id, Some(TRACEPARENT.to_owned()))), "{seen:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exchange_deleted_under_load_loses_no_message() {
    let test = "exchange_deleted_under_load_loses_no_message";
    let Some(queue) = Queue::for_test(test, Queues::classic()).await.unwrap() else { return };
    let exchange = Exchange::for_queue(&queue).await;
    exchange.bind("paid").await;
    let test_relay = exchange.relay("paid");
    test_relay.send(numbered(0..2000, 200)).await;
    test_relay.until_sent(200, 0).await;
    exchange.delete().await;
    test_relay.send(numbered(2000..2200, 200)).await;
    assert!(test_relay.until_health_issue("no exchange").await.contains("create the exchange"));
    exchange.bind("paid").await;
    test_relay.until_sent(2200, 0).await;
    test_relay.until_healthy().await;
    assert_in_order(take(&queue).await, 2200, 200);
    exchange.delete().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unroutable_message_does_not_count_as_delivered() {
    let test = "unroutable_message_does_not_count_as_delivered";
    let Some(queue) = Queue::for_test(test, Queues::classic()).await.unwrap() else { return };
    let exchange = Exchange::for_queue(&queue).await;
    exchange.bind("other").await;
    let test_relay = exchange.relay("fixed");
    test_relay.send(numbered(0..10, 10)).await;
    test_relay.until_health_issue("no queue is bound with \"fixed\"").await;
    assert_eq!(test_relay.sent(), 0);
    exchange.bind("fixed").await;
    test_relay.until_sent(10, 0).await;
    test_relay.until_healthy().await;

    // Mix routable and unroutable messages, because lapin can attribute a return to the wrong confirm.
    let mixed = numbered(10..400, 10).enumerate();
    let ids = test_relay
        .send(mixed.map(|(n, message)| if n % 2 == 0 { message.address("own") } else { message }))
        .await;
    test_relay.until_sent(205, 0).await;
    assert_eq!(
        test_relay
            .until_error(ListKind::Waiting, &ids[0], "no queue is bound with \"own\"")
            .await
            .history
            .failures,
        0
    );
    assert!(test_relay.is_delivering() && test_relay.sent() == 205);
    exchange.bind("own").await;
    test_relay.until_sent(400, 0).await;
    assert_in_order(take(&queue).await, 400, 10);
    exchange.delete().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_queue_pauses_its_destination() {
    let test = "full_queue_pauses_its_destination";
    let Some(queue) = Queue::for_test(test, Queues::classic()).await.unwrap() else { return };
    let (name, mut arguments) = (format!("{}.small", queue.name), FieldTable::default());
    arguments.insert("x-max-length".into(), AMQPValue::LongInt(2));
    arguments.insert("x-overflow".into(), AMQPValue::LongString("reject-publish".into()));
    declare(&queue.address, &name, arguments).await.unwrap();
    let test_relay = TestRelay::start(
        AmqpDestination::queue(&queue.address, &name).policy(single_attempt()).build().unwrap(),
    );
    test_relay.send(numbered(0..3, 1)).await;
    test_relay.until_health_issue("it is full").await;
    queue.take(&name).await.unwrap();
    test_relay.until_sent(3, 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_message_fails_without_affecting_other_messages() {
    let test = "invalid_message_fails_without_affecting_other_messages";
    let Some(queue) = Queue::for_test(test, Queues::classic()).await.unwrap() else { return };
    let builder = AmqpDestination::queue(&queue.address, &queue.name);
    let test_relay = TestRelay::start(builder.policy(single_attempt()).build().unwrap());
    let wrong = [
        (message().header("CC", "hush"), "one of the message's headers"),
        (message().header("wide", vec![b'x'; 200_000]), "larger than a frame"),
        (message().address("x".repeat(256)), "not a valid routing key"),
    ];
    let ids =
        test_relay.send(wrong.iter().map(|(message, _)| message.clone()).chain(numbered(0..200, 50))).await;
    test_relay.until_sent(200, 3).await;
    for (id, (_, expected)) in ids.iter().zip(wrong) {
        assert!(
            !format!("{:?}", test_relay.until_error(ListKind::Dead, id, expected).await).contains("hush")
        );
    }
    assert_in_order(take(&queue).await, 200, 50);
}

/// The cases share one test, because a dedicated broker takes long to start.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn relay_survives_a_size_limit_an_outage_and_a_memory_alarm() {
    let test = "relay_survives_a_size_limit_an_outage_and_a_memory_alarm";
    let broker = DedicatedBroker::for_test(test, Release::Four, "max_message_size = 20000").await.unwrap();
    let Some(broker) = broker else { return };
    let queue = Queue::on(broker.direct(), test, Queues::quorum()).await.unwrap();
    let to_queue = || AmqpDestination::queue(broker.address(), &queue.name);

    let limited = TestRelay::start(to_queue().policy(unlimited_attempts()).build().unwrap());
    let held = [300_000, 1, 1].map(|bytes| message().in_order_of("held").payload(vec![b'x'; bytes]));
    let ids = limited.send(held.into_iter().chain(numbered(0..200, 50))).await;
    limited.until_sent(200, 0).await;
    assert!(limited.until_error(ListKind::Waiting, &ids[0], "max_message_size").await.history.failures > 0);
    assert_in_order(take(&queue).await, 200, 50);
    drop(limited);

    let test_relay = TestRelay::start(to_queue().policy(single_attempt()).build().unwrap());
    test_relay.send(numbered(0..500, 50)).await;
    test_relay.until_sent(50, 0).await;
    broker.proxy.down();
    test_relay.send(numbered(500..550, 50)).await;
    test_relay.until_health_issue(&broker.proxy.address().to_string()).await;
    broker.proxy.resume();
    test_relay.until_sent(550, 0).await;

    broker.control(&["set_vm_memory_high_watermark", "0"]).await.unwrap();
    test_relay.send(numbered(550..700, 50)).await;
    test_relay.until_health_issue("blocked publishing: low on memory").await;
    broker.control(&["set_vm_memory_high_watermark", "0.6"]).await.unwrap();
    test_relay.until_sent(700, 0).await;
    test_relay.until_healthy().await;
    assert_in_order(take(&queue).await, 700, 50);

    let refused = TestRelay::start(to_queue().password("hush").build().unwrap());
    refused.send([message()]).await;
    assert!(!refused.until_health_issue("ACCESS_REFUSED").await.contains("hush"));
}

#[test]
fn invalid_destination_setting_is_named_in_the_error() {
    let address = "amqp://app:hush@broker";
    for (builder, field) in [
        (AmqpDestination::queue(address, ""), "queue"),
        (AmqpDestination::exchange(address, " a", "k"), "exchange"),
        (AmqpDestination::exchange(address, "a", "k".repeat(256)), "routing_key"),
        (AmqpDestination::queue("app:hush@broker", "q"), "address"),
    ] {
        let error = builder.clone().build().unwrap_err();
        assert!(error.field() == field && !format!("{builder:?} {error}").contains("hush"), "{error}");
    }
    assert!(!format!("{:?}", AmqpDestination::exchange(address, "a", "").build().unwrap()).contains("hush"));
}
