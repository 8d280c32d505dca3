//! OAUTHBEARER with short-lived tokens, on a broker that ends a session when its token expires.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use einmal::{
    Clock, Context, DeadLetter, DeadLetterReason, DeadLetters, Delivery, Failure, MemoryStore, Position,
    SledConfig, SledStore, SystemClock,
};
use einmal_kafka::{DeadLetterTopic, KafkaDeadLetters, KafkaDestination, KafkaWorker, Token, TokenProvider};
use einmal_services::{Service, address_or_skip, skip};
use einmal_tests::kafka::Topic;
use einmal_tests::kafka_broker::{DedicatedBroker, NO_DEDICATED_BROKER};
use einmal_tests::kafka_secure::{SecureListeners, unsigned_token};
use einmal_tests::kafka_worker::{Running, Runs, ids_of};
use rdkafka::ClientConfig;

use crate::support::relay::{TestRelay, numbered, single_attempt};

const TEST: &str = "tokens_are_refreshed_and_a_failing_provider_loses_nothing";
const LIFETIME: Duration = Duration::from_secs(8);
const HOUR: Duration = Duration::from_secs(3_600);
const OUTAGE: &str = "the issuer is unavailable";

#[derive(Default)]
struct Issuer {
    is_down: AtomicBool,
    issued: AtomicUsize,
}

impl Issuer {
    fn provider(self: &Arc<Self>, token: fn(usize) -> Token) -> TokenProvider {
        let issuer = Arc::clone(self);
        TokenProvider::from_fn(move || {
            let is_up = !issuer.is_down.load(Ordering::SeqCst);
            std::future::ready(
                is_up.then(|| token(issuer.issued.fetch_add(1, Ordering::SeqCst))).ok_or(OUTAGE),
            )
        })
    }
}

/// Keeps a scenario's blocking requests off the runtime's threads, which must serve the broker's proxy.
fn on_own_thread(scenario: impl Future<Output = ()> + Send + 'static) -> tokio::task::JoinHandle<()> {
    tokio::task::spawn_blocking(|| tokio::runtime::Handle::current().block_on(scenario))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokens_are_refreshed_and_a_failing_provider_loses_nothing() {
    if address_or_skip(Service::Kafka, TEST).is_none() {
        return;
    }
    let secure = SecureListeners::new().unwrap();
    let Some(broker) = DedicatedBroker::start_with(Some(&secure)).await.unwrap() else {
        return skip(TEST, Service::Kafka, NO_DEDICATED_BROKER);
    };
    let topic = async |name| {
        let topic = Topic::create(broker.proxy.address().to_string(), name, 1, &[]).await.unwrap();
        topic.produce(0..10).unwrap();
        let mut client = topic.member();
        secure.over_sasl_without_login(&mut client);
        client.set("reconnect.backoff.max.ms", "500");
        (topic, client)
    };
    // The scenarios mostly wait, so they share the broker and run concurrently.
    for scenario in [
        on_own_thread(outage_while_running(topic("running").await, topic("relayed").await.0)),
        on_own_thread(outage_at_start(topic("starting").await)),
        on_own_thread(revoked_token(topic("revoked").await)),
        on_own_thread(own_dead_letter_publisher(topic("publisher").await)),
        on_own_thread(command(topic("command").await)),
    ] {
        scenario.await.unwrap();
    }
}

/// Covers the consumer, its dead letters and a destination.
async fn outage_while_running((topic, client): (Topic, ClientConfig), relayed: Topic) {
    let (issuer, runs) = (Arc::<Issuer>::default(), Runs::default());
    let tokens = issuer.provider(|_| Token::new(unsigned_token(LIFETIME)).expires_in(LIFETIME));
    let (dead_letters, handler_runs) = (topic.dead_letters().await.unwrap(), runs.clone());
    let reject_all = move |context: Context| {
        handler_runs.note(context.key().id().as_str());
        std::future::ready(Err::<(), _>(Failure::reject("no")))
    };
    let config = topic.config(client.clone()).token_provider(tokens.clone()).build().unwrap();
    let worker =
        Running::start(KafkaWorker::builder(config).build(MemoryStore::default(), reject_all).unwrap());
    let destination = KafkaDestination::builder(client, &relayed.name).token_provider(tokens);
    let relay = TestRelay::start(destination.policy(single_attempt()).build().unwrap());
    relay.send(numbered(0..10, 2)).await;
    relay.until_sent(10, 0).await;
    worker.until_committed(&topic, &[10]).await.unwrap();

    issuer.is_down.store(true, Ordering::SeqCst);
    let last_expiry = SystemClock.wall().after(LIFETIME);
    let names_outage = || Ok(worker.worker().health().read().reasons.concat().contains(OUTAGE));
    worker.until("the failed refresh", names_outage).await.unwrap();
    worker.until("the last token to expire", || Ok(SystemClock.wall() > last_expiry)).await.unwrap();
    // This proves that the broker enforces the expiry, so whatever succeeds below has a new token.
    worker.until_not_ready("invalid_token").await.unwrap();
    topic.produce(10..20).unwrap();
    relay.send(numbered(10..20, 2)).await;
    relay.until_health_issue(OUTAGE).await;

    issuer.is_down.store(false, Ordering::SeqCst);
    relay.until_sent(20, 0).await;
    worker.until_committed(&topic, &[20]).await.unwrap();
    // The handler rejects every message, which is a health issue of its own.
    let has_recovered = || {
        let health = worker.worker().health().read();
        Ok(health.ready && health.reasons.iter().all(|reason| reason.contains("skipped or rejected")))
    };
    worker.until("the client's health issues to clear", has_recovered).await.unwrap();
    worker.stop().await.unwrap();
    assert_eq!(runs.once().unwrap(), ids_of(0..20));
    assert_eq!(topic.read(&dead_letters).unwrap().len(), runs.ids());
}

async fn own_dead_letter_publisher((topic, client): (Topic, ClientConfig)) {
    let name = topic.dead_letters().await.unwrap();
    let issuer = Arc::<Issuer>::default();
    let tokens = issuer.provider(|_| Token::new(unsigned_token(HOUR)).expires_in(HOUR));
    let publisher =
        KafkaDeadLetters::with_token_provider(&client, DeadLetterTopic::default(), tokens).unwrap();
    let delivery = Delivery::new(Position::in_log(&*topic.name, 0, 3), None);
    let dead_letter = DeadLetter::from_message(delivery, DeadLetterReason::Tombstone, SystemClock.wall());
    publisher.publish(dead_letter).await.unwrap();
    assert!(issuer.issued.load(Ordering::SeqCst) > 0);
    assert_eq!(topic.read(&name).unwrap().len(), 1);
}

async fn outage_at_start((topic, client): (Topic, ClientConfig)) {
    let issuer = Arc::new(Issuer { is_down: true.into(), ..Issuer::default() });
    let config = topic
        .config(client)
        .token_provider(issuer.provider(|_| Token::new(unsigned_token(HOUR)).expires_in(HOUR)));
    let (worker, runs) = Running::counting(KafkaWorker::builder(config.build().unwrap())).unwrap();
    worker.until_not_ready(OUTAGE).await.unwrap();
    issuer.is_down.store(false, Ordering::SeqCst);
    worker.until_committed(&topic, &[10]).await.unwrap();
    worker.until_healthy().await.unwrap();
    worker.stop().await.unwrap();
    assert_eq!(runs.once().unwrap(), ids_of(0..10));
}

/// The first token is refused long before the expiry that its provider states.
async fn revoked_token((topic, client): (Topic, ClientConfig)) {
    let token =
        |nth| Token::new(unsigned_token(if nth == 0 { Duration::ZERO } else { HOUR })).expires_in(HOUR);
    let config = topic.config(client).token_provider(Arc::<Issuer>::default().provider(token));
    let (worker, runs) = Running::counting(KafkaWorker::builder(config.build().unwrap())).unwrap();
    worker.until_committed(&topic, &[10]).await.unwrap();
    worker.stop().await.unwrap();
    assert_eq!(runs.once().unwrap(), ids_of(0..10));
}

/// Runs the `einmal` command with the variables of a service.
async fn command((topic, client): (Topic, ClientConfig)) {
    let program = Path::new(env!("CARGO_BIN_EXE_kill-worker")).with_file_name("einmal");
    if !program.is_file() {
        return skip(TEST, "einmal", ": build the whole workspace, as `cargo xtask test` does");
    }
    let folder = tempfile::tempdir().unwrap();
    SledStore::open(SledConfig::new(folder.path().join("store")).unwrap())
        .await
        .unwrap()
        .close()
        .await
        .unwrap();
    std::fs::write(folder.path().join("valid"), unsigned_token(HOUR) + "\n").unwrap();
    std::fs::write(folder.path().join("expired"), unsigned_token(Duration::ZERO)).unwrap();
    let collect = &["collect", "kafka", &topic.name, "--store", "./store", "--scope", "billing"][..];
    let doctor = &["doctor", "kafka", "--topic", &topic.name, "--json"][..];
    let other_brokers = format!("-Xbootstrap.servers={}", topic.brokers);
    for (arguments, flag, code, expected) in [
        (collect, "--token-command=cat valid", 0, "Stored 10 dead letters"),
        (collect, "--token-file=valid", 0, "10 had already been collected"),
        (collect, "--token-command=cat valid; exit 3", 2, "--token-command failed (exit status: 3)"),
        (collect, &other_brokers, 0, "variables are ignored"),
        (doctor, "--token-file=valid", 0, "can't use a token provider"),
        (doctor, "--group=other", 1, "invalid_token"),
    ] {
        let mut command = Command::new(&program);
        command.current_dir(&folder).args(arguments).arg(flag);
        for setting in ["bootstrap.servers", "security.protocol", "ssl.ca.location", "group.id"] {
            command.env(
                format!("KAFKA_{}", setting.to_uppercase().replace('.', "_")),
                client.get(setting).unwrap(),
            );
        }
        command.env_remove("EINMAL_KAFKA_BROKERS").env("KAFKA_SASL_TOKEN_FILE", "expired");
        let output = command.output().unwrap();
        let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(output.status.code() == Some(code) && printed.contains(expected), "{flag}: {printed}");
        assert!(!printed.contains("eyJ"), "a token was shown: {printed}");
    }
}
