//! Tests the cases in which the consumer group protocol (KIP-848) differs from the classic one.

use std::time::Duration;

use einmal::MemoryStore;
use einmal::worker::{Ack, HealthCell, Source};
use einmal_kafka::{KafkaConfig, KafkaConsumer, KafkaWorker};
use einmal_tests::kafka::{Topic, WAIT_TIMEOUT, options, until};
use einmal_tests::kafka_proxy::KafkaProxy;
use einmal_tests::kafka_worker::{Running, Runs, ids_of};
use rdkafka::ClientConfig;
use rdkafka::error::RDKafkaErrorCode as Code;
use tokio::time::timeout;

async fn topic(test: &str, partitions: usize) -> Option<Topic> {
    let mut topic = Topic::for_test(test, partitions, &[]).await.unwrap()?;
    topic.use_consumer_protocol().await.unwrap();
    Some(topic)
}

fn start(topic: &Topic, mut client: ClientConfig) -> (Running, Runs) {
    client.set("statistics.interval.ms", "300");
    Running::counting(KafkaWorker::builder(topic.config(client).build().unwrap())).unwrap()
}

#[test]
fn setting_of_the_other_protocol_is_rejected_with_its_replacement() {
    let builder = |field: &str, value: &str| {
        let mut client = ClientConfig::new();
        client.set("test.mock.num.brokers", "1").set("group.id", "g").set("group.protocol", "Consumer");
        client.set(field, value);
        KafkaConfig::builder(client).topics(["t"])
    };
    for (field, value, fix) in [
        ("session.timeout.ms", "45000", "`consumer.session.timeout.ms`"),
        ("heartbeat.interval.ms", "500", "`consumer.heartbeat.interval.ms`"),
        ("partition.assignment.strategy", "range", "`group.remote.assignor`"),
        ("group.remote.assignor", "cooperative-sticky", "uniform or range"),
        ("group.remote.assignor", "roundrobin", "uniform or range"),
    ] {
        let error = builder(field, value).build().unwrap_err();
        assert!(error.field() == field && error.to_string().contains(fix), "{error}");
    }
    builder("partition.assignment.strategy", "cooperative-sticky").build().unwrap();
    let classic = builder("group.protocol", "classic").broker_session_timeout(Duration::from_secs(60));
    assert_eq!(classic.build().unwrap_err().field(), "broker_session_timeout");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unknown_assignor_stops_the_worker_and_names_the_setting() {
    let Some(topic) = topic("unknown_assignor_stops_the_worker_and_names_the_setting", 1).await else {
        return;
    };
    let (worker, _) = start(&topic, topic.member().set("group.remote.assignor", "nonsense").clone());
    let error = format!("{:#}", worker.end().await.unwrap_err());
    assert!(error.contains("group.remote.assignor"), "{error}");
}

/// librdkafka has no session timeout under this protocol, and would keep fetching beside the next owner.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_without_heartbeats_loses_its_partitions_and_rejoins() {
    let Some(topic) = topic("member_without_heartbeats_loses_its_partitions_and_rejoins", 1).await else {
        return;
    };
    let proxy = KafkaProxy::start(&topic).await.unwrap();
    topic.produce(0..1).unwrap();
    let config = topic.config(proxy.member(&topic)).broker_session_timeout(Duration::from_secs(4));
    let (mut source, consumer) =
        KafkaConsumer::start(&config.build().unwrap(), HealthCell::default()).unwrap();
    let held = timeout(WAIT_TIMEOUT, source.next()).await.unwrap().unwrap();
    proxy.delay_consumer_heartbeats();
    timeout(WAIT_TIMEOUT, held.assignment.closing.cancelled()).await.unwrap();
    held.ack.settle();
    proxy.resume();

    // The message is redelivered, because nothing is committed for a lost partition.
    timeout(WAIT_TIMEOUT, source.next()).await.unwrap().unwrap().ack.settle();
    until("the commit", || Ok(topic.committed()? == [1])).await.unwrap();
    consumer.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_that_exceeds_the_poll_interval_rejoins() {
    let Some(topic) = topic("member_that_exceeds_the_poll_interval_rejoins", 1).await else { return };
    topic.produce(0..1).unwrap();
    // The client is not polled from when the queue is full until the partition is paused.
    let config = topic.config(topic.member().set("max.poll.interval.ms", "2000").clone());
    let config = config.queue(1, 1 << 20).pause_after(Duration::from_secs(5)).drain(Duration::ZERO);
    // The session must not expire first.
    let config = config.broker_session_timeout(2 * WAIT_TIMEOUT);
    let (mut source, consumer) =
        KafkaConsumer::start(&config.build().unwrap(), HealthCell::default()).unwrap();
    let held = timeout(WAIT_TIMEOUT, source.next()).await.unwrap().unwrap();
    topic.produce(1..200).unwrap();
    timeout(WAIT_TIMEOUT, held.assignment.lost.cancelled()).await.unwrap();
    for _ in 0..200 {
        timeout(WAIT_TIMEOUT, source.next()).await.unwrap().unwrap().ack.settle();
    }
    until("the commit", || Ok(topic.committed()? == [200])).await.unwrap();
    consumer.close().await.unwrap();
}

/// The member gets no partition, so only its heartbeats show that it has joined.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn static_member_waits_for_its_id_and_is_healthy_without_partitions() {
    let test = "static_member_waits_for_its_id_and_is_healthy_without_partitions";
    let Some(topic) = topic(test, 1).await else { return };
    let (owner, _) = start(&topic, topic.member());
    topic.produce(0..5).unwrap();
    owner.until_committed(&topic, &[5]).await.unwrap();

    let mut twins = [(); 2].map(|()| start(&topic, topic.member().set("group.instance.id", "same").clone()));
    let is_waiting = |(worker, _): &(Running, Runs)| {
        worker.worker().health().read().reasons.iter().any(|reason| reason.contains("group.instance.id"))
    };
    until("a refused member", || Ok(twins.iter().any(is_waiting))).await.unwrap();
    twins.sort_by_key(is_waiting);
    let [(holder, _), (waiter, runs)] = twins;
    holder.stop().await.unwrap();
    waiter.until_healthy().await.unwrap();

    owner.stop().await.unwrap();
    topic.produce(5..10).unwrap();
    waiter.until_committed(&topic, &[10]).await.unwrap();
    assert_eq!(runs.once().unwrap(), ids_of(5..10));
    waiter.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_topic_is_reported_until_it_is_assigned() {
    let Some(topic) = topic("missing_topic_is_reported_until_it_is_assigned", 1).await else { return };
    topic.admin().unwrap().delete_topics(&[&topic.name], &options()).await.unwrap();
    let (worker, _) = start(&topic, topic.member());
    worker.until_not_ready("no messages can be read from").await.unwrap();
    topic.make(&[]).await.unwrap();
    topic.produce(0..5).unwrap();
    worker.until_committed(&topic, &[5]).await.unwrap();
    worker.until_healthy().await.unwrap();
    worker.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pattern_matches_a_prefix_but_no_dead_letter_topic() {
    let Some(mut topic) = topic("pattern_matches_a_prefix_but_no_dead_letter_topic", 1).await else { return };
    let dead_letters = topic.dead_letters().await.unwrap();
    let name = std::mem::replace(&mut topic.name, dead_letters);
    topic.produce(1_000..1_005).unwrap();
    topic.name = name;

    let pattern = format!("^{}", &topic.name[..topic.name.len() - 1]);
    let config = KafkaConfig::builder(topic.member()).topics([pattern]).build().unwrap();
    let runs = Runs::default();
    let worker =
        Running::start(KafkaWorker::builder(config).build(MemoryStore::default(), runs.counter()).unwrap());
    for end in [5, 10] {
        topic.produce(end - 5..end).unwrap();
        worker.until_committed(&topic, &[end]).await.unwrap();
    }
    worker.stop().await.unwrap();
    assert_eq!(runs.once().unwrap(), ids_of(0..10));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn broker_error_in_a_heartbeat_is_reported_and_the_member_rejoins() {
    let case = async |code: Code| {
        let test = "broker_error_in_a_heartbeat_is_reported_and_the_member_rejoins";
        let Some(topic) = topic(test, 1).await else { return };
        let proxy = KafkaProxy::start(&topic).await.unwrap();
        let (worker, runs) = start(&topic, proxy.member(&topic));
        topic.produce(0..5).unwrap();
        worker.until_committed(&topic, &[5]).await.unwrap();
        proxy.fail_consumer_heartbeats(code as i16);
        let is_reported = || Ok(worker.worker().health().read().reasons.concat().contains(&code.to_string()));
        worker.until("the health issue", is_reported).await.unwrap();
        proxy.resume();
        topic.produce(5..10).unwrap();
        worker.until_committed(&topic, &[10]).await.unwrap();
        worker.until_healthy().await.unwrap();
        assert_eq!(runs.once().unwrap(), ids_of(0..10));
        worker.stop().await.unwrap();
    };
    tokio::join!(case(Code::Unknown), case(Code::GroupIdNotFound), case(Code::NetworkException));
}
