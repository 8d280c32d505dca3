//! An exchange or a queue as the destination of a relay.

use std::sync::{Arc, Mutex};

use einmal::store::queue::Which;
use einmal::{Context, Failure, MemoryStore};
use einmal_amqp::{AmqpDestination, Queues};
use einmal_services::rabbitmq::Release;
use einmal_tests::amqp::{Queue, declare, header};
use einmal_tests::amqp_broker::OwnBroker;
use einmal_tests::running::Running;
use lapin::options::{ExchangeDeclareOptions, ExchangeDeleteOptions, QueueBindOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{Channel, ExchangeKind};

use crate::relayed::{Relayed, TRACE, assert_in_order, message, numbered, patient, strict};

/// An exchange with the name of a queue.
struct Exchange<'a> {
    queue: &'a Queue,
    channel: Channel,
}

impl<'a> Exchange<'a> {
    async fn of(queue: &'a Queue) -> Self {
        let connection = queue.config().build().unwrap().connect().await.unwrap();
        Self { queue, channel: connection.create_channel().await.unwrap() }
    }

    /// Makes it, and binds the queue by `key`.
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

    fn relay(&self, key: &str) -> Relayed {
        let builder = AmqpDestination::exchange(&self.queue.address, &self.queue.name, key);
        Relayed::start(builder.policy(strict()).build().unwrap())
    }
}

/// Ids and payloads.
async fn take(queue: &Queue) -> Vec<(String, Vec<u8>)> {
    let all = queue.take(&queue.name).await.unwrap().into_iter();
    all.map(|message| (message.properties.message_id().as_ref().unwrap().to_string(), message.data)).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_relayed_message_has_its_id_and_headers_and_a_worker_finds_them() {
    let test = "a_relayed_message_has_its_id_and_headers_and_a_worker_finds_them";
    let Some(queue) = Queue::for_test(test, Queues::quorum()).await.unwrap() else { return };
    let relayed = Relayed::start(AmqpDestination::queue(&queue.address, &queue.name).build().unwrap());
    let traced = || message().in_order_of("ann").header("traceparent", TRACE);
    let both = || {
        [traced().header("raw", [0xff]).tombstone(), traced().cloud_event("/shop", "paid").json(&2).unwrap()]
    };
    let ids = relayed.send(both()).await;
    relayed.until_sent(2, 0).await;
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

    let ids = relayed.send(both()).await;
    let seen = Arc::new(Mutex::new(Vec::new()));
    let noted = Arc::clone(&seen);
    let handler = move |context: Context| {
        let trace = context.delivery().traceparent().map(str::to_owned);
        noted.lock().unwrap().push((context.key().id().as_str().to_owned(), trace));
        async { Ok::<(), Failure>(()) }
    };
    let worker = queue.worker(queue.config()).unwrap().build(MemoryStore::default(), handler);
    let running = Running::start(worker.unwrap());
    running.until("two runs", || Ok(seen.lock().unwrap().len() == 2)).await.unwrap();
    running.stop().await.unwrap();
    for id in [ids[0].clone(), format!("ce:5:/shop:{}", ids[1])] {
        assert!(seen.lock().unwrap().contains(&(id, Some(TRACE.to_owned()))), "{seen:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_exchange_that_is_deleted_under_load_loses_nothing() {
    let test = "an_exchange_that_is_deleted_under_load_loses_nothing";
    let Some(queue) = Queue::for_test(test, Queues::classic()).await.unwrap() else { return };
    let exchange = Exchange::of(&queue).await;
    exchange.bind("paid").await;
    let relayed = exchange.relay("paid");
    relayed.send(numbered(0..2000, 200)).await;
    relayed.until_sent(200, 0).await;
    exchange.delete().await;
    relayed.send(numbered(2000..2200, 200)).await;
    assert!(relayed.until_down("no exchange").await.contains("make the exchange"));
    exchange.bind("paid").await;
    relayed.until_sent(2200, 0).await;
    relayed.until_healthy().await;
    assert_in_order(take(&queue).await, 2200, 200);
    exchange.delete().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_no_queue_takes_is_not_delivered() {
    let test = "what_no_queue_takes_is_not_delivered";
    let Some(queue) = Queue::for_test(test, Queues::classic()).await.unwrap() else { return };
    let exchange = Exchange::of(&queue).await;
    exchange.bind("other").await;
    let relayed = exchange.relay("fixed");
    relayed.send(numbered(0..10, 10)).await;
    relayed.until_down("no queue takes \"fixed\"").await;
    assert_eq!(relayed.sent(), 0);
    exchange.bind("fixed").await;
    relayed.until_sent(10, 0).await;
    relayed.until_healthy().await;

    // Mixed, for the client can give a return to the wrong confirmation.
    let mixed = numbered(10..400, 10).enumerate();
    let ids = relayed.send(mixed.map(|(n, one)| if n % 2 == 0 { one.address("own") } else { one })).await;
    relayed.until_sent(205, 0).await;
    assert_eq!(
        relayed.until_said(Which::Waiting, &ids[0], "no queue takes \"own\"").await.history.failures,
        0
    );
    assert!(relayed.is_delivering() && relayed.sent() == 205);
    exchange.bind("own").await;
    relayed.until_sent(400, 0).await;
    assert_in_order(take(&queue).await, 400, 10);
    exchange.delete().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_queue_pauses_its_destination() {
    let test = "a_full_queue_pauses_its_destination";
    let Some(queue) = Queue::for_test(test, Queues::classic()).await.unwrap() else { return };
    let (name, mut arguments) = (format!("{}.small", queue.name), FieldTable::default());
    arguments.insert("x-max-length".into(), AMQPValue::LongInt(2));
    arguments.insert("x-overflow".into(), AMQPValue::LongString("reject-publish".into()));
    declare(&queue.address, &name, arguments).await.unwrap();
    let relayed =
        Relayed::start(AmqpDestination::queue(&queue.address, &name).policy(strict()).build().unwrap());
    relayed.send(numbered(0..3, 1)).await;
    relayed.until_down("it is full").await;
    queue.take(&name).await.unwrap();
    relayed.until_sent(3, 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_can_not_be_published_is_charged_and_its_neighbours_are_not() {
    let test = "what_can_not_be_published_is_charged_and_its_neighbours_are_not";
    let Some(queue) = Queue::for_test(test, Queues::classic()).await.unwrap() else { return };
    let builder = AmqpDestination::queue(&queue.address, &queue.name);
    let relayed = Relayed::start(builder.policy(strict()).build().unwrap());
    let wrong = [
        (message().header("CC", "hush"), "one of its headers"),
        (message().header("wide", vec![b'x'; 200_000]), "larger than a frame"),
        (message().address("x".repeat(256)), "no routing key"),
    ];
    let ids = relayed.send(wrong.iter().map(|(one, _)| one.clone()).chain(numbered(0..200, 50))).await;
    relayed.until_sent(200, 3).await;
    for (id, (_, words)) in ids.iter().zip(wrong) {
        assert!(!format!("{:?}", relayed.until_said(Which::Dead, id, words).await).contains("hush"));
    }
    assert_in_order(take(&queue).await, 200, 50);
}

/// One test, for a broker of its own takes long to start.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_relay_outlasts_a_size_limit_an_outage_and_an_alarm() {
    let test = "a_relay_outlasts_a_size_limit_an_outage_and_an_alarm";
    let broker = OwnBroker::for_test(test, Release::Four, "max_message_size = 20000").await.unwrap();
    let Some(broker) = broker else { return };
    let queue = Queue::on(broker.direct(), test, Queues::quorum()).await.unwrap();
    let to_queue = || AmqpDestination::queue(broker.address(), &queue.name);

    let limited = Relayed::start(to_queue().policy(patient()).build().unwrap());
    let held = [300_000, 1, 1].map(|bytes| message().in_order_of("held").payload(vec![b'x'; bytes]));
    let ids = limited.send(held.into_iter().chain(numbered(0..200, 50))).await;
    limited.until_sent(200, 0).await;
    assert!(limited.until_said(Which::Waiting, &ids[0], "max_message_size").await.history.failures > 0);
    assert_in_order(take(&queue).await, 200, 50);
    drop(limited);

    let relayed = Relayed::start(to_queue().policy(strict()).build().unwrap());
    relayed.send(numbered(0..500, 50)).await;
    relayed.until_sent(50, 0).await;
    broker.proxy.down();
    relayed.send(numbered(500..550, 50)).await;
    relayed.until_down(&broker.proxy.address().to_string()).await;
    broker.proxy.resume();
    relayed.until_sent(550, 0).await;

    broker.control(&["set_vm_memory_high_watermark", "0"]).await.unwrap();
    relayed.send(numbered(550..700, 50)).await;
    relayed.until_down("takes no messages: low on memory").await;
    broker.control(&["set_vm_memory_high_watermark", "0.6"]).await.unwrap();
    relayed.until_sent(700, 0).await;
    relayed.until_healthy().await;
    assert_in_order(take(&queue).await, 700, 50);

    let refused = Relayed::start(to_queue().password("hush").build().unwrap());
    refused.send([message()]).await;
    assert!(!refused.until_down("ACCESS_REFUSED").await.contains("hush"));
}

#[test]
fn a_wrong_setting_of_a_destination_is_named() {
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
