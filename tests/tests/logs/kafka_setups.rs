//! The Kafka setups in which a worker can't work or loses messages. The check and the worker must agree on each.

use std::time::Duration;

use einmal::check::Severity::{self, Failed, Warning};
use einmal::{MemoryStore, Policy};
use einmal_kafka::{DeadLetterTopic, KafkaConfig, KafkaWorker};
use einmal_tests::kafka::Topic;
use einmal_tests::kafka_worker::{Running, Runs};
use rdkafka::ClientConfig;
use rdkafka::mocking::MockCluster;
use rdkafka::types::RDKafkaApiKey as Api;

use crate::capture::capture_logs;

const RETENTION: Duration = Duration::from_secs(8 * 86_400);
const COMPACTED: &str = "is compacted, so a consumer that lags gets only the newest message of each key. With the format \
    `Debezium`, a deletion of which only the tombstone remains";

/// Asserts that the check finds exactly the `expected` problems, and that a worker logs each in the same words.
async fn assert_agree(
    config: KafkaConfig,
    dead_letters: Option<DeadLetterTopic>,
    expected: &[(Severity, String)],
) {
    let policy = Policy::builder().retention(RETENTION).build().unwrap();
    let builder = KafkaWorker::builder(config.clone()).policy(policy).dead_letters(dead_letters.clone());
    let worker = Running::start(builder.build(MemoryStore::default(), Runs::default().counter()).unwrap());
    let mut problems = einmal_kafka::check(&config, RETENTION, dead_letters).await;
    problems.retain(|finding| finding.severity >= Warning);
    assert_eq!(problems.len(), expected.len(), "{problems:#?}");
    for (severity, text) in expected {
        let problem =
            problems.iter().find(|finding| finding.severity == *severity && finding.found.contains(text));
        let problem = problem.unwrap_or_else(|| panic!("no {text:?} in {problems:#?}"));
        worker.until(text, || Ok(!capture_logs().lines(&[&problem.found]).is_empty())).await.unwrap();
    }
    worker.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_and_worker_agree_on_topic_settings() {
    capture_logs();
    let test = "check_and_worker_agree_on_topic_settings";
    let (mut topics, mut expected) = (Vec::new(), Vec::new());
    for (setting, value, warning) in [
        ("cleanup.policy", "delete", None),
        ("cleanup.policy", "compact,delete", Some(COMPACTED)),
        ("retention.bytes", "1000000", Some("has retention.bytes")),
        ("retention.ms", "60000", Some("deletes messages after 1min")),
        ("retention.ms", "-1", Some("keeps messages forever")),
        (
            "unclean.leader.election.enable",
            "true",
            Some("allows unclean leader elections, which lose confirmed messages and reuse their offsets"),
        ),
        ("min.insync.replicas", "2", Some("has a partition with fewer in-sync replicas")),
    ] {
        let Some(topic) = Topic::for_test(test, 1, &[(setting, value)]).await.unwrap() else { return };
        expected.extend(warning.map(|text| (Warning, format!("{} {text}", topic.name))));
        topics.push(topic);
    }
    let settings =
        [("retention.ms", "7200000"), ("retention.bytes", "1000000"), ("max.message.bytes", "2000000")];
    let dead_letters = Topic::create(topics[0].brokers.clone(), test, 1, &settings).await.unwrap();
    for text in ["deletes messages after 2h", "has retention.bytes"] {
        expected.push((Warning, format!("{} {text}", dead_letters.name)));
    }
    let config = KafkaConfig::builder(topics[0].member()).topics(topics.iter().map(|topic| &topic.name));
    let naming = DeadLetterTopic::Fixed(dead_letters.name.clone());
    assert_agree(config.build().unwrap(), Some(naming), &expected).await;
}

fn member(servers: String) -> ClientConfig {
    ClientConfig::new().set("bootstrap.servers", servers).set("group.id", "g").clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_and_worker_agree_on_replicas_and_leaders() {
    capture_logs();
    let (mock, topics) = (MockCluster::new(3).unwrap(), [("replicated", 3), ("single", 1), ("offline", 3)]);
    for (topic, replicas) in topics {
        mock.create_topic(topic, 2, replicas).unwrap();
    }
    mock.partition_leader("offline", 1, None).unwrap();
    let config =
        KafkaConfig::builder(member(mock.bootstrap_servers())).topics(topics.map(|(topic, _)| topic));
    let expected = [(Warning, "single has one replica".into()), (Failed, "offline has no leader".into())];
    assert_agree(config.build().unwrap(), None, &expected).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_and_worker_agree_on_a_group_without_offsets() {
    capture_logs();
    let test = "check_and_worker_agree_on_a_group_without_offsets";
    let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    einmal_tests::kafka::until("the offsets topic", || Ok(topic.committed().is_ok())).await.unwrap();
    let config =
        |reset| topic.config(topic.member().set("auto.offset.reset", reset).clone()).build().unwrap();
    for (reset, expected) in [("earliest", Severity::Passed), ("latest", Warning), ("error", Failed)] {
        let findings = einmal_kafka::check(&config(reset), RETENTION, None).await;
        let offsets = findings.iter().filter(|finding| finding.check == "offsets");
        assert_eq!(offsets.map(|finding| finding.severity).max(), Some(expected), "{findings:#?}");
    }
    let (worker, _) = Running::counting(KafkaWorker::builder(config("error"))).unwrap();
    worker.until_not_ready("set an offset").await.unwrap();
    worker.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transactions_are_not_mistaken_for_lost_messages() {
    use einmal_tests::kafka::{WAIT_TIMEOUT, options, send, until};
    use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer};
    use rdkafka::producer::{DefaultProducerContext, Producer, ThreadedProducer};
    use rdkafka::{Offset, TopicPartitionList};

    let (logs, test) = (capture_logs(), "transactions_are_not_mistaken_for_lost_messages");
    let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    let at = |offset| {
        let mut list = TopicPartitionList::new();
        list.add_partition_offset(&topic.name, 0, Offset::Offset(offset)).unwrap();
        list
    };
    let config = topic.config(topic.member()).build().unwrap();
    let severity = async || {
        let findings = einmal_kafka::check(&config, RETENTION, None).await;
        findings.iter().filter(|finding| finding.check == "offsets").map(|finding| finding.severity).max()
    };
    let producer: ThreadedProducer<DefaultProducerContext> =
        topic.client().set("transactional.id", &topic.name).create().unwrap();
    producer.init_transactions(WAIT_TIMEOUT).unwrap();
    producer.begin_transaction().unwrap();
    send(&producer, &topic.name, 0, 0, "").unwrap();
    producer.flush(WAIT_TIMEOUT).unwrap();
    // Kafka's tools move a group to the high watermark, even past an open transaction.
    let tool: BaseConsumer = topic.client().set("group.id", config.group()).create().unwrap();
    until("the commit", || Ok(tool.commit(&at(1), CommitMode::Sync).is_ok())).await.unwrap();
    let while_open = severity().await;

    // The group rests before the marker, which retention deletes in the end.
    producer.commit_transaction(WAIT_TIMEOUT).unwrap();
    until("the marker", || Ok(topic.bounds(0)? == (0, 2))).await.unwrap();
    topic.admin().unwrap().delete_records(&at(2), &options()).await.unwrap();
    let after_deletion = severity().await;
    let (worker, _) = Running::counting(KafkaWorker::builder(config.clone())).unwrap();
    worker.until("the reset", || Ok(!logs.lines(&[&topic.name, "continues at 2"]).is_empty())).await.unwrap();
    topic.produce(1..2).unwrap();
    worker.until_committed(&topic, &[3]).await.unwrap();
    let reports_loss = worker.worker().health().read().reasons.concat().contains("deleted");
    assert_eq!(
        (while_open, after_deletion, reports_loss),
        (Some(Severity::Passed), Some(Severity::Unchecked), false)
    );
    worker.stop().await.unwrap();
}

/// With an old version of the metadata request, librdkafka logs no topic ID, as if it had reworded the line.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_topic_id_is_logged_and_degrades_health_if_the_cluster_has_ids() {
    use rdkafka::producer::{BaseProducer, BaseRecord, Producer};

    let (logs, mock) = (capture_logs(), MockCluster::new(1).unwrap());
    mock.create_topic("unidentified", 1, 1).unwrap();
    let producer: BaseProducer = member(mock.bootstrap_servers()).create().unwrap();
    let consume = async |group: &str| {
        producer.send(BaseRecord::<(), str>::to("unidentified").payload("x")).unwrap();
        producer.flush(einmal_tests::kafka::WAIT_TIMEOUT).unwrap();
        let mut client = member(mock.bootstrap_servers());
        client.set("group.id", group).set("session.timeout.ms", "4000").set("heartbeat.interval.ms", "500");
        let config = KafkaConfig::builder(client).topics(["unidentified"]).drain(Duration::from_secs(3));
        let by_position = einmal::Identify::new([einmal::IdSource::Position]);
        let (worker, runs) =
            Running::counting(KafkaWorker::builder(config.build().unwrap()).identify(by_position)).unwrap();
        worker.until("a run", || Ok(runs.ids() > 0)).await.unwrap();
        worker
    };
    consume("upgraded").await.stop().await.unwrap();
    mock.apiversion(Api::Metadata, Some(0), Some(9)).unwrap();
    let (upgraded, new) = tokio::join!(consume("upgraded"), consume("new"));
    upgraded.until_degraded("topic IDs").await.unwrap();
    new.until("the warning", || Ok(logs.lines(&["WARN", "no ID for topic unidentified"]).len() == 1))
        .await
        .unwrap();
    new.until_healthy().await.unwrap();
    for worker in [upgraded, new] {
        worker.stop().await.unwrap();
    }
}
