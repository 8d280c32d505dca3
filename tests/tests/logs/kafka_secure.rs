//! Tests of TLS, mutual TLS and SASL passwords on a real Kafka broker.

use std::sync::Arc;
use std::time::Duration;

use einmal::{Context, Failure, MemoryStore, Password, Tls};
use einmal_kafka::{DeadLetterTopic, KafkaDestination, KafkaWorker};
use einmal_services::{Service, address_or_skip, skip};
use einmal_tests::broker_support::relay::{TestRelay, message, single_attempt};
use einmal_tests::kafka::{Topic, until};
use einmal_tests::kafka_broker::DedicatedBroker;
use einmal_tests::kafka_secure::SecureListeners;
use einmal_tests::kafka_worker::{Running, Runs, ids_of};
use rdkafka::ClientConfig;
use tokio_util::sync::CancellationToken;

use crate::capture::capture_logs;

const HANDSHAKE_ERROR: &str = "handshake with the broker failed";
const RESTART_ADVICE: &str = "Certificates are read at startup, so restart";

async fn broker(test: &str, secure: &SecureListeners) -> Option<DedicatedBroker> {
    address_or_skip(Service::Kafka, test)?;
    let broker = DedicatedBroker::start_with(Some(secure)).await.unwrap();
    if broker.is_none() {
        let reason =
            ": this test starts its own broker, which needs `cargo xtask services up --from programs`";
        skip(test, Service::Kafka, reason);
    }
    broker
}

/// Creates a topic with ten unread messages.
async fn topic(broker: &DedicatedBroker, name: &str) -> Topic {
    let topic = Topic::create(broker.proxy.address().to_string(), name, 1, &[]).await.unwrap();
    topic.produce(0..10).unwrap();
    topic
}

fn member(topic: &Topic, settings: impl FnOnce(&mut ClientConfig)) -> (Running, Runs) {
    let mut client = topic.member();
    client.set("debug", "security,broker,protocol,conf");
    settings(&mut client);
    Running::counting(KafkaWorker::builder(topic.config(client).build().unwrap())).unwrap()
}

async fn assert_consumes(broker: &DedicatedBroker, name: &str, settings: impl FnOnce(&mut ClientConfig)) {
    let topic = topic(broker, name).await;
    let (worker, runs) = member(&topic, settings);
    worker.until_committed(&topic, &[10]).await.unwrap();
    assert_eq!(runs.once().unwrap(), ids_of(0..10));
    worker.stop().await.unwrap();
}

/// Asserts that the worker stays live, runs no handler, and fails readiness with a reason that contains `expected_reason`.
/// Returns that reason.
async fn assert_refused(
    broker: &DedicatedBroker,
    name: &str,
    expected_reason: &str,
    settings: impl FnOnce(&mut ClientConfig),
) -> String {
    let topic = topic(broker, name).await;
    let (worker, runs) = member(&topic, settings);
    let reason = worker.until_not_ready(expected_reason).await.unwrap();
    println!("{name}: {reason}");
    let health = worker.worker().health().read_with_details();
    assert!(health.live && !health.ready, "{health:?}");
    assert!(runs.once().unwrap().is_empty());
    worker.stop().await.unwrap();
    assert_eq!(topic.committed().unwrap(), [0]);
    reason
}

/// Asserts that the check and a destination's log advise a restart, and that the error that an outbox stores does not.
async fn assert_other_clients_advise_a_restart(broker: &DedicatedBroker, secure: &SecureListeners) {
    let topic = topic(broker, "renewed").await;
    let mut client = topic.member();
    secure.over_tls(&mut client);
    secure.trusting(&mut client, "stranger");
    let config = topic.config(client.clone()).build().unwrap();
    let findings = einmal_kafka::check(&config, Duration::ZERO, None).await;
    assert!(findings[0].is_failure() && findings[0].to_string().contains(RESTART_ADVICE), "{findings:?}");
    assert_ne!(capture_logs().count(&["WARN", "an auxiliary Kafka client", RESTART_ADVICE]), 0);

    let destination = KafkaDestination::builder(client, &topic.name).policy(single_attempt());
    let relay = TestRelay::start(destination.build().unwrap());
    relay.send([message()]).await;
    let error = relay.until_health_issue(HANDSHAKE_ERROR).await;
    assert!(!error.contains(RESTART_ADVICE), "{error}");
    assert_ne!(capture_logs().count(&["WARN", &topic.name, RESTART_ADVICE]), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificates_are_checked_on_both_sides() {
    let logs = capture_logs();
    let test = "certificates_are_checked_on_both_sides";
    let secure = SecureListeners::new().unwrap();
    let Some(broker) = broker(test, &secure).await else { return };

    assert_consumes(&broker, "tls", |client| secure.over_tls(client)).await;
    assert_consumes(&broker, "mutual", |client| {
        secure.over_mutual_tls(client);
        secure.as_client(client, "client");
    })
    .await;

    let pem = |name| std::fs::read_to_string(secure.file(name)).unwrap();
    for trust in [Tls::trust_only, Tls::trust_also] {
        let topic = topic(&broker, "tls-settings").await;
        let mut client = topic.member();
        secure.over_mutual_tls(&mut client);
        secure.trusting(&mut client, "stranger");
        let tls = trust(Tls::default(), pem("authority.pem")).identity(pem("client.pem"), pem("client.key"));
        let (worker, _) =
            Running::counting(KafkaWorker::builder(topic.config(client).tls(tls).build().unwrap())).unwrap();
        worker.until_committed(&topic, &[10]).await.unwrap();
        worker.stop().await.unwrap();
    }

    let untrusted = "certificate verify failed";
    let reason = assert_refused(&broker, "untrusted-broker", untrusted, |client| {
        secure.over_tls(client);
        secure.trusting(client, "stranger");
    })
    .await;
    assert!(reason.contains(RESTART_ADVICE), "{reason}");
    assert_refused(&broker, "no-certificate", HANDSHAKE_ERROR, |client| secure.over_mutual_tls(client)).await;
    let reason = assert_refused(&broker, "untrusted-client", HANDSHAKE_ERROR, |client| {
        secure.over_mutual_tls(client);
        secure.as_client(client, "stranger-client");
    })
    .await;
    assert!(reason.contains(RESTART_ADVICE), "{reason}");
    assert_other_clients_advise_a_restart(&broker, &secure).await;
    // A plaintext client on a TLS listener gets no specific error, so it can only suggest the likely cause.
    assert_refused(&broker, "no-tls", "a wrong security.protocol", |client| {
        let mut tls_client = client.clone();
        secure.over_tls(&mut tls_client);
        client.set("bootstrap.servers", tls_client.get("bootstrap.servers").unwrap());
    })
    .await;
    assert!(!logs.lines(&["ERROR", HANDSHAKE_ERROR, untrusted, RESTART_ADVICE]).is_empty());
    assert_eq!(logs.lines(&["BEGIN", "KEY"]), Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn passwords_are_verified_and_never_logged() {
    let logs = capture_logs();
    let test = "passwords_are_verified_and_never_logged";
    let secure = SecureListeners::new().unwrap();
    let Some(mut broker) = broker(test, &secure).await else { return };

    assert_consumes(&broker, "scram", |client| secure.over_sasl(client, "SCRAM-SHA-512")).await;
    assert_consumes(&broker, "plain", |client| secure.over_sasl(client, "PLAIN")).await;
    let wrong = format!("wrong-{}", secure.password());
    for mechanism in ["SCRAM-SHA-512", "PLAIN"] {
        let reason = assert_refused(&broker, &format!("wrong-{mechanism}"), HANDSHAKE_ERROR, |client| {
            secure.over_sasl(client, mechanism);
            client.set("sasl.password", &wrong);
        })
        .await;
        assert!(!reason.contains(RESTART_ADVICE), "{reason}");
    }
    assert_refused(&broker, "untrusted", "certificate verify failed", |client| {
        secure.over_sasl(client, "SCRAM-SHA-512");
        secure.trusting(client, "stranger");
    })
    .await;

    // The worker's other clients, such as the dead-letter producer, use the same credentials.
    let (topic, dead_letters) = (topic(&broker, "rejected").await, topic(&broker, "dead-letters").await);
    let mut client = topic.member();
    secure.over_sasl(&mut client, "SCRAM-SHA-512");
    client.set("debug", "all");
    let builder = KafkaWorker::builder(topic.config(client).build().unwrap())
        // The topic retains its messages for longer, which the worker can see only if its check logs in too.
        .policy(einmal::Policy::builder().retention(std::time::Duration::from_hours(24)).build().unwrap())
        .dead_letters(Some(DeadLetterTopic::Fixed(dead_letters.name.clone())));
    let debug_output = format!("{builder:?}");
    let reject_all = |_: Context| std::future::ready(Err::<(), _>(Failure::reject("no")));
    let worker = Arc::new(builder.build(MemoryStore::default(), reject_all).unwrap());
    let debug_output = format!("{debug_output} {worker:?}");
    let (running, shutdown) = (worker.clone(), CancellationToken::new());
    let stop = shutdown.clone();
    let work = tokio::spawn(async move { running.run(stop).await });
    // The dead-letter topic started with ten records. It gets fewer than ten more, because some IDs are duplicates.
    let expected_end_offset = 10 + ids_of(0..10).len();
    until("the dead letters", || {
        Ok(dead_letters.bounds(0)?.1 == expected_end_offset && topic.committed()? == [10])
    })
    .await
    .unwrap();
    until("the retention", || Ok(!logs.lines(&["WARN", "keeps messages", &topic.name]).is_empty()))
        .await
        .unwrap();
    shutdown.cancel();
    work.await.unwrap().unwrap();

    check_password_rotation(&mut broker, &secure).await;

    // The log is verbose enough that a leaked password would appear in it.
    assert!(
        !logs.lines(&["librdkafka", "SASL"]).is_empty()
            && !logs.lines(&["ERROR", HANDSHAKE_ERROR]).is_empty()
    );
    assert!(debug_output.contains("sasl.password"), "{debug_output}");
    for secret in [secure.password(), &wrong] {
        assert!(!debug_output.contains(secret));
        assert_eq!(logs.lines(&[secret]), Vec::<String>::new());
    }
}

/// Checks that both the consumer and the dead-letter producer pick up a rotated password.
async fn check_password_rotation(broker: &mut DedicatedBroker, secure: &SecureListeners) {
    let (topic, file) = (topic(broker, "rotated").await, tempfile::NamedTempFile::new().unwrap());
    topic.dead_letters().await.unwrap();
    std::fs::write(&file, secure.password()).unwrap();
    let mut client = topic.member();
    secure.over_sasl(&mut client, "PLAIN");
    client.set("sasl.password", "not this").set("delivery.timeout.ms", "5000");
    let config = topic.config(client).password(Password::file(file.path())).close(Duration::from_secs(10));
    let runs = Runs::default();
    let handler_runs = runs.clone();
    let reject_all = move |context: Context| {
        handler_runs.note(context.key().id().as_str());
        std::future::ready(Err::<(), _>(Failure::reject("no")))
    };
    let worker = Running::start(
        KafkaWorker::builder(config.build().unwrap()).build(MemoryStore::default(), reject_all).unwrap(),
    );
    worker.until_committed(&topic, &[10]).await.unwrap();

    let new = format!("new-{}", secure.password());
    broker.restart_with(secure.password(), &new).await.unwrap();
    worker.until_not_ready("Invalid username or password").await.unwrap();
    std::fs::write(&file, new + "\n").unwrap();
    topic.produce(10..20).unwrap();
    worker.until_committed(&topic, &[20]).await.unwrap();
    worker.until("good health", || Ok(worker.worker().health().read().ready)).await.unwrap();
    worker.stop().await.unwrap();
    assert_eq!(runs.once().unwrap(), ids_of(0..20));
}
