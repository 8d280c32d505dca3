//! Tests unusual topics on a real broker: compacted, transactional, truncated, compressed, extended, recreated,
//! missing, or matched by a pattern.

use std::time::Duration;

use einmal::worker::{HealthCell, Source};
use einmal::{Context, Failure, IdSource, Identify, MemoryStore};
use einmal_kafka::{KafkaConfig, KafkaConsumer, KafkaWorker};
use einmal_tests::kafka::{CustomRecord, Topic, WAIT_TIMEOUT, options, send, until};
use einmal_tests::kafka_worker::{Running, Runs, ids_of, sorted};
use rdkafka::admin::NewPartitions;
use rdkafka::producer::{BaseRecord, DefaultProducerContext, Producer, ThreadedProducer};
use rdkafka::{Message, Offset, TopicPartitionList};

fn start(topic: &Topic, identify: Identify) -> (Running, Runs) {
    let config = topic.config(topic.member()).build().unwrap();
    Running::counting(KafkaWorker::builder(config).identify(identify)).unwrap()
}

fn by_header(topic: &Topic) -> (Running, Runs) {
    Running::by_header(topic).unwrap()
}

#[tokio::test]
async fn commits_pass_the_gaps_of_a_compacted_topic() {
    let settings = [
        ("cleanup.policy", "compact"),
        ("min.cleanable.dirty.ratio", "0.01"),
        ("segment.ms", "200"),
        ("delete.retention.ms", "0"),
    ];
    let test = "commits_pass_the_gaps_of_a_compacted_topic";
    let Some(topic) = Topic::for_test(test, 1, &settings).await.unwrap() else { return };
    // Each round sends its own batch, so that a segment can be rolled between rounds.
    let mut sent = 0;
    until("compaction to leave gaps", || {
        let producer: ThreadedProducer<DefaultProducerContext> = topic.client().create()?;
        // Compaction keeps the unique key and removes the old values of the others, which leaves gaps.
        let once = format!("once-{sent}");
        for key in ["a", "b", "c", "d", &once] {
            let payload = format!("{key}{sent}");
            let record = BaseRecord::to(&topic.name).partition(0).key(key).payload(&payload);
            producer.send(record).map_err(|(error, _)| error)?;
            sent += 1;
        }
        producer.flush(WAIT_TIMEOUT)?;
        let left: Vec<_> = topic.read(&topic.name)?.iter().map(Message::offset).collect();
        Ok(sent >= 40 && left.len() + 20 < sent && left.windows(2).any(|two| two[1] > two[0] + 1))
    })
    .await
    .unwrap();
    let (worker, runs) = start(&topic, Identify::new([IdSource::Position]));
    worker.until_committed(&topic, &[sent]).await.unwrap();
    let ran = runs.once().unwrap().len();
    assert!(ran < sent, "{ran} of {sent}");
    println!("{ran} of {sent} messages were left, and all is committed");
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn aborted_records_are_not_delivered_and_commits_pass_transaction_markers() {
    let test = "aborted_records_are_not_delivered_and_commits_pass_transaction_markers";
    let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    let mut client = topic.client();
    client.set("transactional.id", &topic.name);
    let producer: ThreadedProducer<DefaultProducerContext> = client.create().unwrap();
    producer.init_transactions(WAIT_TIMEOUT).unwrap();
    let transaction = |numbers: std::ops::Range<usize>, commit: bool| {
        producer.begin_transaction().unwrap();
        for number in numbers {
            send(&producer, &topic.name, 0, number, "").unwrap();
        }
        // Flush first, or an abort would remove the records from the producer's queue.
        producer.flush(WAIT_TIMEOUT).unwrap();
        let end = if commit {
            producer.commit_transaction(WAIT_TIMEOUT)
        } else {
            producer.abort_transaction(WAIT_TIMEOUT)
        };
        end.unwrap();
    };
    // The ranges are far apart, so that no message has the ID of a message in another transaction.
    transaction(0..3, true);
    transaction(100..103, false);
    transaction(200..203, true);
    let (worker, runs) = by_header(&topic);
    // The log has three groups of 3 records and a marker. The second group is aborted.
    worker.until_committed(&topic, &[11]).await.unwrap();
    transaction(300..303, false);
    transaction(400..403, true);
    worker.until_committed(&topic, &[19]).await.unwrap();
    assert_eq!(runs.once().unwrap(), ids_of((0..3).chain(200..203).chain(400..403)));
    assert_eq!(topic.bounds(0).unwrap(), (0, 20), "the last offset is a marker, which is never delivered");
    worker.stop().await.unwrap();
    // Only a marker is left, so a new member must run nothing until the next transaction.
    let (worker, runs) = by_header(&topic);
    transaction(500..503, true);
    worker.until_committed(&topic, &[23]).await.unwrap();
    assert_eq!(runs.once().unwrap(), ids_of(500..503));
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn added_partitions_are_read_from_their_start() {
    let test = "added_partitions_are_read_from_their_start";
    let Some(mut topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    topic.produce(0..10).unwrap();
    let (worker, runs) = by_header(&topic);
    worker.until_committed(&topic, &[10]).await.unwrap();
    let more = NewPartitions::new(&topic.name, 4);
    topic.admin().unwrap().create_partitions([&more], &options()).await.unwrap();
    topic.partitions = 4;
    // The new partitions get messages before the member knows of them.
    topic.produce(100..200).unwrap();
    worker.until_committed(&topic, &[35, 25, 25, 25]).await.unwrap();
    assert_eq!(runs.once().unwrap(), ids_of((0..10).chain(100..200)));
    worker.stop().await.unwrap();
}

/// The metadata refresh is how the client discovers added partitions.
#[test]
fn metadata_is_refreshed_every_30_seconds_unless_the_user_sets_an_interval() {
    let settings = |field: &str, value: &str| {
        let mut client = rdkafka::ClientConfig::new();
        client.set("bootstrap.servers", "localhost:9092").set(field, value).set("group.id", "g");
        format!("{:?}", KafkaConfig::builder(client).topics(["t"]).build().unwrap())
    };
    let default = settings("client.id", "c");
    assert!(default.contains(r#""topic.metadata.refresh.interval.ms": "30000""#), "{default}");
    assert!(default.contains(r#""metadata.max.age.ms": "900000""#), "{default}");
    let own = settings("topic.metadata.refresh.interval.ms", "-1");
    assert!(own.contains(r#"interval.ms": "-1""#) && !own.contains("metadata.max.age.ms"), "{own}");
    assert!(settings("metadata.max.age.ms", "60000").contains(r#""metadata.max.age.ms": "60000""#));
}

async fn delete_before(topic: &Topic, offset: i64) {
    let mut list = TopicPartitionList::new();
    list.add_partition_offset(&topic.name, 0, Offset::Offset(offset)).unwrap();
    topic.admin().unwrap().delete_records(&list, &options()).await.unwrap();
}

#[tokio::test]
async fn committed_offset_below_the_log_start_resets_to_the_start() {
    let test = "committed_offset_below_the_log_start_resets_to_the_start";
    let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    topic.produce(0..10).unwrap();
    let (worker, _) = by_header(&topic);
    worker.until_committed(&topic, &[10]).await.unwrap();
    worker.stop().await.unwrap();
    topic.produce(10..100).unwrap();
    delete_before(&topic, 50).await;
    assert_eq!(topic.bounds(0).unwrap(), (50, 100));
    let config = topic.config(topic.member()).build().unwrap();
    let findings = format!("{:?}", einmal_kafka::check(&config, Duration::ZERO, None).await);
    assert!(findings.contains("up to 40 messages"), "{findings}");

    let (worker, runs) = by_header(&topic);
    worker.until_degraded("up to 40 messages").await.unwrap();
    worker.until_committed(&topic, &[100]).await.unwrap();
    assert_eq!(runs.once().unwrap(), ids_of(50..100));
    // Delete records again while the worker is running.
    delete_before(&topic, 100).await;
    topic.produce(100..110).unwrap();
    worker.until_committed(&topic, &[110]).await.unwrap();
    assert_eq!(runs.once().unwrap(), ids_of(50..110));
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn messages_deleted_from_a_paused_partition_are_reported_during_the_pause() {
    let test = "messages_deleted_from_a_paused_partition_are_reported_during_the_pause";
    let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    topic.produce(0..400).unwrap();
    let config = topic.config(topic.member().set("statistics.interval.ms", "100").clone());
    let config = config.queue(1, 1 << 20).pause_after(Duration::ZERO).build().unwrap();
    let health = HealthCell::default();
    let (mut source, consumer) = KafkaConsumer::start(&config, health.clone()).unwrap();
    let held = tokio::time::timeout(WAIT_TIMEOUT, source.next()).await.unwrap();
    delete_before(&topic, 390).await;
    let is_reported = || Ok(health.read().reasons.concat().contains("deleted before this group read them"));
    until("the health issue", is_reported).await.unwrap();
    drop((held, source));
    consumer.close().await.unwrap();
}

/// The new topic is longer than the old one, so the old offset is valid in it.
#[tokio::test]
async fn topic_recreated_after_its_deletion_was_noticed_is_read_from_its_start() {
    let test = "topic_recreated_after_its_deletion_was_noticed_is_read_from_its_start";
    let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    topic.produce(0..20).unwrap();
    let (worker, runs) = by_header(&topic);
    worker.until_committed(&topic, &[20]).await.unwrap();
    topic.admin().unwrap().delete_topics(&[&topic.name], &options()).await.unwrap();
    until("the worker to notice the deletion", || Ok(!worker.worker().health().read().ready)).await.unwrap();
    println!("{:?}", worker.worker().health().read());
    topic.make(&[]).await.unwrap();
    topic.produce(1_000..1_050).unwrap();
    worker.until_committed(&topic, &[50]).await.unwrap();
    assert_eq!(runs.once().unwrap(), sorted(ids_of(0..20).into_iter().chain(ids_of(1_000..1_050))));
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn topic_recreated_while_no_member_runs_is_read_from_its_start() {
    let test = "topic_recreated_while_no_member_runs_is_read_from_its_start";
    let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    topic.produce(0..20).unwrap();
    let (worker, _) = by_header(&topic);
    worker.until_committed(&topic, &[20]).await.unwrap();
    worker.stop().await.unwrap();
    topic.admin().unwrap().delete_topics(&[&topic.name], &options()).await.unwrap();
    topic.make(&[]).await.unwrap();
    topic.produce(1_000..1_050).unwrap();
    let (worker, runs) = by_header(&topic);
    worker.until_committed(&topic, &[50]).await.unwrap();
    assert_eq!(runs.once().unwrap(), ids_of(1_000..1_050));
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn messages_of_one_mebibyte_are_consumed() {
    let settings = [("max.message.bytes", "2000000"), ("segment.bytes", "16000000")];
    let test = "messages_of_one_mebibyte_are_consumed";
    let Some(topic) = Topic::for_test(test, 2, &settings).await.unwrap() else { return };
    let padding = "x".repeat(1 << 20);
    topic.produce_with(&topic.client(), 0..40, &padding).unwrap();
    let runs = Runs::default();
    let handler = {
        let runs = runs.clone();
        move |context: Context| {
            assert!(context.payload().len() > 1 << 20);
            runs.note(context.key().id().as_str());
            std::future::ready(Ok::<(), Failure>(()))
        }
    };
    let worker = KafkaWorker::builder(topic.config(topic.member()).build().unwrap()).dead_letters(None);
    let worker = Running::start(worker.build(MemoryStore::default(), handler).unwrap());
    worker.until_committed(&topic, &[20, 20]).await.unwrap();
    assert_eq!(runs.once().unwrap(), ids_of(0..40));
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn gzip_snappy_and_lz4_messages_are_consumed() {
    let test = "gzip_snappy_and_lz4_messages_are_consumed";
    let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    let codecs = ["gzip", "snappy", "lz4"];
    for (turn, codec) in codecs.iter().enumerate() {
        let mut client = topic.client();
        client.set("compression.type", *codec).set("linger.ms", "20");
        topic.produce_with(&client, turn * 1_000..turn * 1_000 + 500, &" as before".repeat(20)).unwrap();
    }
    let (worker, runs) = by_header(&topic);
    worker.until_committed(&topic, &[1_500]).await.unwrap();
    assert_eq!(runs.once().unwrap(), ids_of((0..500).chain(1_000..1_500).chain(2_000..2_500)));
    worker.stop().await.unwrap();
}

/// Subscribes to an existing and a missing topic, and creates the missing one later. With `default_refresh`, the
/// client uses the default metadata refresh interval instead of the tests' short one.
async fn create_missing_topic_later(test: &str, default_refresh: bool) {
    let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    let missing = Topic::create(topic.brokers.clone(), test, 1, &[]).await.unwrap();
    missing.admin().unwrap().delete_topics(&[&missing.name], &options()).await.unwrap();
    until("the other topic to be deleted", || Ok(missing.bounds(0).is_err())).await.unwrap();
    topic.produce(0..10).unwrap();
    let mut client = topic.member();
    if default_refresh {
        client.remove("topic.metadata.refresh.interval.ms");
    }
    let config = topic.config(client).topics([&missing.name]).build().unwrap();
    let identify = Identify::default().shared_across_origins();
    let (worker, runs) = Running::counting(KafkaWorker::builder(config).identify(identify)).unwrap();
    worker.until_committed(&topic, &[10]).await.unwrap();
    let message = worker.until_degraded(&missing.name).await.unwrap();
    println!("{message}");
    // Progress on the existing topic must not clear the issue.
    topic.produce(10..20).unwrap();
    worker.until_committed(&topic, &[20]).await.unwrap();
    worker.until_degraded(&missing.name).await.unwrap();
    missing.make(&[]).await.unwrap();
    missing.produce(1_000..1_010).unwrap();
    worker.until_healthy().await.unwrap();
    let all = ids_of((0..20).chain(1_000..1_010));
    worker.until("the other topic's messages", || Ok(runs.once()? == all)).await.unwrap();
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn missing_topic_is_reported_until_it_is_created() {
    create_missing_topic_later("missing_topic_is_reported_until_it_is_created", false).await;
}

/// Without the short refresh interval of the other tests, the consumer's own metadata check finds the topic.
#[tokio::test]
async fn missing_topic_is_found_with_the_default_metadata_refresh() {
    create_missing_topic_later("missing_topic_is_found_with_the_default_metadata_refresh", true).await;
}

#[tokio::test]
async fn pattern_without_a_match_is_reported_until_a_topic_matches() {
    let test = "pattern_without_a_match_is_reported_until_a_topic_matches";
    let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    let prefix = format!("late-{:016x}", rand::random::<u64>());
    let config = KafkaConfig::builder(topic.member()).topics([format!("^{prefix}.*")]).build().unwrap();
    let (worker, runs) = Running::counting(KafkaWorker::builder(config)).unwrap();
    worker.until_not_ready(&prefix).await.unwrap();
    let late = Topic::create(topic.brokers.clone(), &prefix, 1, &[]).await.unwrap();
    late.produce(0..3).unwrap();
    worker.until("the messages", || Ok(runs.ids() == 3)).await.unwrap();
    worker.until_healthy().await.unwrap();
    worker.stop().await.unwrap();
}

/// The name of the dead-letter topic matches the pattern too.
#[tokio::test]
async fn pattern_subscription_excludes_the_dead_letter_topic() {
    let test = "pattern_subscription_excludes_the_dead_letter_topic";
    let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    let dead_letters = topic.dead_letters().await.unwrap();
    let worker = start_with_pattern(&topic, None);
    let no_id = CustomRecord { payload: Some(b"no id"), ..CustomRecord::default() };
    for sent in 1..=3 {
        topic.send(std::slice::from_ref(&no_id)).unwrap();
        worker.until_committed(&topic, &[sent]).await.unwrap();
        assert_eq!(topic.read(&dead_letters).unwrap().len(), sent);
    }
    assert!(worker.worker().health().read().ready, "{:?}", worker.worker().health().read());
    assert_eq!(worker.stop().await.unwrap().received, 3);
}

/// The dead-letter topics can't be hidden from the pattern here, because another one is subscribed by name.
#[tokio::test]
async fn dead_letters_matched_by_a_pattern_are_not_dead_lettered_again() {
    let test = "dead_letters_matched_by_a_pattern_are_not_dead_lettered_again";
    let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    let dead_letters = topic.dead_letters().await.unwrap();
    let other = Topic::create(topic.brokers.clone(), "another", 1, &[]).await.unwrap();
    topic.send(&[CustomRecord { payload: Some(b"no id"), ..CustomRecord::default() }]).unwrap();
    let worker = start_with_pattern(&topic, Some(other.dead_letters().await.unwrap()));
    worker.until_degraded("leave it out of the pattern").await.unwrap();
    worker.until_committed(&topic, &[1]).await.unwrap();
    assert_eq!(topic.read(&dead_letters).unwrap().len(), 1);
    worker.stop().await.unwrap();
}

fn start_with_pattern(topic: &Topic, by_name: Option<String>) -> Running {
    let topics = std::iter::once(format!("^{}.*", topic.name)).chain(by_name);
    let config = KafkaConfig::builder(topic.member()).topics(topics).drain(Duration::from_secs(3));
    let handler = |_: Context| std::future::ready(Ok::<(), Failure>(()));
    let worker = KafkaWorker::builder(config.build().unwrap()).build(MemoryStore::default(), handler);
    Running::start(worker.unwrap())
}
