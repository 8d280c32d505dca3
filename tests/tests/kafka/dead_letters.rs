//! Tests dead letters on a real Kafka broker: their contents, their size limits, crashes while publishing, and
//! resending them by hand to their source topic.

use einmal::worker::{Lanes, WorkerConfig};
use einmal::{Context, DedupKey, DedupStore, Failure, MemoryStore, MessageId, Scope, SledConfig, SledStore};
use einmal_kafka::KafkaWorker;
use einmal_tests::kafka::{CustomRecord, Topic, WAIT_TIMEOUT, options};
use einmal_tests::kafka_worker::{Running, Runs};
use einmal_tests::kill_points::KillPoint;
use einmal_tests::kill_test::KillTest;
use rdkafka::Message;
use rdkafka::admin::{AlterConfig, ResourceSpecifier};
use rdkafka::message::{Headers, OwnedMessage};
use rdkafka::producer::{FutureProducer, FutureRecord};

use crate::support::{
    check_dead_letters_after_kills, kill_at, parses_json, rejects_first_run, stop_gracefully,
};

const HOUR: std::time::Duration = std::time::Duration::from_secs(3_600);

/// Returns the text of a header, or `None` if it is missing.
pub(crate) fn header(message: &OwnedMessage, name: &str) -> Option<String> {
    let value = message.headers()?.iter().find(|header| header.key == name)?.value?;
    Some(String::from_utf8(value.to_vec()).unwrap())
}

/// The worker is killed before and after it publishes a dead letter. With a single lane, no other handler runs
/// meanwhile.
#[tokio::test]
async fn worker_killed_around_a_publish_loses_no_dead_letter_and_repeats_no_run() {
    const MESSAGES: usize = 2_000;
    let test = "worker_killed_around_a_publish_loses_no_dead_letter_and_repeats_no_run";
    for point in KillPoint::DEAD_LETTER {
        let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
        let dead_letters = topic.dead_letters().await.unwrap();
        topic.produce(0..MESSAGES).unwrap();
        let source = format!("{}/{}", topic.brokers, topic.name);
        let program = env!("CARGO_BIN_EXE_kill-worker");
        let kill_test = KillTest::new(program, source, MESSAGES, "partition", "strict").unwrap();
        kill_at(&kill_test, point, [1, 4, 6]);
        let mut last_worker = kill_test.spawn(None).unwrap();
        topic.until_committed(&mut last_worker, MESSAGES).unwrap();
        stop_gracefully(last_worker);
        check_dead_letters_after_kills(
            &kill_test,
            point,
            MESSAGES,
            &topic.read(&dead_letters).unwrap(),
            header,
        );
    }
}

/// Two messages are not JSON, and the messages before and after them are.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unparsable_payload_is_dead_lettered_unchanged() {
    let test = "unparsable_payload_is_dead_lettered_unchanged";
    for lanes in [Lanes::Partition, Lanes::None] {
        let Some(topic) = Topic::for_test(test, 2, &[]).await.unwrap() else { return };
        let dead_letters = topic.dead_letters().await.unwrap();
        let garbage: Vec<u8> = (0..=255).cycle().take(1_000).collect();
        let record =
            |id, payload| CustomRecord { partition: 1, id: Some(id), payload, ..CustomRecord::default() };
        let headers = vec![("x", Some(&b"1"[..])), ("x", Some(b"\xff")), ("none", None)];
        topic
            .send(&[
                record("before", Some(b"{}")),
                CustomRecord { key: Some(b"k\0y"), headers, ..record("garbage", Some(&garbage)) },
                record("null", None),
                record("after", Some(b"{}")),
            ])
            .unwrap();
        let directory = tempfile::tempdir().unwrap();
        let config = SledConfig::new(directory.path().join("store")).unwrap();
        let store = SledStore::open(config).await.unwrap();
        let runs = Runs::default();
        let handler = parses_json(&runs);
        let worker = KafkaWorker::builder(topic.config(topic.member()).build().unwrap())
            .worker(WorkerConfig { lanes, ..WorkerConfig::default() })
            .build(store.clone(), handler);
        let running = Running::start(worker.unwrap());
        running.until_committed(&topic, &[0, 4]).await.unwrap();
        let summary = running.stop().await.unwrap();
        assert_eq!((summary.ran_ok, summary.ran_failed), (2, 2), "{summary:?}");
        assert_eq!(runs.once().unwrap(), ["after", "before", "garbage", "null"]);

        let mut arrived = topic.read(&dead_letters).unwrap();
        arrived.sort_by_key(|dead_letter| header(dead_letter, "einmal-offset"));
        assert_eq!(arrived.len(), 2);
        let (first, second) = (&arrived[0], &arrived[1]);
        assert_eq!((first.payload(), first.key()), (Some(&garbage[..]), Some(&b"k\0y"[..])));
        assert_eq!(
            (second.payload(), second.key()),
            (None, None),
            "a null key and payload must be preserved"
        );
        let actual_headers: Vec<_> =
            first.headers().unwrap().iter().map(|header| (header.key, header.value)).collect();
        let original_headers =
            [("message-id", Some(&b"garbage"[..])), ("x", Some(b"1")), ("x", Some(b"\xff")), ("none", None)];
        assert_eq!(actual_headers[..4], original_headers);
        for (dead_letter, id, offset) in [(first, "garbage", "1"), (second, "null", "2")] {
            let header_value = |name| header(dead_letter, name).unwrap_or_else(|| panic!("no {name}"));
            assert_eq!(header_value("einmal-id"), id);
            assert_eq!(header_value("einmal-scope"), topic.name);
            assert_eq!(header_value("einmal-topic"), topic.name);
            assert_eq!(
                (header_value("einmal-partition"), header_value("einmal-offset")),
                ("1".to_owned(), offset.to_owned())
            );
            assert_eq!(
                (header_value("einmal-reason"), header_value("einmal-attempts")),
                ("rejected".to_owned(), "1".to_owned())
            );
            let timestamp = |name| header_value(name).parse::<i64>().unwrap();
            assert!(
                timestamp("einmal-sent-at") <= timestamp("einmal-last-at")
                    && timestamp("einmal-first-at") <= timestamp("einmal-last-at")
            );
        }
        store.close().await.unwrap();
    }
}

/// The dead letter is resent unchanged, once before and once after its key is forced.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resent_dead_letter_runs_only_after_its_key_is_forced() {
    let test = "resent_dead_letter_runs_only_after_its_key_is_forced";
    let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    let dead_letters = topic.dead_letters().await.unwrap();
    topic
        .send(&[CustomRecord { id: Some("order"), payload: Some(b"{"), ..CustomRecord::default() }])
        .unwrap();
    let directory = tempfile::tempdir().unwrap();
    let store = SledStore::open(SledConfig::new(directory.path().join("store")).unwrap()).await.unwrap();
    let runs = Runs::default();
    let handler = rejects_first_run(&runs);
    let worker = KafkaWorker::builder(topic.config(topic.member()).build().unwrap());
    let running = Running::start(worker.build(store.clone(), handler).unwrap());
    running.until_committed(&topic, &[1]).await.unwrap();
    let dead_letter = topic.read(&dead_letters).unwrap().pop().unwrap();
    let resend = |count: usize| {
        let headers =
            dead_letter.headers().unwrap().iter().map(|header| (header.key, header.value)).collect();
        let resent = CustomRecord { payload: dead_letter.payload(), headers, ..CustomRecord::default() };
        topic.send(&vec![resent; count]).unwrap();
    };
    // Until its key is forced, the message is a duplicate of the failed one.
    resend(2);
    running.until_committed(&topic, &[3]).await.unwrap();
    let summary = running.worker().summary();
    assert_eq!((runs.count("order"), summary.duplicate), (1, 2), "{summary:?}");

    let key = DedupKey::new(Scope::new(&topic.name).unwrap(), MessageId::new("order").unwrap());
    let before = store.get(&key).await.unwrap().unwrap();
    store.force(&key, HOUR).await.unwrap();
    resend(2);
    running.until_committed(&topic, &[5]).await.unwrap();
    let summary = running.stop().await.unwrap();
    assert_eq!((runs.count("order"), summary.ran_ok, summary.duplicate), (2, 1, 3), "{summary:?}");
    let after = store.get(&key).await.unwrap().unwrap();
    assert!(after.generation > before.generation, "forcing the key must start a new generation");
    assert_eq!(topic.read(&dead_letters).unwrap().len(), 1, "there must be no further dead letter");
    store.close().await.unwrap();
}

/// The message fit into its topic only because its batch was compressed, and its dead letter has more headers.
#[tokio::test]
async fn dead_letter_of_a_large_compressed_message_is_compressed_to_fit() {
    let test = "dead_letter_of_a_large_compressed_message_is_compressed_to_fit";
    let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    let dead_letters = topic.dead_letters().await.unwrap();
    // The payload exceeds the limit of both topics unless it is compressed.
    let payload = b"no id, and three times what the topic takes. ".repeat(70_000);
    let mut client = topic.client();
    client.set("compression.type", "gzip").set("message.max.bytes", "10000000");
    let producer: FutureProducer = client.create().unwrap();
    let record: FutureRecord<'_, [u8], [u8]> = FutureRecord::to(&topic.name).payload(&payload);
    producer.send(record, WAIT_TIMEOUT).await.unwrap();

    let mut member = topic.member();
    member.remove("message.max.bytes");
    let worker = KafkaWorker::builder(topic.config(member).build().unwrap());
    let handler = |_: Context| std::future::ready(Ok::<(), Failure>(()));
    let running = Running::start(worker.build(MemoryStore::default(), handler).unwrap());
    running.until_committed(&topic, &[1]).await.unwrap();
    running.stop().await.unwrap();
    let arrived = topic.read(&dead_letters).unwrap();
    assert_eq!(arrived.len(), 1);
    assert!(arrived[0].payload() == Some(&payload[..]), "the payload was changed");
}

/// The payload is incompressible. It must not be truncated, and following the health issue's advice must be enough.
#[tokio::test]
async fn oversized_dead_letter_is_reported_until_its_topic_accepts_it() {
    let test = "oversized_dead_letter_is_reported_until_its_topic_accepts_it";
    let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    let dead_letters = topic.dead_letters().await.unwrap();
    // The topic accepts batches of 1,048,588 bytes. That leaves 88 bytes for the record's overhead, and none for
    // headers.
    let mut payload = vec![0; 1_048_500];
    rand::fill(&mut payload[..]);
    topic.send(&[CustomRecord { payload: Some(&payload), ..CustomRecord::default() }]).unwrap();

    let worker = KafkaWorker::builder(topic.config(topic.member()).build().unwrap());
    let handler = |_: Context| std::future::ready(Ok::<(), Failure>(()));
    let running = Running::start(worker.build(MemoryStore::default(), handler).unwrap());
    let mut alter = AlterConfig::new(ResourceSpecifier::Topic(&dead_letters));
    // `segment.bytes` is a limit too, because the test broker uses segments of one mebibyte.
    for setting in ["max.message.bytes", "segment.bytes"] {
        let advice = format!("for the topic {dead_letters}: raise that topic's {setting}, to ");
        let message = running.until_degraded(&advice).await.unwrap();
        println!("{message}");
        assert_eq!(topic.committed().unwrap(), [0], "the offset must wait for the pending dead letter");
        // Set exactly the advised size.
        let advised_size = message.split(&advice).nth(1).unwrap().split(' ').next().unwrap();
        alter.entries.insert(setting, advised_size.to_owned().leak());
        let altered = topic.admin().unwrap().alter_configs([&alter], &options()).await.unwrap();
        altered.into_iter().for_each(|altered| assert!(altered.is_ok(), "{altered:?}"));
    }
    running.until_committed(&topic, &[1]).await.unwrap();
    running.until("good health", || Ok(running.worker().health().read().reasons.is_empty())).await.unwrap();
    running.stop().await.unwrap();
    let arrived = topic.read(&dead_letters).unwrap();
    assert!(arrived.len() == 1 && arrived[0].payload() == Some(&payload[..]), "the payload was changed");
}
