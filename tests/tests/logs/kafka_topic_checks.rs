//! Tests of the warnings that a Kafka worker logs about its topics: a retention longer than that of the outcomes, a
//! missing or unsuitable dead-letter topic, offset resets, and a static member's ID that is in use.

use std::time::Duration;

use einmal::{Context, Failure, MemoryStore, Policy};
use einmal_kafka::{DeadLetterTopic, KafkaConfig, KafkaWorker};
use einmal_tests::kafka::{CustomRecord, Topic, options, until};
use einmal_tests::kafka_worker::Running;
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer};
use rdkafka::mocking::MockCluster;
use rdkafka::{ClientConfig, Offset, TopicPartitionList};

use crate::capture::capture_logs;

const RETENTION_WARNING: &str = "runs again; give the worker's policy";

fn start_worker(config: KafkaConfig) -> Running {
    let policy = Policy::builder().retention(Duration::from_secs(3_600)).build().unwrap();
    Running::counting(KafkaWorker::builder(config).policy(policy)).unwrap().0
}

#[tokio::test]
async fn topic_retention_longer_than_outcome_retention_logs_one_warning() {
    let logs = capture_logs();
    let kinds: [(&str, &[(&str, &str)]); 6] = [
        ("longer", &[("retention.ms", "3600001")]),
        ("no-limit", &[("retention.ms", "-1")]),
        ("compact", &[("cleanup.policy", "compact"), ("retention.ms", "1000")]),
        // The broker's default retention is one week.
        ("broker-default", &[]),
        ("as-long", &[("retention.ms", "3600000")]),
        ("both", &[("cleanup.policy", "compact,delete"), ("retention.ms", "1800000")]),
    ];
    let mut topics = Vec::new();
    for (kind, settings) in kinds {
        let name = format!("topic_retention_longer_than_outcome_retention_logs_one_warning-{kind}");
        let Some(topic) = Topic::for_test(&name, 2, settings).await.unwrap() else { return };
        topics.push(topic);
    }
    let [longer, no_limit, compact, default, as_long, both] = &topics[..] else { panic!() };
    let names = topics.iter().map(|topic| topic.name.clone());
    let config = KafkaConfig::builder(longer.member()).topics(names).drain(Duration::from_secs(3));
    let worker = start_worker(config.build().unwrap());
    let warnings = |topic: &Topic| logs.lines(&["WARN", RETENTION_WARNING, &topic.name]);
    let accepted = |topic: &Topic| logs.lines(&["DEBUG", "no longer than outcomes", &topic.name]);

    // Wait until the partitions are assigned. The worker then checks the topics again, and must not warn twice.
    longer.produce(0..4).unwrap();
    worker.until_committed(longer, &[2, 2]).await.unwrap();
    until("a log line for each topic", || {
        Ok(topics.iter().all(|topic| warnings(topic).len() + accepted(topic).len() > 0))
    })
    .await
    .unwrap();
    worker.stop().await.unwrap();
    for (topic, expected_warning) in [
        (longer, "keeps messages for 3600.001s"),
        (no_limit, "keeps messages forever"),
        (compact, "keeps messages forever"),
        (default, "keeps messages for 7d"),
    ] {
        let warnings = warnings(topic);
        assert!(
            warnings.len() == 1 && warnings[0].contains(expected_warning),
            "{expected_warning}: {warnings:?}"
        );
        assert!(warnings[0].contains("outcomes are remembered for 1h"), "{warnings:?}");
    }
    for topic in [as_long, both] {
        assert_eq!(warnings(topic), Vec::<String>::new());
    }
}

#[tokio::test]
async fn missing_dead_letter_topic_logs_one_warning() {
    let logs = capture_logs();
    let test = "missing_dead_letter_topic_logs_one_warning";
    let Some(with_dlq) = Topic::for_test(&format!("{test}-with"), 1, &[]).await.unwrap() else { return };
    let Some(without_dlq) = Topic::for_test(&format!("{test}-without"), 1, &[]).await.unwrap() else {
        return;
    };
    with_dlq.dead_letters().await.unwrap();
    let names = [&with_dlq.name, &without_dlq.name];
    let config = KafkaConfig::builder(with_dlq.member()).topics(names).drain(Duration::from_secs(3));
    let handler = |_: Context| std::future::ready(Ok::<(), Failure>(()));
    let worker = KafkaWorker::builder(config.build().unwrap()).build(MemoryStore::default(), handler);
    let worker = Running::start(worker.unwrap());
    let warnings = |topic: &Topic| {
        logs.lines(&["WARN", &format!("the dead-letter topic {}.dead-letter does not exist", topic.name)])
    };
    with_dlq.produce(0..4).unwrap();
    worker.until_committed(&with_dlq, &[4]).await.unwrap();
    until("the warning", || Ok(!warnings(&without_dlq).is_empty())).await.unwrap();
    worker.stop().await.unwrap();
    assert_eq!((warnings(&without_dlq).len(), warnings(&with_dlq).len()), (1, 0));
}

#[tokio::test]
async fn dead_letter_topic_with_too_small_a_message_limit_logs_a_warning() {
    let logs = capture_logs();
    let test = "dead_letter_topic_with_too_small_a_message_limit_logs_a_warning";
    let lower_limit = [("max.message.bytes", "900000")];
    let Some(large) = Topic::for_test(&format!("{test}-large"), 1, &[]).await.unwrap() else { return };
    let Some(small) = Topic::for_test(&format!("{test}-small"), 1, &lower_limit).await.unwrap() else {
        return;
    };
    // Both dead-letter topics have the broker's default limit of about 1 MiB.
    large.dead_letters().await.unwrap();
    small.dead_letters().await.unwrap();
    let names = [&large.name, &small.name];
    let config = KafkaConfig::builder(large.member()).topics(names).drain(Duration::from_secs(3));
    let handler = |_: Context| std::future::ready(Ok::<(), Failure>(()));
    let worker = KafkaWorker::builder(config.build().unwrap()).build(MemoryStore::default(), handler);
    let worker = Running::start(worker.unwrap());
    let warnings = |topic: &Topic| logs.lines(&["WARN", "raise max.message.bytes of", &topic.name]);
    until("the warning", || Ok(!warnings(&large).is_empty())).await.unwrap();
    // The dead-letter topics are checked in one request, after the source topics.
    until("a log line for both topics", || {
        let is_logged = |topic: &Topic| {
            !logs.lines(&["einmal_kafka::client::topics", "keeps messages", &topic.name]).is_empty()
        };
        Ok(is_logged(&large) && is_logged(&small))
    })
    .await
    .unwrap();
    worker.stop().await.unwrap();
    assert_eq!((warnings(&large).len(), warnings(&small).len()), (1, 0));
    assert!(logs.lines(&["WARN", "share a record key", test]).is_empty());
}

#[tokio::test]
async fn compacted_dead_letter_topic_is_named_at_start_and_when_it_refuses_a_keyless_record() {
    let logs = capture_logs();
    let test = "compacted_dead_letter_topic_is_named_at_start_and_when_it_refuses_a_keyless_record";
    for policy in ["compact", "delete,compact"] {
        let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
        let settings = [("cleanup.policy", policy)];
        let compacted = Topic::create(topic.brokers.clone(), test, 1, &settings).await.unwrap();
        topic
            .send(&[CustomRecord { payload: Some(b"no ID and no key"), ..CustomRecord::default() }])
            .unwrap();
        let handler = |_: Context| std::future::ready(Ok::<(), Failure>(()));
        let worker = KafkaWorker::builder(topic.config(topic.member()).build().unwrap())
            .dead_letters(Some(DeadLetterTopic::Fixed(compacted.name.clone())))
            .build(MemoryStore::default(), handler);
        let worker = Running::start(worker.unwrap());
        let reason = worker.until_degraded(&compacted.name).await.unwrap();
        assert!(reason.contains("without a key") && reason.contains("cleanup.policy=delete"), "{reason}");
        let warning = ["WARN", "share a record key", "cleanup.policy=delete", &compacted.name];
        until("the warning", || Ok(logs.lines(&warning).len() == 1)).await.unwrap();
        worker.stop().await.unwrap();
    }
}

#[tokio::test]
async fn retention_warning_covers_topics_subscribed_by_pattern() {
    let logs = capture_logs();
    let test = "retention_warning_covers_topics_subscribed_by_pattern";
    let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    let pattern = format!("^{}$", topic.name);
    let config = KafkaConfig::builder(topic.member()).topics([pattern]).drain(Duration::from_secs(3));
    let worker = start_worker(config.build().unwrap());
    until("the warning", || Ok(!logs.lines(&["WARN", RETENTION_WARNING, &topic.name]).is_empty()))
        .await
        .unwrap();
    worker.stop().await.unwrap();
}

/// Uses librdkafka's mock cluster, which does not support topic settings.
#[tokio::test]
async fn worker_keeps_running_if_the_broker_reports_no_topic_settings() {
    let logs = capture_logs();
    let mock = MockCluster::new(1).unwrap();
    let name = format!(
        "worker_keeps_running_if_the_broker_reports_no_topic_settings-{:016x}",
        rand::random::<u64>()
    );
    mock.create_topic(&name, 1, 1).unwrap();
    let mut client = ClientConfig::new();
    client.set("bootstrap.servers", mock.bootstrap_servers()).set("group.id", "g");
    let worker = start_worker(KafkaConfig::builder(client).topics([&name]).build().unwrap());
    until("the log line", || {
        Ok(!logs.lines(&["INFO", "the retention of topic", "could not be read", &name]).is_empty())
    })
    .await
    .unwrap();
    assert!(worker.worker().health().read().live);
    worker.stop().await.unwrap();
}

/// Covers records that were deleted before the group read them, and a committed offset beyond the end of the log.
#[tokio::test]
async fn offset_reset_warns_about_skipped_or_reread_messages() {
    let logs = capture_logs();
    let test = "offset_reset_warns_about_skipped_or_reread_messages";
    let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    let warned = |part: &str| {
        logs.lines(&["WARN", "einmal_kafka::client::resets", &format!("{} [0]: ", topic.name), part])
    };
    // Runs a worker with this `auto.offset.reset` until it logs `warning`. Unless `committed` is 0, it also waits
    // until the worker has committed that offset.
    let run = async |reset: &str, warning: &str, committed: usize| {
        let mut client = topic.member();
        client.set("auto.offset.reset", reset);
        let worker = start_worker(topic.config(client).build().unwrap());
        worker.until(warning, || Ok(!warned(warning).is_empty())).await.unwrap();
        if committed > 0 {
            worker.until_committed(&topic, &[committed]).await.unwrap();
        }
        worker.stop().await.unwrap();
    };
    let offsets = |offset: i64| {
        let mut list = TopicPartitionList::new();
        list.add_partition_offset(&topic.name, 0, Offset::Offset(offset)).unwrap();
        list
    };
    let commit = |offset: i64| {
        let mut client = topic.member();
        client.set("enable.auto.commit", "false");
        let consumer: BaseConsumer = client.create().unwrap();
        consumer.commit(&offsets(offset), CommitMode::Sync).unwrap();
    };
    topic.produce(0..30).unwrap();
    topic.admin().unwrap().delete_records(&offsets(20), &options()).await.unwrap();
    commit(5);
    run("earliest", "up to 15 messages, from offset 5 on, were deleted", 30).await;
    commit(5_000);
    run("earliest", "the log ends at 30, before offset 5000", 30).await;
    commit(6);
    run("LATEST", "up to 10 more, from offset 20 on, are skipped", 0).await;
    // A single offset may be a transaction marker, but here it is a message.
    topic.admin().unwrap().delete_records(&offsets(30), &options()).await.unwrap();
    commit(29);
    run("earliest", "one message or transaction marker, at offset 29, was deleted", 0).await;
    let all = warned("");
    assert_eq!(all.len(), 4, "{all:?}");
    assert_eq!(logs.lines(&["WARN", "librdkafka", &topic.name, "offset reset"]), [""; 0]);
}

#[tokio::test]
async fn static_member_whose_id_is_in_use_logs_that_it_waits() {
    let logs = capture_logs();
    let test = "static_member_whose_id_is_in_use_logs_that_it_waits";
    let Some(mut topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    topic.use_consumer_protocol().await.unwrap();
    let config = topic.config(topic.member().set("group.instance.id", "same").clone()).build().unwrap();
    let first = start_worker(config.clone());
    topic.produce(0..1).unwrap();
    first.until_committed(&topic, &[1]).await.unwrap();
    let second = start_worker(config);
    let warnings = || logs.lines(&["WARN", "code=UnreleasedInstanceId"]);
    until("the warning", || Ok(!warnings().is_empty())).await.unwrap();
    assert!(warnings()[0].contains("waits until its group.instance.id is free"), "{:?}", warnings());
    second.stop().await.unwrap();
    first.stop().await.unwrap();
}

#[tokio::test]
async fn limits_that_keep_partitions_from_filling_their_batches_are_reported() {
    use einmal::worker::Limits;
    use einmal_app::{Bytes, Kafka, Service, handler};

    let (logs, default) = (capture_logs(), Limits::default());
    for (limits, max_span, warning) in [
        (
            Limits { deliveries: 30, ..default },
            1000,
            "2 partitions share `limits.deliveries`: raise that limit to 60",
        ),
        (Limits { bytes: 100, ..default }, 1000, "2 partitions share `limits.bytes`"),
        (default, 19, "`max_span` is 19"),
    ] {
        let Some(topic) = Topic::for_test("small-batches", 2, &[]).await.unwrap() else { return };
        topic.produce(0..40).unwrap();
        let policy = Policy::builder().batch(20, Duration::from_secs(60)).build().unwrap();
        let consumer = Kafka::new(&topic.brokers).subscribe(&topic.name, &topic.name).policy(policy);
        let consumer = consumer.limits(limits).configure_client(move |config| config.max_span(max_span));
        let service =
            Service::builder(MemoryStore::default()).consume(consumer, handler(|_: Vec<Bytes>| async {}));
        let running = einmal_test_support::service::Running::start(service);
        let count = || logs.count(&["WARN", "can't reach 20", warning, &topic.name]);
        until(warning, || Ok(count() > 0)).await.unwrap();
        running.stop().await.unwrap();
        assert_eq!(count(), 1);
    }
}
