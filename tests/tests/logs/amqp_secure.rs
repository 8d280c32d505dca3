//! Tests of TLS, mutual TLS and password authentication on a real RabbitMQ broker.

use einmal::MemoryStore;
use einmal_amqp::{AmqpConfig, AmqpConfigBuilder, AmqpWorker, Queues, Tls};
use einmal_services::{Service, address_or_skip, skip};
use einmal_tests::amqp::Queue;
use einmal_tests::amqp_broker::NO_DEDICATED_BROKER;
use einmal_tests::amqp_raw::{RawChannel, properties, short};
use einmal_tests::amqp_secure::SecureBroker;
use einmal_tests::kafka_secure::USER;
use einmal_tests::kafka_worker::ids_of;
use einmal_tests::running::{Running, Runs};

use crate::capture::capture_logs;

async fn broker(test: &str, requires_client_certificate: bool) -> Option<SecureBroker> {
    address_or_skip(Service::RabbitMq, test)?;
    let broker = SecureBroker::start(requires_client_certificate).await.unwrap();
    if broker.is_none() {
        skip(test, Service::RabbitMq, NO_DEDICATED_BROKER);
    }
    broker
}

/// Creates a queue with ten messages.
async fn queue(broker: &SecureBroker, name: &str) -> Queue {
    let queue = Queue::on(broker.broker.address(), name, Queues::classic()).await.unwrap();
    queue.publish(0..10).await.unwrap();
    queue
}

fn worker(config: AmqpConfigBuilder) -> (Running<AmqpWorker>, Runs) {
    let runs = Runs::default();
    let worker = AmqpWorker::builder(config.build().unwrap());
    (Running::start(worker.build(MemoryStore::default(), runs.counter()).unwrap()), runs)
}

async fn assert_consumes(queue: &Queue, config: AmqpConfigBuilder) {
    let (worker, runs) = worker(config);
    worker.until("all", || Ok(runs.ids() == ids_of(0..10).len())).await.unwrap();
    queue.until_empty().await.unwrap();
    worker.stop().await.unwrap();
    assert_eq!(queue.count(&queue.name).await.unwrap(), 0);
}

/// Asserts that the worker stays live, runs no handler, and reports a health issue that contains `expected_reason`.
async fn assert_refused(expected_reason: &str, config: AmqpConfigBuilder) {
    let (worker, runs) = worker(config);
    let reason = worker.until_not_ready(expected_reason).await.unwrap();
    println!("{reason}");
    assert!(worker.worker().health().read().live);
    assert_eq!(runs.ids(), 0);
    worker.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tls_verifies_the_broker_and_the_password_is_never_logged() {
    let logs = capture_logs();
    let test = "tls_verifies_the_broker_and_the_password_is_never_logged";
    let Some(broker) = broker(test, false).await else { return };
    let (queue, password) = (queue(&broker, "tls").await, broker.secure.password());
    let trusted = || broker.trusting("authority").unwrap();

    assert_refused("certificate", broker.config(&queue.name, password, broker.trusting("stranger").unwrap()))
        .await;
    assert_refused(
        "does not speak TLS",
        AmqpConfig::builder(queue.address.replace("amqp:", "amqps:"), &queue.name),
    )
    .await;
    let wrong = format!("wrong-{password}");
    assert_refused("ACCESS_REFUSED", broker.config(&queue.name, &wrong, trusted())).await;

    let config = broker.config(&queue.name, password, trusted());
    let debug_output = format!("{config:?} {:?}", config.clone().build().unwrap());
    assert_consumes(&queue, config.clone()).await;

    // A message that the AMQP client can't decode is read over a separate connection, which must use TLS too.
    // Property 8 is `message_id`, and its value here is not UTF-8.
    let mut raw = RawChannel::open(&queue.address).unwrap();
    raw.publish("", queue.name.as_bytes(), &properties(&[(8, short(b"\xff"))]), b"content").unwrap();
    let (worker, _) = worker(config);
    queue.until_filled(&queue.dead_letters()).await.unwrap();
    worker.stop().await.unwrap();
    assert_eq!(raw.take(&queue.dead_letters()).unwrap().1, b"content");
    assert_eq!(logs.count(&["ERROR", "was dead-lettered", &queue.name]), 1);
    let provider = einmal_nats::async_nats::rustls::crypto::CryptoProvider::get_default();
    assert!(provider.is_none(), "the default provider is the application's choice");

    assert!(
        !logs.lines(&["WARN", "ACCESS_REFUSED"]).is_empty() && debug_output.contains("amqps://"),
        "{debug_output}"
    );
    for secret in [password, &wrong] {
        assert!(!debug_output.contains(secret));
        assert_eq!(logs.lines(&[secret]), Vec::<String>::new());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_presents_its_certificate_for_mutual_tls() {
    let logs = capture_logs();
    let test = "client_presents_its_certificate_for_mutual_tls";
    let Some(broker) = broker(test, true).await else { return };
    let (queue, password) = (queue(&broker, "mutual").await, broker.secure.password());
    let trusted = || broker.trusting("authority").unwrap();

    assert_refused("alert", broker.config(&queue.name, password, trusted())).await;
    let stranger = broker.showing(trusted(), "stranger-client").unwrap();
    assert_refused("alert", broker.config(&queue.name, password, stranger)).await;
    let client = broker.showing(trusted(), "client").unwrap();
    assert_consumes(&queue, broker.config(&queue.name, password, client)).await;

    let file = |name| broker.secure.file(name).display().to_string();
    let (root, certificate, key) = (file("authority.pem"), file("client.pem"), file("client.key"));
    let address =
        format!("amqps://127.0.0.1:{}?cacertfile={root}&certfile={certificate}&keyfile={key}", broker.port);
    let by_files = AmqpConfig::builder(address, &queue.name).user(USER).password(password);
    by_files.clone().build().unwrap().connect().await.unwrap();
    for (authority, is_trusted) in [("authority.pem", true), ("stranger.pem", false)] {
        let only = Tls::default().trust_only(std::fs::read_to_string(file(authority)).unwrap());
        assert_eq!(by_files.clone().tls(only).build().unwrap().connect().await.is_ok(), is_trusted);
    }
    assert_eq!(logs.lines(&["BEGIN", "KEY"]), Vec::<String>::new());
}
