//! A first run with all defaults against each broker: duplicates, dead letters, and no warning.

use std::process::Command;

use einmal::outbox::Message;
use einmal::relay::Destination;
use einmal::{Context, DedupStore, Failure};
use einmal_app::kafka::rdkafka::ClientConfig;
use einmal_app::kafka::rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use einmal_app::{Consumer, Kafka, Plain, RabbitMq, Service, Source, amqp, store};
use einmal_services::wait::until_async;
use einmal_services::{Service as Server, address_or_skip};

use crate::common::{Collect, Running, TIMEOUT, forward, jobs_with};

const IS_CHILD: &str = "EINMAL_TEST_FIRST_RUN";

/// Runs the current test again in a child process, to read what the service's own subscriber logs. Returns `false`
/// in that child.
pub(crate) fn checked_in_child() -> bool {
    if std::env::var_os(IS_CHILD).is_some() {
        return false;
    }
    let mut child = Command::new(std::env::current_exe().unwrap());
    child.args(["--exact", std::thread::current().name().unwrap()]).env(IS_CHILD, "1").env_remove("RUST_LOG");
    let output = child.output().unwrap();
    let log = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{log}{}", String::from_utf8_lossy(&output.stdout));
    let warnings: Vec<_> =
        log.lines().filter(|line| line.contains(" WARN ") || line.contains(" ERROR ")).collect();
    // The temporary directory can be in memory.
    let expected = ["no usable ID", "dead letter published", "the store's file system"];
    let is_expected = |line: &&str| expected.iter().any(|text| line.contains(text));
    assert!(!warnings.is_empty() && warnings.iter().all(is_expected), "{log}");
    true
}

pub(crate) async fn dead_letters(store: &impl DedupStore) -> u64 {
    let queues = store.queue().unwrap().look().await.unwrap();
    queues.iter().flat_map(|counts| counts.dead.values()).sum()
}

/// Sends two payments, a duplicate and a message without an ID through the broker, and consumes them in the same
/// service.
pub(crate) async fn first_run<K: Source>(consumer: Consumer<K>, broker: impl Destination) {
    let (folder, sent) = (tempfile::tempdir().unwrap(), Collect::default());
    let store = store::sled(folder.path()).await.unwrap();
    let produce = async |context: Context| {
        for payload in [r#"{"id":"a"}"#, r#"{"id":"a"}"#, r#"{"id":"b"}"#, "{}"] {
            context.send(Message::to("broker").payload(payload))?;
        }
        Ok::<_, Failure>(())
    };
    let service = Service::builder(store.clone())
        .consume(jobs_with(&store, &["produce"]).await, Plain(produce))
        .destination("broker", broker)
        .consume(consumer.id_at("/id"), Plain(forward))
        .destination("out", sent.clone());
    let running = Running::start(service);
    until_async("the results", TIMEOUT, async || {
        sent.messages().len() >= 2 && dead_letters(&store).await == 1
    })
    .await;
    running.stop().await.unwrap();
    assert_eq!(sent.messages().len(), 2);
}

pub(crate) fn unique_name() -> String {
    format!("service-{:08x}", rand::random::<u32>())
}

#[tokio::test]
async fn first_run_on_kafka_stores_its_dead_letter_and_logs_no_other_warning() {
    let Some(brokers) = address_or_skip(Server::Kafka, "first_run_on_kafka") else { return };
    if checked_in_child() {
        return;
    }
    let (name, options) = (unique_name(), AdminOptions::new());
    let admin: AdminClient<_> = ClientConfig::new().set("bootstrap.servers", &brokers).create().unwrap();
    // Kafka's default retention, whatever the test broker's is.
    let topic = NewTopic::new(&name, 1, TopicReplication::Fixed(1)).set("retention.ms", "604800000");
    admin.create_topics([&topic], &options).await.unwrap()[0].as_ref().unwrap();
    let kafka = Kafka::from_vars([("KAFKA_BROKERS", &brokers), ("KAFKA_GROUP_ID", &name)]).unwrap();
    first_run(kafka.topic(&name), kafka.destination(&name).unwrap()).await;
    admin.delete_topics(&[&name], &options).await.unwrap();
}

async fn first_run_on_rabbitmq(declares: bool) {
    let Some(url) = address_or_skip(Server::RabbitMq, "first_run_on_rabbitmq") else { return };
    if checked_in_child() {
        return;
    }
    let (name, rabbitmq) = (unique_name(), RabbitMq::from_vars([("AMQP_URL", &url)]).unwrap());
    // The queue must exist before the relay publishes to it.
    let config = amqp::AmqpConfig::builder(&url, &name).declare(amqp::Queues::quorum()).build().unwrap();
    config.declare_queues(Some(&amqp::DeadLetterQueue::default())).await.unwrap();
    let consumer =
        if declares { rabbitmq.queue(&name).declare() } else { rabbitmq.subscribe(&name, "ledger") };
    first_run(consumer, rabbitmq.destination(&name).unwrap()).await;
}

#[tokio::test]
async fn first_run_on_an_existing_queue_stores_its_dead_letter_and_logs_no_other_warning() {
    first_run_on_rabbitmq(false).await;
}

#[tokio::test]
async fn first_run_on_a_declared_queue_stores_its_dead_letter_and_logs_no_other_warning() {
    first_run_on_rabbitmq(true).await;
}

#[tokio::test]
async fn scope_that_is_shared_through_configure_is_refused() {
    let Some(url) = address_or_skip(Server::RabbitMq, "scope_that_is_shared") else { return };
    let consumer = || {
        let consumer = RabbitMq::new(&url).queue(unique_name()).declare();
        consumer.configure(|builder| builder.scope(einmal::Scope::new("ledger").unwrap()))
    };
    let service = Service::builder(einmal::MemoryStore::default())
        .consume(consumer(), einmal_app::handler(|| async {}))
        .consume(consumer(), Plain(forward));
    let text = format!("{:#}", service.run_until(async {}).await.unwrap_err());
    assert!(text.contains("share the scope"), "{text}");
}
