//! Tests of TLS, mutual TLS and password authentication on a real RabbitMQ broker.

use einmal::{MemoryStore, Policy};
use einmal_amqp::{AmqpConfig, AmqpConfigBuilder, AmqpDestination, AmqpWorker, Queues, Tls};
use einmal_services::certificates::{Certificates, Renewal};
use einmal_services::rabbitmq::Release;
use einmal_services::wait::{until, until_async};
use einmal_services::{Service, address_or_skip, free_port, skip};
use einmal_tests::amqp::Queue;
use einmal_tests::amqp_broker::{DedicatedBroker, NO_DEDICATED_BROKER};
use einmal_tests::amqp_raw::{RawChannel, properties, short};
use einmal_tests::amqp_secure::SecureBroker;
use einmal_tests::broker_support::relay::{TestRelay, message};
use einmal_tests::kafka_secure::USER;
use einmal_tests::kafka_worker::ids_of;
use einmal_tests::running::{Running, Runs, WAIT_TIMEOUT};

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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_connection_uses_a_new_root_and_a_renewed_client_certificate() {
    let mut certificates = Certificates::new().unwrap();
    let port = free_port().unwrap();
    let [root, certificate, key] = certificates.server_files();
    let settings = format!(
        "listeners.ssl.default = 127.0.0.1:{port}\nssl_options.cacertfile = {root}\nssl_options.certfile = {certificate}\n\
         ssl_options.keyfile = {key}\nssl_options.verify = verify_peer\nssl_options.fail_if_no_peer_cert = true"
    );
    let test = "new_connection_uses_a_new_root_and_a_renewed_client_certificate";
    let Some(broker) = DedicatedBroker::for_test(test, Release::default(), &settings).await.unwrap() else {
        return;
    };
    let queue = Queue::on(broker.address(), "renewal", Queues::classic()).await.unwrap();
    let [root, certificate, key] = certificates.client_files();
    let address = format!(
        "amqps://guest:guest@127.0.0.1:{port}/%2f?cacertfile={root}&certfile={certificate}&keyfile={key}"
    );
    let (worker, runs) = worker(AmqpConfig::builder(address, &queue.name));
    queue.publish(0..1).await.unwrap();
    worker.until("the first message", || Ok(runs.ids() == 1)).await.unwrap();

    for (number, renewal) in (1..).zip([Renewal::Root, Renewal::Client]) {
        certificates.renew(renewal).unwrap();
        let reconnect = "ssl:clear_pem_cache(), [rabbit_networking:close_connection(C, \"renewed\") \
            || C <- rabbit_networking:local_connections(), rabbit_networking:connection_info(C, [ssl]) =:= [{ssl, true}]].";
        let handled = runs.ids();
        assert_ne!(broker.control(&["eval", reconnect]).await.unwrap().trim(), "[]");
        queue.publish(number..number + 1).await.unwrap();
        worker.until("the next message", || Ok(runs.ids() > handled)).await.unwrap();
    }
    worker.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificate_error_names_its_cause_and_needs_a_restart_only_for_pem_text() {
    let logs = capture_logs();
    let test = "certificate_error_names_its_cause_and_needs_a_restart_only_for_pem_text";
    let Some(broker) = broker(test, true).await else { return };
    let server = format!("127.0.0.1:{}", broker.port);
    let file = |name: &str, end: &str| broker.secure.file(&format!("{name}.{end}")).display().to_string();

    for (root, client, cause) in [
        ("stranger", "client", "the trusted roots"),
        ("authority", "stranger-client", "whose issuer it trusts"),
    ] {
        let files = format!(
            "?cacertfile={}&certfile={}&keyfile={}",
            file(root, "pem"),
            file(client, "pem"),
            file(client, "key")
        );
        let text = broker.showing(broker.trusting(root).unwrap(), client).unwrap();
        for (query, tls, needs_restart) in [(&*files, Tls::default(), false), ("", text, true)] {
            let address = format!("amqps://{server}/%2f{query}");
            let config = AmqpConfig::builder(&address, "orders").tls(tls.clone());
            let issue = worker(config.clone()).0.until_not_ready(cause).await.unwrap();
            // The broker's reset can overtake its alert.
            let mut finding = String::new();
            let names_cause = async || {
                let findings =
                    einmal_amqp::check(&config.clone().build().unwrap(), None, &Policy::default()).await;
                finding = findings[0].to_string();
                finding.contains(cause)
            };
            until_async("the finding", WAIT_TIMEOUT, names_cause).await;

            let lines = || logs.lines(&["WARN", "the TLS handshake failed", &server, cause]);
            let earlier = lines().len();
            let relay =
                TestRelay::start(AmqpDestination::queue(&address, "orders").tls(tls).build().unwrap());
            relay.send([message()]).await;
            until("the warning", WAIT_TIMEOUT, || lines().len() > earlier).await;
            let stored = relay.until_health_issue(&server).await;
            assert!(!stored.contains(cause), "{stored}");

            for text in [issue, finding, lines().pop().unwrap()] {
                assert_eq!(text.contains("needs a restart"), needs_restart, "{text}");
            }
        }
    }
}
