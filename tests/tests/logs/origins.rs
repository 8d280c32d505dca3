//! Tests that workers on real brokers report a scope that receives messages from two origins, such as a topic and a
//! queue, whose IDs can collide. This also works across processes.

use einmal::operator::{Actor, Operator};
use einmal::{DedupStore, MemoryStore, Scope};
use einmal_amqp::{AmqpConfig, AmqpWorker, Queues};
use einmal_kafka::KafkaWorker;
use einmal_postgres::{PostgresConfig, PostgresStore, migrate};
use einmal_redis::{RedisConfig, RedisStore};
use einmal_services::rabbitmq::Release;
use einmal_services::redis::{Flavour, Server};
use einmal_services::{Service, address_or_skip};
use einmal_tests::amqp::Queue;
use einmal_tests::amqp_broker::DedicatedBroker;
use einmal_tests::kafka::Topic;
use einmal_tests::running::{BrokerWorker, Running, Runs};
use rdkafka::mocking::MockCluster;

use crate::capture::capture_logs;

fn warnings(scope: &str) -> Vec<String> {
    capture_logs().lines(&["WARN", "different origins", &format!("the scope {scope:?}")])
}

fn start_kafka_worker(topic: &Topic, scope: &str, store: impl DedupStore) -> Running<KafkaWorker> {
    topic.produce(0..1).unwrap();
    let worker = KafkaWorker::builder(topic.config(topic.member()).build().unwrap());
    Running::start(worker.scope(Scope::new(scope).unwrap()).build(store, Runs::default().counter()).unwrap())
}

async fn start_amqp_worker(
    queue: &Queue,
    address: &str,
    scope: &str,
    store: impl DedupStore,
) -> Running<AmqpWorker> {
    queue.publish(0..1).await.unwrap();
    let config = AmqpConfig::builder(address, &queue.name).declare(Queues::classic());
    let worker = queue.worker(config).unwrap().scope(Scope::new(scope).unwrap());
    Running::start(worker.build(store, Runs::default().counter()).unwrap())
}

async fn stop_after_one_message<W: BrokerWorker>(running: Running<W>) {
    let is_done = || {
        let summary = running.worker().summary();
        Ok(summary.ran_ok + summary.duplicate > 0)
    };
    running.until("a message", is_done).await.unwrap();
    running.stop().await.unwrap();
}

async fn assert_degraded_by<W: BrokerWorker>(running: Running<W>, scope: &str, parts: &[&str]) {
    let contains_all_parts = |text: &String| parts.iter().all(|part| text.contains(part));
    let is_reported = || Ok(running.worker().health().read().reasons.iter().any(contains_all_parts));
    running.until("the health issue", is_reported).await.unwrap();
    assert!(running.worker().health().read().is_degraded());
    assert!(matches!(&warnings(scope)[..], [one] if contains_all_parts(one)), "{:?}", warnings(scope));
    running.stop().await.unwrap();
}

/// Gives each worker its own connection to the store, so that they share no memory, like separate processes.
async fn assert_reported_across_processes<S: DedupStore>(test: &str, connect: impl AsyncFn() -> S) {
    capture_logs();
    let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    let Some(queue) = Queue::for_test(test, Queues::classic()).await.unwrap() else { return };
    stop_after_one_message(start_kafka_worker(&topic, test, connect().await)).await;
    let second = start_amqp_worker(&queue, &queue.address, test, connect().await).await;
    assert_degraded_by(
        second,
        test,
        &["Kafka topic", &topic.name, "(cluster ", "RabbitMQ queue", &queue.name],
    )
    .await;
    let operator = Operator::new(connect().await);
    operator.record(&Actor::new("ada", ""), "test", String::new(), None).await.unwrap();
    assert_eq!(operator.audit(10).await.unwrap().len(), 1);
    assert_eq!(connect().await.queue().unwrap().look().await.unwrap(), [], "internal queues are not listed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn topic_and_queue_in_one_scope_are_reported_through_postgres() {
    let test = "topic_and_queue_in_one_scope_are_reported_through_postgres";
    let Some(address) = address_or_skip(Service::Postgres, test) else { return };
    let schema = format!("origins_{:08x}", rand::random::<u32>());
    let config = PostgresConfig::builder(&address).schema(schema).build().unwrap();
    migrate(&config).await.unwrap();
    assert_reported_across_processes(test, async || PostgresStore::connect(config.clone()).await.unwrap())
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn topic_and_queue_in_one_scope_are_reported_through_redis() {
    let Some(program) = Flavour::Redis.program_or_skip() else { return };
    let folder = tempfile::tempdir().unwrap();
    let mut redis = Server::new(&program, folder.path(), &[]).unwrap();
    redis.start().unwrap();
    let connect = async || RedisStore::connect(RedisConfig::new(redis.address()).unwrap()).await.unwrap();
    assert_reported_across_processes("topic_and_queue_in_one_scope_are_reported_through_redis", connect)
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_kafka_cluster_is_reported_and_another_bootstrap_list_is_not() {
    let (test, _, store) = (
        "another_kafka_cluster_is_reported_and_another_bootstrap_list_is_not",
        capture_logs(),
        MemoryStore::default(),
    );
    let Some(mut topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    let (brokers, mock) = (topic.brokers.clone(), MockCluster::new(1).unwrap());
    for list in [brokers.replace("127.0.0.1", "localhost"), brokers.clone()] {
        topic.brokers = list;
        stop_after_one_message(start_kafka_worker(&topic, test, store.clone())).await;
    }
    assert_eq!(warnings(test), [""; 0]);
    mock.create_topic(&topic.name, 1, 1).unwrap();
    topic.brokers = mock.bootstrap_servers();
    assert_degraded_by(
        start_kafka_worker(&topic, test, store),
        test,
        &["(cluster mock", "them, give each its own `scope`"],
    )
    .await;
    topic.brokers = brokers;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_rabbitmq_cluster_is_reported_and_another_address_is_not() {
    let (test, _, store) = (
        "another_rabbitmq_cluster_is_reported_and_another_address_is_not",
        capture_logs(),
        MemoryStore::default(),
    );
    let Some(other_cluster_queue) = Queue::for_test(test, Queues::classic()).await.unwrap() else { return };
    let Some(broker) = DedicatedBroker::for_test(test, Release::Four, "").await.unwrap() else { return };
    let queue =
        Queue::with_name(broker.direct(), other_cluster_queue.name.clone(), Queues::classic()).await.unwrap();
    for address in [broker.direct(), broker.address()] {
        stop_after_one_message(start_amqp_worker(&queue, &address, test, store.clone()).await).await;
    }
    assert_eq!(warnings(test), [""; 0]);
    let running = start_amqp_worker(&other_cluster_queue, &other_cluster_queue.address, test, store).await;
    assert_degraded_by(running, test, &["(vhost \"/\" of cluster ", "them, give each its own `scope`"]).await;
}
