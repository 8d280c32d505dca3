//! Tests on a real Kafka broker that the IDs of common producers are recognized, and that their traces continue.

use std::sync::{Arc, Mutex};

use crate::common::{
    PARENT_SPAN_ID, TRACE_ID, attribute, continue_trace, span_exporter, spans, trace_and_parent, traceparent,
};
use einmal::{Context, Failure, FingerprintPolicy, MemoryStore};
use einmal_kafka::{DeadLetterTopic, KafkaWorker};
use einmal_tests::kafka::{Topic, WAIT_TIMEOUT, until};
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::message::{Header, Headers, OwnedHeaders};
use rdkafka::producer::{BaseRecord, DefaultProducerContext, Producer, ThreadedProducer};
use rdkafka::{Message, Offset, TopicPartitionList};
use tokio_util::sync::CancellationToken;

const BINARY_MODE_PAYLOAD: &str = r#"{"message": "Hello World!"}"#;
const STRUCTURED_MODE_PAYLOAD: &str = r#"{
    "specversion": "1.0", "type": "com.example.someevent", "source": "/mycontext", "id": "1234",
    "datacontenttype": "application/json", "data": {"message":"Hello World!"}
}"#;

/// The message ID and the `traceparent` that a handler received.
type HandlerRun = (String, Option<String>);

type HeaderList = &'static [(&'static str, &'static str)];

/// The headers and payloads to produce to one partition, in order.
const MESSAGES: [(HeaderList, &str); 8] = [
    (
        &[
            ("ce_specversion", "1.0"),
            ("ce_id", "1234"),
            ("ce_source", "/mycontext"),
            ("ce_type", "com.example.someevent"),
            ("content-type", "application/json; charset=utf-8"),
        ],
        BINARY_MODE_PAYLOAD,
    ),
    // The same event in structured mode, and then the same ID from another source.
    (&[("content-type", "application/cloudevents+json; charset=utf-8")], STRUCTURED_MODE_PAYLOAD),
    (
        &[
            ("ce_specversion", "1.0"),
            ("ce_id", "1234"),
            ("ce_source", "/other"),
            ("ce_type", "com.example.someevent"),
        ],
        BINARY_MODE_PAYLOAD,
    ),
    // The same Debezium outbox ID, as two different header converters of Kafka Connect write it.
    (&[("id", "7b5d54ef")], "row"),
    (&[("id", r#""7b5d54ef""#)], "row"),
    // The ID header of MassTransit.
    (&[("MessageId", "0c2a0000-5d6e")], "{}"),
    // An incomplete CloudEvent, which does not fall back to another ID source, and a message without any ID.
    (&[("ce_id", "1234"), ("message-id", "1234")], BINARY_MODE_PAYLOAD),
    (&[("correlation-id", "1234")], BINARY_MODE_PAYLOAD),
];

fn send(topic: &Topic) {
    let producer: ThreadedProducer<DefaultProducerContext> = topic.client().create().unwrap();
    for (offset, (headers, payload)) in MESSAGES.iter().enumerate() {
        let trace = traceparent(TRACE_ID, &parent_span_id(offset));
        let all = OwnedHeaders::new().insert(Header { key: "traceparent", value: Some(&trace) });
        let add =
            |all: OwnedHeaders, (key, value): &(&str, &str)| all.insert(Header { key, value: Some(*value) });
        let all = headers.iter().fold(all, add);
        // All records share one key, which orders them but is not their ID.
        let record = BaseRecord::to(&topic.name).partition(0).key("customer").payload(*payload).headers(all);
        producer.send(record).map_err(|(error, _)| error).unwrap();
    }
    producer.flush(WAIT_TIMEOUT).unwrap();
}

/// Returns the ID of the producer's span for a message.
fn parent_span_id(offset: usize) -> String {
    if offset == 0 { PARENT_SPAN_ID.to_owned() } else { format!("{offset:016x}") }
}

/// Returns the headers of the first `count` records of a topic.
fn headers_in(topic: &Topic, count: usize) -> Vec<Vec<(String, String)>> {
    let mut client = topic.client();
    client.set("group.id", "nobody").set("enable.auto.commit", "false");
    let reader: BaseConsumer = client.create().unwrap();
    let mut list = TopicPartitionList::new();
    list.add_partition_offset(&topic.name, 0, Offset::Beginning).unwrap();
    reader.assign(&list).unwrap();
    let read = || {
        let message = reader.poll(WAIT_TIMEOUT).unwrap().unwrap();
        let text = |header: Header<'_, &[u8]>| {
            (header.key.to_owned(), String::from_utf8_lossy(header.value.unwrap_or_default()).into_owned())
        };
        message.headers().unwrap().iter().map(text).collect()
    };
    (0..count).map(|_| read()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn producer_ids_are_recognized_and_traces_continue_through_kafka() {
    // Install the exporter first, because creating a topic installs a default subscriber if there is none.
    span_exporter();
    let test = "producer_ids_are_recognized_and_traces_continue_through_kafka";
    let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    let dead_letters = Topic::create(topic.brokers.clone(), "dead-letters", 1, &[]).await.unwrap();
    send(&topic);

    let runs: Arc<Mutex<Vec<HandlerRun>>> = Arc::default();
    let handler = {
        let runs = Arc::clone(&runs);
        move |context: Context| {
            let run = (context.key().id().as_str().to_owned(), context.traceparent().map(str::to_owned));
            runs.lock().unwrap().push(run);
            std::future::ready(Ok::<(), Failure>(()))
        }
    };
    let worker = KafkaWorker::builder(topic.config(topic.member()).build().unwrap())
        .fingerprint(FingerprintPolicy::CloudEvent)
        .dead_letters(Some(DeadLetterTopic::Fixed(dead_letters.name.clone())))
        .on_span(continue_trace)
        .build(MemoryStore::default(), handler)
        .unwrap();
    let (worker, shutdown) = (Arc::new(worker), CancellationToken::new());
    let work = tokio::spawn({
        let (worker, shutdown) = (Arc::clone(&worker), shutdown.clone());
        async move { worker.run(shutdown).await }
    });
    until("the commit of all offsets", || {
        assert!(!work.is_finished(), "the worker ended by itself");
        Ok(topic.committed()? == [MESSAGES.len()])
    })
    .await
    .unwrap();
    shutdown.cancel();
    let summary = work.await.unwrap().unwrap();

    let run = |id: &str, offset| (id.to_owned(), Some(traceparent(TRACE_ID, &parent_span_id(offset))));
    let expected = [
        run("ce:10:/mycontext:1234", 0),
        run("ce:6:/other:1234", 2),
        run("7b5d54ef", 3),
        run("0c2a0000-5d6e", 5),
    ];
    assert_eq!(*runs.lock().unwrap(), expected);
    assert_eq!((summary.ran_ok, summary.duplicate, summary.conflict), (4, 2, 0));
    assert_eq!(summary.rejected_before_claim, 2);

    // Each span is a child of the span in which its message was sent.
    let names = [
        ("einmal.attempt", 0),
        ("einmal.duplicate", 1),
        ("einmal.attempt", 2),
        ("einmal.attempt", 3),
        ("einmal.duplicate", 4),
        ("einmal.attempt", 5),
        ("einmal.dead_letter", 6),
        ("einmal.dead_letter", 7),
    ];
    for (name, offset) in names {
        let spans = spans(name, &format!("{}[0]@{offset}", topic.name));
        assert_eq!(spans.len(), 1, "{name} of {offset}");
        assert_eq!(
            trace_and_parent(&spans[0]),
            (TRACE_ID.to_owned(), parent_span_id(offset)),
            "{name} of {offset}"
        );
        let answered_by = attribute(&spans[0], "answered_by_attempt");
        assert_eq!(answered_by.as_deref(), (name == "einmal.duplicate").then_some("1"));
    }

    let dead_letters = headers_in(&dead_letters, 2);
    for (dead_letter, (offset, expected)) in
        dead_letters.iter().zip([(6, "no `source`"), (7, "no message id was found")])
    {
        let value = |name: &str| dead_letter.iter().find(|header| header.0 == name).unwrap().1.as_str();
        assert_eq!(value("einmal-reason"), "bad_id");
        assert!(value("einmal-detail").contains(expected), "{}", value("einmal-detail"));
        assert_eq!(value("traceparent"), traceparent(TRACE_ID, &parent_span_id(offset)));
    }
}
