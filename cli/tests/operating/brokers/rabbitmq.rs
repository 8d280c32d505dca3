//! Tests `einmal collect rabbitmq` and the redrive of the collected dead letters against a real RabbitMQ broker.

use std::sync::Arc;
use std::time::Instant;

use einmal::MemoryStore;
use einmal::operator::{Filter, Operator};
use einmal_amqp::lapin::options::{BasicPublishOptions, ConfirmSelectOptions, QueueDeclareOptions};
use einmal_amqp::lapin::types::{AMQPValue, FieldTable};
use einmal_amqp::lapin::{BasicProperties, Channel, Connection};
use einmal_amqp::{
    AmqpCollector, AmqpConfig, AmqpConfigBuilder, AmqpMessage, AmqpWorker, AmqpWorkerBuilder, CollectError,
    OrderKey, Queues,
};
use einmal_services::{Service, address_or_skip};
use einmal_testkit::FaultyStore;
use futures_util::StreamExt;
use serde_json::json;
use tokio_util::sync::CancellationToken;

use super::fixture::{Fixture, assert_fails, original_headers};
use crate::harness::dead_letter_count;
use crate::harness::{id, until};

struct Rabbit {
    url: String,
    fixture: Fixture,
    channel: Channel,
    _connection: Connection,
}

fn table(all: impl IntoIterator<Item = (&'static str, AMQPValue)>) -> FieldTable {
    let mut table = FieldTable::default();
    for (name, value) in all {
        table.insert(name.into(), value);
    }
    table
}

fn text(text: &str) -> AMQPValue {
    AMQPValue::LongString(text.into())
}

fn properties(number: usize) -> BasicProperties {
    BasicProperties::default().with_message_id(id(number).into()).with_delivery_mode(2)
}

impl Rabbit {
    async fn new() -> Option<Self> {
        let url = address_or_skip(Service::RabbitMq, "operating::brokers::rabbitmq")?;
        let connection = AmqpConfig::builder(&url, "none").build().unwrap().connect().await.unwrap();
        let channel = connection.create_channel().await.unwrap();
        channel.confirm_select(ConfirmSelectOptions::default()).await.unwrap();
        Some(Self { url, fixture: Fixture::new().await, channel, _connection: connection })
    }

    fn config(&self) -> AmqpConfigBuilder {
        AmqpConfig::builder(&self.url, &self.fixture.name).declare(Queues::quorum())
    }

    fn start(&self, worker: AmqpWorkerBuilder) -> Arc<AmqpWorker> {
        let worker =
            Arc::new(worker.build(self.fixture.store.clone(), self.fixture.handler.as_handler()).unwrap());
        let running = Arc::clone(&worker);
        // Without a health issue, the worker would be ready before it has started. The consumer clears this issue
        // once it is consuming from the queue.
        worker.health().issue(einmal::__private::IssueKind::AmqpConsumer).fail_readiness("not started");
        self.fixture
            .workers
            .lock()
            .unwrap()
            .spawn(async move { running.run(CancellationToken::new()).await.unwrap() });
        until("the worker to start consuming", || worker.health().read().ready);
        worker
    }

    async fn send(&self, exchange: &str, key: &str, properties: BasicProperties) {
        let options = BasicPublishOptions::default();
        let sent = self.channel.basic_publish(exchange.into(), key.into(), options, b"hi", properties);
        assert!(sent.await.unwrap().await.unwrap().is_ack());
    }

    async fn send_all(&self, queue: &str, numbers: impl Iterator<Item = usize>) {
        let send = |number| self.send("", queue, properties(number));
        futures_util::stream::iter(numbers).for_each_concurrent(500, send).await;
    }

    /// Declares a queue, and returns its numbers of ready messages and of consumers.
    async fn declare(&self, queue: &str, options: QueueDeclareOptions, arguments: FieldTable) -> (u32, u32) {
        let queue = self.channel.queue_declare(queue.into(), options, arguments).await.unwrap();
        (queue.message_count(), queue.consumer_count())
    }

    /// Waits until the dead-letter queue has no consumers and holds `count` messages, or any number if `count` is
    /// `None`.
    async fn until_dead_letter_queue_is_idle(&self, count: Option<u32>) {
        let (queue, passive) = (self.fixture.dead_letter_queue(), QueueDeclareOptions::default().passive());
        let queue_stats =
            || tokio::runtime::Handle::current().block_on(self.declare(&queue, passive, table([])));
        let matches = |(waiting, consumers)| consumers == 0 && count.is_none_or(|count| count == waiting);
        tokio::task::block_in_place(|| {
            until("the dead-letter queue to be idle with the expected length", || matches(queue_stats()))
        });
    }

    fn collect(&self) -> u64 {
        let arguments = ["collect", "rabbitmq", &self.url, &self.fixture.dead_letter_queue(), "--yes"];
        self.fixture.run_json(&arguments, 0)["stored"].as_u64().unwrap()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_collect_from_queue_and_redrive_apply_each_effect_once() {
    let Some(rabbit) = Rabbit::new().await else { return };
    let (fixture, count, started_at) = (&rabbit.fixture, dead_letter_count(), Instant::now());
    let worker = rabbit.start(AmqpWorker::builder(rabbit.config().build().unwrap()));
    rabbit.send_all(&fixture.name, 0..count).await;
    until("all messages to fail", || worker.summary().ran_failed == count as u64);
    assert!(fixture.stored_dead_letters().await.is_empty(), "the dead letters must be only in the broker");
    fixture.handler.fix();
    fixture.force_half(count).await;
    rabbit.send_all(&fixture.name, (0..count).step_by(2)).await;
    until("half of the messages to complete", || fixture.handler.effects() == count / 2);

    fixture.kill_collect_midway(
        &["collect", "rabbitmq", &rabbit.url, &fixture.dead_letter_queue(), "--yes"],
        count,
    );
    rabbit.until_dead_letter_queue_is_idle(None).await;
    eprintln!("dead letters that the killed command had not collected: {}", rabbit.collect());
    // The broker can be late in requeueing the killed command's unacknowledged messages.
    rabbit.collect();
    fixture.redrive_and_assert_each_once(count, started_at).await;
    assert_eq!(rabbit.collect(), 0);
}

/// Covers three setups: dead letters go only to the broker, to both the broker and the store, and only to the store.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redrive_restores_original_message_and_second_failure_stays_in_store() {
    for (has_queue, stores_dead_letters) in [(true, false), (true, true), (false, true)] {
        let Some(rabbit) = Rabbit::new().await else { return };
        let fixture = &rabbit.fixture;
        let config = rabbit.config().order_key(OrderKey::Header("tenant".into())).build().unwrap();
        let worker = AmqpWorker::builder(config).dead_letters(has_queue.then(Default::default));
        let worker = rabbit.start(if stores_dead_letters { worker.store_dead_letters() } else { worker });
        let (queue, key) = (fixture.name.as_str(), format!("{}.eu", fixture.name));
        let (options, none) = (Default::default(), table([]));
        rabbit
            .channel
            .queue_bind(queue.into(), "amq.direct".into(), key.as_str().into(), options, none)
            .await
            .unwrap();
        let nested = AMQPValue::FieldTable(table([("rate", AMQPValue::Double(0.5))]));
        let sent = properties(0)
            .with_priority(3)
            .with_timestamp(7)
            .with_reply_to("r".into())
            .with_app_id("a".into());
        let typed = [("tenant", text("t1")), ("n", AMQPValue::ShortInt(-2)), ("nested", nested)];
        let sent = sent.with_headers(table(typed));
        rabbit.send("amq.direct", &key, sent.clone()).await;
        until("the message to fail", || worker.summary().ran_failed == 1);
        if !stores_dead_letters {
            assert_eq!(rabbit.collect(), 1);
        }

        fixture.redrive().await;
        assert_eq!(
            fixture
                .stored_dead_letters()
                .await
                .iter()
                .map(|dead_letter| dead_letter.redrives)
                .collect::<Vec<_>>(),
            [1]
        );
        if has_queue {
            rabbit.until_dead_letter_queue_is_idle(Some(stores_dead_letters.into())).await;
        }
        fixture.handler.fix();
        fixture.redrive().await;
        if has_queue {
            assert_eq!(rabbit.collect(), 0, "the broker's copy of a completed message must not come back");
            assert!(fixture.stored_dead_letters().await.is_empty());
            rabbit.until_dead_letter_queue_is_idle(Some(0)).await;
        }
        rabbit.send("amq.direct", &key, sent.clone().with_message_id(id(1).into())).await;
        until("the reference message to run", || fixture.handler.effects() == 2);
        let (redriven, reference) = (fixture.handler.only_delivery(0), fixture.handler.only_delivery(1));
        let message = redriven.original::<AmqpMessage>().unwrap();
        assert_eq!(
            (&*message.exchange, &message.routing_key, &message.properties),
            ("amq.direct", &key, &sent)
        );
        assert_eq!(
            (redriven.key(), redriven.sent_at(), redriven.position()),
            (reference.key(), reference.sent_at(), reference.position())
        );
        assert_eq!(
            original_headers(&redriven)[1..],
            reference.headers()[1..],
            "all headers except the ID must match"
        );
        assert!(worker.health().read().ready);
        fixture.assert_no_false_warning();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn version_0_1_0_dead_letter_is_redriven_and_refused_collect_removes_nothing() {
    let Some(rabbit) = Rabbit::new().await else { return };
    let (fixture, queue) = (&rabbit.fixture, rabbit.fixture.dead_letter_queue());
    let fails = |arguments: &[&str], message| {
        let mut command = fixture.einmal(&[&["collect", "rabbitmq"], arguments].concat());
        assert_fails(&command.env("EINMAL_AMQP_URL", &rabbit.url).output().unwrap(), 2, message);
    };
    fails(&[&queue, "--yes"], "there is no queue");
    rabbit.start(AmqpWorker::builder(rabbit.config().build().unwrap()));
    let mut all = fixture.version_0_1_0_headers();
    all.extend([("einmal-queue", fixture.name.clone()), ("einmal-exchange", "shop".into())]);
    all.push(("einmal-routing-key", "eu".into()));
    let headers = table(all.iter().map(|(name, value)| (*name, text(value))));
    rabbit.send("", &queue, properties(0).with_headers(headers)).await;

    let live = format!("{}.live", fixture.name);
    rabbit.declare(&live, QueueDeclareOptions::durable(), table([])).await;
    rabbit.send("", &live, properties(1)).await;
    fails(&[&live, "--yes"], "--any-queue");
    fails(&[&queue], "--yes");
    let wrong_url = format!("amqp://nobody:hunter2@{}", rabbit.url.rsplit('@').next().unwrap());
    fails(&[&wrong_url, &queue, "--yes"], "check user, password");
    fails(&[&wrong_url], "the dead-letter queue is missing");
    assert_eq!(rabbit.collect(), 1);
    let delivery = fixture.redrive_version_0_1_0_dead_letter().await;
    let message = delivery.original::<AmqpMessage>().unwrap();
    assert_eq!(
        (&*message.exchange, &*message.routing_key, &message.properties),
        ("shop", "eu", &properties(0))
    );
}

/// RabbitMQ itself dead-letters the messages, into a quorum queue with the default limit of 20 deliveries.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_outage_during_collect_loses_no_dead_letter_of_a_quorum_queue() {
    let Some(rabbit) = Rabbit::new().await else { return };
    let (fixture, queue, durable) =
        (&rabbit.fixture, rabbit.fixture.dead_letter_queue(), QueueDeclareOptions::durable());
    rabbit.declare(&queue, durable, table([("x-queue-type", text("quorum"))])).await;
    let source = format!("{}-source", fixture.name);
    let dead_letter_arguments =
        [("x-dead-letter-exchange", text("")), ("x-dead-letter-routing-key", text(&queue))];
    let expires = dead_letter_arguments.into_iter().chain([("x-message-ttl", AMQPValue::LongInt(0))]);
    rabbit.declare(&source, durable, table(expires)).await;
    rabbit.send_all(&source, 0..5).await;
    rabbit.until_dead_letter_queue_is_idle(Some(5)).await;

    let store = FaultyStore::new(MemoryStore::default());
    let (faults, operator) = (store.faults(), Operator::new(store));
    let open = || AmqpCollector::open(AmqpConfig::builder(&rabbit.url, &queue).build().unwrap());
    faults.down(true);
    for _ in 0..30 {
        let collected = open()
            .await
            .unwrap()
            .collect(&operator, None, |_| {
                panic!("a dead letter was consumed while the store was unavailable")
            })
            .await;
        assert!(matches!(collected, Err(CollectError::Store(_))), "{collected:?}");
    }

    // Now the store responds but rejects writes. A collector that is cancelled at this point has acknowledged
    // nothing.
    faults.clear();
    faults.settles_down(true);
    let (collector, failed) = (open().await.unwrap(), CancellationToken::new());
    assert!(
        failed.run_until_cancelled(collector.collect(&operator, None, |_| failed.cancel())).await.is_none()
    );
    rabbit.until_dead_letter_queue_is_idle(Some(5)).await;

    // A collector that waits for the store moves the messages that it counted when it opened, and no later ones.
    let collector = open().await.unwrap();
    rabbit.send_all(&queue, 5..6).await;
    let moved = collector.collect(&operator, None, |_| faults.clear()).await.unwrap();
    assert_eq!((moved.stored, moved.missed), (5, 0));
    rabbit.until_dead_letter_queue_is_idle(Some(1)).await;
    let groups = operator.groups(&Filter::default()).await.unwrap();
    let groups: Vec<_> = groups.iter().map(|group| json!([group.scope, group.reason, group.count])).collect();
    assert_eq!(groups, [json!([source, "foreign", 5])]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn collect_takes_connection_settings_and_asks_first() {
    let Some(rabbit) = Rabbit::new().await else { return };
    let (fixture, queue) = (&rabbit.fixture, rabbit.fixture.dead_letter_queue());
    let durable = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
    rabbit.declare(&queue, durable, table([])).await;
    rabbit.send("", &queue, properties(0)).await;
    for (flag, password, message) in [
        ("--connection-name=oncall", "", "pass --yes"),
        ("--yes", "hunter2", "--password-file or EINMAL_AMQP_PASSWORD"),
        ("--user=nobody", "", "see --user"),
        ("--vhost=nowhere", "", "--vhost"),
        ("--connect-timeout=0s", "", "see --connect-timeout"),
        ("--ca-file=Cargo.toml", "", "tls has"),
    ] {
        let mut command = fixture.einmal(&["collect", "rabbitmq", &rabbit.url, &queue, flag]);
        assert_fails(&command.env("EINMAL_AMQP_PASSWORD", password).output().unwrap(), 2, message);
    }
    fixture.assert_collect_asks_first(&format!("rabbitmq '{}' {queue} --scope orders", rabbit.url)).await;
}
