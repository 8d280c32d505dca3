//! `einmal collect rabbitmq`.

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

use super::site::{Site, assert_fails, own_headers};
use crate::harness::many;
use crate::harness::{id, until};

struct Rabbit {
    url: String,
    site: Site,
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
        Some(Self { url, site: Site::new().await, channel, _connection: connection })
    }

    fn config(&self) -> AmqpConfigBuilder {
        AmqpConfig::builder(&self.url, &self.site.name).declare(Queues::quorum())
    }

    fn start(&self, worker: AmqpWorkerBuilder) -> Arc<AmqpWorker> {
        let worker = Arc::new(worker.build(self.site.store.clone(), self.site.shop.handler()).unwrap());
        let running = Arc::clone(&worker);
        // Else it is ready before it has begun. Its consumer takes this back when it has the queue.
        worker.health().trouble("consumer", "not started".to_owned());
        self.site
            .workers
            .lock()
            .unwrap()
            .spawn(async move { running.run(CancellationToken::new()).await.unwrap() });
        until("the worker consumes", || worker.health().read().ready);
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

    async fn declare(&self, queue: &str, options: QueueDeclareOptions, arguments: FieldTable) -> (u32, u32) {
        let queue = self.channel.queue_declare(queue.into(), options, arguments).await.unwrap();
        (queue.message_count(), queue.consumer_count())
    }

    /// Until so many letters wait, or any number, and nobody consumes them.
    async fn until_waiting(&self, count: Option<u32>) {
        let (queue, passive) = (self.site.dead_letters(), QueueDeclareOptions::default().passive());
        let look = || tokio::runtime::Handle::current().block_on(self.declare(&queue, passive, table([])));
        let is_so = |(waiting, consumers)| consumers == 0 && count.is_none_or(|count| count == waiting);
        tokio::task::block_in_place(|| until("the letters wait", || is_so(look())));
    }

    fn collect(&self) -> u64 {
        let arguments = ["collect", "rabbitmq", &self.url, &self.site.dead_letters(), "--yes"];
        self.site.answer(&arguments, 0)["stored"].as_u64().unwrap()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn from_many_letters_in_a_queue_to_each_effect_once() {
    let Some(rabbit) = Rabbit::new().await else { return };
    let (site, count, began) = (&rabbit.site, many(), Instant::now());
    let worker = rabbit.start(AmqpWorker::builder(rabbit.config().build().unwrap()));
    rabbit.send_all(&site.name, 0..count).await;
    until("all have failed", || worker.summary().ran_failed == count as u64);
    assert!(site.letters().await.is_empty(), "only the broker has them");
    site.shop.fix();
    site.force_half(count).await;
    rabbit.send_all(&site.name, (0..count).step_by(2)).await;
    until("half are done", || site.shop.effects() == count / 2);

    site.kill_on_the_way(&["collect", "rabbitmq", &rabbit.url, &site.dead_letters(), "--yes"], count);
    rabbit.until_waiting(None).await;
    eprintln!("the kill had left {}", rabbit.collect());
    // The broker can be late in taking back what the killed one had.
    rabbit.collect();
    site.redrive_from_the_terminal(count, began).await;
    assert_eq!(rabbit.collect(), 0);
}

/// Collected from the broker, kept beside it, and kept in its place.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_comes_back_as_it_first_came_and_a_second_failure_stays_in_the_store() {
    for (has_queue, keeps) in [(true, false), (true, true), (false, true)] {
        let Some(rabbit) = Rabbit::new().await else { return };
        let site = &rabbit.site;
        let config = rabbit.config().order_key(OrderKey::Header("tenant".into())).build().unwrap();
        let worker = AmqpWorker::builder(config).dead_letters(has_queue.then(Default::default));
        let worker = rabbit.start(if keeps { worker.keep_letters() } else { worker });
        let (queue, key) = (site.name.as_str(), format!("{}.eu", site.name));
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
        until("it has failed", || worker.summary().ran_failed == 1);
        if !keeps {
            assert_eq!(rabbit.collect(), 1);
        }

        site.redrive().await;
        assert_eq!(site.letters().await.iter().map(|letter| letter.redrives).collect::<Vec<_>>(), [1]);
        if has_queue {
            rabbit.until_waiting(Some(keeps.into())).await;
        }
        site.shop.fix();
        site.redrive().await;
        rabbit.send("amq.direct", &key, sent.clone().with_message_id(id(1).into())).await;
        until("its twin has run", || site.shop.effects() == 2);
        let (again, twin) = (site.shop.once(0), site.shop.once(1));
        let message = again.original::<AmqpMessage>().unwrap();
        assert_eq!(
            (&*message.exchange, &message.routing_key, &message.properties),
            ("amq.direct", &key, &sent)
        );
        assert_eq!(
            (again.key(), again.sent_at(), again.position()),
            (twin.key(), twin.sent_at(), twin.position())
        );
        assert_eq!(own_headers(&again)[1..], twin.headers()[1..], "all but the id");
        assert!(worker.health().read().ready);
        site.assert_no_false_warning();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_letter_of_the_release_runs_and_what_is_refused_takes_nothing() {
    let Some(rabbit) = Rabbit::new().await else { return };
    let (site, queue) = (&rabbit.site, rabbit.site.dead_letters());
    let fails = |arguments: &[&str], words| {
        let mut command = site.einmal(&[&["collect", "rabbitmq"], arguments].concat());
        assert_fails(&command.env("EINMAL_AMQP_URL", &rabbit.url).output().unwrap(), 2, words);
    };
    fails(&[&queue, "--yes"], "there is no queue");
    rabbit.start(AmqpWorker::builder(rabbit.config().build().unwrap()));
    let mut all = site.headers_of_the_release();
    all.extend([("einmal-queue", site.name.clone()), ("einmal-exchange", "shop".into())]);
    all.push(("einmal-routing-key", "eu".into()));
    let headers = table(all.iter().map(|(name, value)| (*name, text(value))));
    rabbit.send("", &queue, properties(0).with_headers(headers)).await;

    let live = format!("{}.live", site.name);
    rabbit.declare(&live, QueueDeclareOptions::durable(), table([])).await;
    rabbit.send("", &live, properties(1)).await;
    fails(&[&live, "--yes"], "--any-queue");
    fails(&[&queue], "--yes");
    let wrong = format!("amqp://nobody:hunter2@{}", rabbit.url.rsplit('@').next().unwrap());
    fails(&[&wrong, &queue, "--yes"], "check user, password");
    fails(&[&wrong], "the queue of the letters");
    assert_eq!(rabbit.collect(), 1);
    let delivery = site.runs_that_of_the_release().await;
    let message = delivery.original::<AmqpMessage>().unwrap();
    assert_eq!(
        (&*message.exchange, &*message.routing_key, &message.properties),
        ("shop", "eu", &properties(0))
    );
}

/// The letters are the broker's own, in a queue with its default limit of 20 deliveries.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_is_away_costs_no_letter_of_a_quorum_queue() {
    let Some(rabbit) = Rabbit::new().await else { return };
    let (site, queue, durable) = (&rabbit.site, rabbit.site.dead_letters(), QueueDeclareOptions::durable());
    rabbit.declare(&queue, durable, table([("x-queue-type", text("quorum"))])).await;
    let source = format!("{}-source", site.name);
    let to_letters = [("x-dead-letter-exchange", text("")), ("x-dead-letter-routing-key", text(&queue))];
    let expires = to_letters.into_iter().chain([("x-message-ttl", AMQPValue::LongInt(0))]);
    rabbit.declare(&source, durable, table(expires)).await;
    rabbit.send_all(&source, 0..5).await;
    rabbit.until_waiting(Some(5)).await;

    let store = FaultyStore::new(MemoryStore::default());
    let (faults, operator) = (store.faults(), Operator::new(store));
    let open = || AmqpCollector::open(AmqpConfig::builder(&rabbit.url, &queue).build().unwrap());
    faults.down(true);
    for _ in 0..30 {
        let collected = open().await.unwrap().collect(&operator, None, |_| panic!("one was taken")).await;
        assert!(matches!(collected, Err(CollectError::Store(_))), "{collected:?}");
    }

    // It answers, and takes no letter. Who gives up then has acknowledged nothing.
    faults.clear();
    faults.settles_down(true);
    let (collector, failed) = (open().await.unwrap(), CancellationToken::new());
    assert!(
        failed.run_until_cancelled(collector.collect(&operator, None, |_| failed.cancel())).await.is_none()
    );
    rabbit.until_waiting(Some(5)).await;

    // Who waits gets all that was counted, and no more.
    let collector = open().await.unwrap();
    rabbit.send_all(&queue, 5..6).await;
    let moved = collector.collect(&operator, None, |_| faults.clear()).await.unwrap();
    assert_eq!((moved.stored, moved.missed), (5, 0));
    rabbit.until_waiting(Some(1)).await;
    let groups = operator.groups(&Filter::default()).await.unwrap();
    let groups: Vec<_> = groups.iter().map(|group| json!([group.scope, group.reason, group.count])).collect();
    assert_eq!(groups, [json!([source, "foreign", 5])]);
}
