//! Tests that a worker declares exchanges, keeps its queue bound, and names the cause of a refused binding.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use einmal::MemoryStore;
use einmal_amqp::ExchangeKind::{Fanout, Topic};
use einmal_amqp::{AmqpConfig, AmqpConfigBuilder, AmqpWorker, Queues};
use einmal_services::Service;
use einmal_services::proxy::{Action, Direction, Hook, Proxy};
use einmal_services::wait::until_async;
use einmal_tests::amqp::Queue;
use einmal_tests::amqp_broker::DedicatedBroker;
use einmal_tests::running::{Running, Runs, WAIT_TIMEOUT};
use lapin::options::{ExchangeDeclareOptions, ExchangeDeleteOptions, QueueDeclareOptions};
use lapin::types::FieldTable;
use lapin::uri::AMQPUri;

use crate::existing_queues::{proxy_to, text};
use crate::imitations::frame_len;

/// As the `connect_timeout`, this also makes the worker repeat its bindings sooner.
const SECOND: Duration = Duration::from_secs(1);

/// Returns when the worker has subscribed, which it does after it has bound the queue.
pub(crate) async fn start(queue: &Queue, config: AmqpConfigBuilder) -> (Running<AmqpWorker>, Runs) {
    until_async("no consumer", WAIT_TIMEOUT, async || queue.consumers().await.unwrap() == 0).await;
    let (builder, runs) = (AmqpWorker::builder(config.build().unwrap()), Runs::default());
    let running = Running::start(builder.build(MemoryStore::default(), runs.counter()).unwrap());
    queue.until_has_consumer().await.unwrap();
    (running, runs)
}

/// Creates a topic exchange with the queue's name, and with an argument that Einmal does not set.
async fn create_exchange(queue: &Queue) {
    let options = ExchangeDeclareOptions { durable: true, ..ExchangeDeclareOptions::default() };
    let mut arguments = FieldTable::default();
    arguments.insert("alternate-exchange".into(), text("unrouted"));
    queue.channel().exchange_declare(queue.name.as_str().into(), Topic, options, arguments).await.unwrap();
}

async fn bindings_return(queue: Queue) {
    let name = &queue.name;
    let config = queue.config().bind(name, "order.*").bind(name, "refund").declare_exchange(name, Topic);
    let (running, runs) = start(&queue, config).await;
    for (key, is_routed) in [("order.placed", true), ("refund", true), ("user.created", false)] {
        assert_eq!(queue.route(name, key).await.unwrap(), is_routed, "{key}");
    }
    running.until_processed(2).await.unwrap();
    queue.delete().await.unwrap();
    running.until_degraded_by("with the bindings from `bind`").await.unwrap();
    assert!(queue.route(name, "order.paid").await.unwrap());
    running.until_processed(3).await.unwrap();
    running.until_no_issue().await.unwrap();
    running.stop().await.unwrap();
    assert_eq!(runs.once().unwrap(), ["order.paid", "order.placed", "refund"]);
}

#[tokio::test]
async fn bindings_select_messages_and_return_with_a_deleted_queue() {
    let Some(queue) = Queue::for_test("bound", Queues::quorum()).await.unwrap() else { return };
    bindings_return(queue).await;
}

/// Starts a worker that declares its queue through a proxy.
async fn start_with_hook(
    queue: &Queue,
    kind: Queues,
    is_custom: bool,
    hook: impl Hook + Clone,
) -> (Running<AmqpWorker>, Proxy) {
    let broker = queue.address.parse::<AMQPUri>().unwrap().authority;
    let upstream = format!("{}:{}", broker.host, broker.port);
    let proxy = Proxy::start_with_hook(upstream, move |_| hook.clone()).await.unwrap();
    let address = Service::RabbitMq.address_at("127.0.0.1", proxy.address().port());
    let config = AmqpConfig::builder(address, &queue.name).bind("amq.direct", &queue.name);
    let config = match is_custom {
        true => config.declare_queue_with(QueueDeclareOptions::durable(), FieldTable::default()),
        false => config.declare(kind),
    };
    (start(queue, config).await.0, proxy)
}

/// Once its flag is set, deletes the queue right before the next declaration that is not passive.
#[derive(Clone)]
struct LateDeletion(Arc<Queue>, Arc<AtomicBool>);

impl Hook for LateDeletion {
    fn frame_len(&self, _: Direction, buffer: &[u8]) -> Option<usize> {
        frame_len(buffer)
    }

    async fn on_frame(&self, _: Direction, frame: &mut Vec<u8>) -> Action {
        let is_declaration = frame[0] == 1 && frame[7..11] == [0, 50, 0, 10];
        let is_active = is_declaration && frame[14 + usize::from(frame[13])] & 1 == 0;
        if is_active && self.1.swap(false, Ordering::SeqCst) {
            self.0.delete().await.unwrap();
        }
        Action::Forward
    }
}

#[tokio::test]
async fn deletion_that_ends_during_a_reconnection_is_reported() {
    for (kind, is_custom) in
        [(Queues::quorum(), false), (Queues::classic(), false), (Queues::classic(), true)]
    {
        let Some(queue) = Queue::for_test("late", kind.clone()).await.unwrap() else { return };
        let hook = LateDeletion(Arc::new(queue), Arc::default());
        let LateDeletion(queue, is_armed) = hook.clone();
        let (running, proxy) = start_with_hook(&queue, kind, is_custom, hook).await;
        proxy.down();
        is_armed.store(true, Ordering::SeqCst);
        proxy.resume();
        running.until_degraded_by("was deleted").await.unwrap();
        until_async("the binding", WAIT_TIMEOUT, async || {
            queue.route("amq.direct", &queue.name).await.unwrap()
        })
        .await;
        running.until_processed(1).await.unwrap();
        running.stop().await.unwrap();
    }
}

/// Imitates a broker that compares all arguments, by renaming the guard to an argument that RabbitMQ compares.
#[derive(Clone)]
struct ComparedGuard;

impl Hook for ComparedGuard {
    fn frame_len(&self, _: Direction, buffer: &[u8]) -> Option<usize> {
        frame_len(buffer)
    }

    async fn on_frame(&self, _: Direction, frame: &mut Vec<u8>) -> Action {
        if let Some(start) = frame.windows(9).position(|name| name == b"x-max-age") {
            frame[start..start + 9].copy_from_slice(b"x-expires");
        }
        Action::Forward
    }
}

#[tokio::test]
async fn worker_reconnects_to_a_broker_that_compares_all_arguments() {
    for is_custom in [false, true] {
        let Some(queue) = Queue::for_test("compared", Queues::classic()).await.unwrap() else { return };
        let (running, proxy) = start_with_hook(&queue, Queues::classic(), is_custom, ComparedGuard).await;
        proxy.down();
        assert!(queue.route("amq.direct", &queue.name).await.unwrap());
        proxy.resume();
        running.until_processed(1).await.unwrap();
        running.stop().await.unwrap();
    }
}

#[tokio::test]
async fn deleted_exchange_returns_with_its_binding() {
    let Some(queue) = Queue::for_test("rebound", Queues::classic()).await.unwrap() else { return };
    let (name, (proxy, address)) = (&queue.name, proxy_to(&queue).await);
    let config = AmqpConfig::builder(address, name).connect_timeout(SECOND);
    let (running, runs) = start(&queue, config.declare_exchange(name, Topic).bind(name, "#")).await;
    for key in einmal_services::short_or_long(&["idle"][..], &["idle", "hung"]) {
        if *key == "hung" {
            proxy.stall();
        }
        queue
            .channel()
            .exchange_delete(name.as_str().into(), ExchangeDeleteOptions::default())
            .await
            .unwrap();
        if *key == "hung" {
            running.until_not_ready("did not respond").await.unwrap();
            proxy.resume();
        }
        until_async("the binding", WAIT_TIMEOUT, async || queue.route(name, key).await.unwrap_or(false))
            .await;
        running.until("the message", || Ok(runs.count(key) == 1)).await.unwrap();
    }
    running.stop().await.unwrap();
}

#[tokio::test]
async fn missing_exchange_is_reported_until_it_exists_and_other_bindings_work() {
    let Some(queue) = Queue::for_test("unbound", Queues::classic()).await.unwrap() else { return };
    let name = &queue.name;
    let config = queue.config().connect_timeout(SECOND * 2).bind(name, "#").bind("amq.direct", name);
    let (running, _) = start(&queue, config).await;
    let issue = running.until_degraded_by("create the exchange, correct its name").await.unwrap();
    assert!(issue.contains(&format!("to the exchange {name:?}")), "{issue}");
    assert!(queue.route("amq.direct", name).await.unwrap());
    running.until_processed(1).await.unwrap();
    create_exchange(&queue).await;
    running.until_no_issue().await.unwrap();
    assert!(queue.route(name, "late").await.unwrap());
    running.stop().await.unwrap();
}

#[tokio::test]
async fn existing_exchange_is_used_as_it_is_unless_its_type_differs() {
    let Some(queue) = Queue::for_test("exchange", Queues::classic()).await.unwrap() else { return };
    let name = &queue.name;
    create_exchange(&queue).await;
    let config =
        |kind| AmqpConfig::builder(&queue.address, name).declare_exchange(name, kind).bind(name, "a");
    config(Topic).build().unwrap().declare_queues(None).await.unwrap();
    assert!(queue.route(name, "a").await.unwrap());
    let error = config(Fanout).build().unwrap().declare_queues(None).await.unwrap_err().to_string();
    assert!(error.contains("current is 'topic'") && error.contains("correct its type"), "{error}");
}

#[test]
fn invalid_binding_or_exchange_is_refused_at_build_time() {
    let config = || AmqpConfig::builder("amqp://127.0.0.1:1", "billing");
    for (config, expected) in [
        (config().bind("", "a"), "bind needs an exchange name"),
        (config().bind("orders", "a".repeat(256)), "bind needs a key"),
        (config().declare_exchange("orders ", Topic), "declare_exchange needs an exchange name"),
        (config().declare_exchange("amq.topic", Topic), "use only `bind`"),
        (config().declare_exchange("orders", Topic).declare_exchange("orders", Fanout), "two types"),
    ] {
        let error = config.build().unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

/// Runs on another test's broker, which has the user `reader`, because a broker takes long to start.
pub(crate) async fn on_rabbitmq_4(broker: &DedicatedBroker) {
    bindings_return(Queue::on(broker.direct(), "bound", Queues::quorum()).await.unwrap()).await;
    let queue = Queue::on(broker.direct(), "refused", Queues::classic()).await.unwrap();
    let config = AmqpConfig::builder(broker.direct(), &queue.name).user("reader").password("secret");
    let (running, _) = start(&queue, config.declare_exchange("orders", Topic).bind("amq.topic", "#")).await;
    running.until_degraded_by("configure permission on it, or remove `declare_exchange`").await.unwrap();
    running.until_degraded_by("write permission on the queue, and read permission on the").await.unwrap();
    queue.publish(0..1).await.unwrap();
    running.until_processed(1).await.unwrap();
    running.stop().await.unwrap();
}
