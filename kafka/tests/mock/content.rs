//! Checks that the key, payload and headers of a record are preserved in its delivery and its dead letter.

use std::time::Duration;

use bytes::Bytes;
use einmal::claim::Fence;
use einmal::worker::Ack;
use einmal::{
    DeadLetter, DeadLetterReason, DeadLetters, DedupKey, Delivery, FailReason, MessageId, Scope, Timestamp,
};
use einmal_kafka::{DeadLetterTopic, KafkaDeadLetters};
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{BaseRecord, Producer};

use crate::support::{Cluster, Member, TIMEOUT, TOPIC};

const DEAD_LETTER_TOPIC: &str = "orders.dead-letter";

/// A key, a payload or a header value, any of which can be null.
type Field = Option<&'static [u8]>;

/// The key, payload and headers of a record to send.
type Message = (Field, Field, &'static [(&'static str, Field)]);

/// The key, payload and headers of a received record.
type Received = (Option<Bytes>, Option<Bytes>, Vec<(String, Option<Bytes>)>);

const MESSAGES: [Message; 4] = [
    (
        Some(b"k\xff"),
        Some(b"\x00payload\xfe"),
        &[
            ("id", Some(b"1")),
            ("ID", Some(b"\xff\xfe")),
            ("id", None),
            ("id", Some(b"")),
            ("einmal-x", Some(b"old")),
        ],
    ),
    (None, None, &[]),
    (Some(b""), Some(b""), &[]),
    (Some(b"k"), None, &[]),
];

fn parts(delivery: &Delivery) -> Received {
    let headers = delivery.headers().iter().map(|(name, value)| (name.to_string(), value.clone()));
    (delivery.key().cloned(), delivery.payload().cloned(), headers.collect())
}

#[tokio::test]
async fn key_payload_and_headers_reach_the_delivery_and_the_dead_letter_unchanged() {
    let cluster = Cluster::new(1);
    cluster.mock.create_topic(DEAD_LETTER_TOPIC, 1, 1).unwrap();
    for (key, payload, headers) in MESSAGES {
        let mut record: BaseRecord<'_, [u8], [u8]> =
            BaseRecord::to(TOPIC).partition(0).timestamp(1_700_000_000_123);
        (record.key, record.payload) = (key, payload);
        if !headers.is_empty() {
            let all = headers
                .iter()
                .fold(OwnedHeaders::new(), |all, (key, value)| all.insert(Header { key, value: *value }));
            record.headers = Some(all);
        }
        cluster.producer.send(record).map_err(|(error, _)| error).unwrap();
    }
    cluster.producer.flush(TIMEOUT).unwrap();

    let mut member = cluster.start(cluster.config("content"));
    let dead_letters = KafkaDeadLetters::new(&cluster.client(), DeadLetterTopic::default()).unwrap();
    let taken = member.take(MESSAGES.len()).await;
    let last_at = Timestamp::from_micros(9);
    for (incoming, (key, payload, headers)) in taken.iter().zip(MESSAGES) {
        let to_bytes = |text: Field| text.map(Bytes::from_static);
        let headers =
            headers.iter().map(|(name, value)| ((*name).to_owned(), to_bytes(*value))).collect::<Vec<_>>();
        assert_eq!(parts(&incoming.delivery), (to_bytes(key), to_bytes(payload), headers));
        assert_eq!(incoming.delivery.sent_at(), Some(Timestamp::from_micros(1_700_000_000_123_000)));
        let dead_letter =
            DeadLetter::from_message(incoming.delivery.clone(), DeadLetterReason::Conflict, last_at);
        dead_letters.publish(dead_letter).await.unwrap();
    }
    let key = DedupKey::new(Scope::new("s").unwrap(), MessageId::new("\u{e9}1").unwrap());
    let reason = FailReason::Rejected("not today".to_owned());
    let dead_letter =
        DeadLetter::from_operation(taken[0].delivery.clone(), key, Fence::default(), reason, last_at)
            .with_history(3, Timestamp::from_micros(5));
    let id = dead_letter.id.clone();
    dead_letters.publish(dead_letter).await.unwrap();
    taken.into_iter().for_each(|incoming| incoming.ack.settle());
    member.close().await;

    // All five dead letters were confirmed, so they must be readable.
    let mut reader = reader(&cluster);
    let read = reader.take(MESSAGES.len() + 1).await;
    for (dead_letter, (key, payload, _)) in read.iter().zip(MESSAGES) {
        assert_eq!(dead_letter.delivery.key().map(AsRef::as_ref), key);
        assert_eq!(
            dead_letter.delivery.payload().map(AsRef::as_ref),
            payload,
            "null and empty payloads must be preserved"
        );
        assert_ne!(dead_letter.delivery.sent_at(), Some(Timestamp::from_micros(1_700_000_000_123_000)));
    }
    let text = |name: &str, value: &str| (name.to_owned(), Some(Bytes::copy_from_slice(value.as_bytes())));
    let (_, _, headers) = parts(&read[4].delivery);
    assert_eq!(
        headers,
        [
            text("id", "1"),
            ("ID".to_owned(), Some(Bytes::from_static(b"\xff\xfe"))),
            ("id".to_owned(), None),
            text("id", ""),
            text("einmal-letter-id", &id),
            text("einmal-reason", "rejected"),
            text("einmal-detail", "not today"),
            text("einmal-scope", "s"),
            text("einmal-id", "\u{e9}1"),
            text("einmal-topic", "orders"),
            text("einmal-partition", "0"),
            text("einmal-offset", "0"),
            text("einmal-attempts", "3"),
            text("einmal-sent-at", "1700000000123000"),
            text("einmal-first-at", "5"),
            text("einmal-last-at", "9"),
        ]
    );
    reader.close().await;

    // An unconfirmed publish must return an error in time, without a panic.
    let mut client = cluster.client();
    client.set("delivery.timeout.ms", "1000");
    let dead_letters =
        KafkaDeadLetters::new(&client, DeadLetterTopic::Fixed("no.such.topic".to_owned())).unwrap();
    // The ID -1 means all brokers.
    cluster.mock.broker_down(-1).unwrap();
    let dead_letter = DeadLetter::from_message(read[0].delivery.clone(), DeadLetterReason::Conflict, last_at);
    let error = tokio::time::timeout(TIMEOUT, dead_letters.publish(dead_letter))
        .await
        .expect("the publish must not hang")
        .unwrap_err();
    assert!(error.to_string().contains("no.such.topic"), "{error}");
}

fn reader(cluster: &Cluster) -> Member {
    let mut client = cluster.client();
    client.set("group.id", "reader").set("session.timeout.ms", "4000");
    cluster.start(
        einmal_kafka::KafkaConfig::builder(client).topics([DEAD_LETTER_TOPIC]).drain(Duration::from_secs(1)),
    )
}
