//! Tests on a real RabbitMQ broker that the IDs of common producers are recognized, and that their traces continue.

use std::sync::{Arc, Mutex};

use crate::common::{TRACE_ID, continue_trace, span_exporter, spans, trace_and_parent, traceparent};
use einmal::worker::{Lanes, WorkerConfig};
use einmal::{Context, Failure, FingerprintPolicy, MemoryStore};
use einmal_amqp::Queues;
use einmal_tests::amqp::Queue;
use einmal_tests::running::Running;
use lapin::BasicProperties;
use lapin::types::{AMQPValue, FieldTable};

const BINARY_MODE_PAYLOAD: &str = r#"{"message": "Hello World!"}"#;
const STRUCTURED_MODE_PAYLOAD: &str = r#"{
    "specversion": "1.0", "type": "com.example.someevent", "source": "/mycontext", "id": "1234",
    "datacontenttype": "application/json", "data": {"message":"Hello World!"}
}"#;

/// A message to publish: its `message_id` property, content type, headers and payload, and the ID that it must get.
type Case =
    (Option<&'static str>, &'static str, &'static [(&'static str, &'static str)], &'static str, ExpectedId);
/// The ID under which the handler must run, or `None` if it must not run.
type ExpectedId = Option<&'static str>;

/// The message ID and the `traceparent` that a handler received.
type HandlerRun = (String, Option<String>);

const JSON: &str = "application/json";

/// The messages to publish, in order. Each is a separate operation, unless it repeats an earlier ID.
const MESSAGES: [Case; 10] = [
    (Some("native"), JSON, &[], "{}", Some("native")),
    // CloudEvents has no binding for RabbitMQ, so these are the old and new header names of the AMQP 1.0 binding.
    (
        None,
        JSON,
        &[
            ("cloudEvents:id", "1234"),
            ("cloudEvents:source", "/mycontext"),
            ("cloudEvents:type", "com.example.someevent"),
            ("cloudEvents:specversion", "1.0"),
        ],
        BINARY_MODE_PAYLOAD,
        Some("ce:10:/mycontext:1234"),
    ),
    (
        None,
        JSON,
        &[("cloudEvents_id", "1234"), ("cloudEvents_source", "/other")],
        BINARY_MODE_PAYLOAD,
        Some("ce:6:/other:1234"),
    ),
    // The same event as the second message, in structured mode.
    (None, "application/cloudevents+json", &[], STRUCTURED_MODE_PAYLOAD, None),
    // MassTransit writes its ID both as the property and into the envelope.
    (
        Some("0c2a0000-5d6e"),
        "application/vnd.masstransit+json",
        &[],
        r#"{"messageId": "0c2a0000-5d6e"}"#,
        Some("0c2a0000-5d6e"),
    ),
    // Celery sends the task ID, which stays the same when it retries the task.
    (None, JSON, &[("task", "shop.charge"), ("id", "7b5d54ef"), ("retries", "0")], "[]", Some("7b5d54ef")),
    (Some("native"), JSON, &[], "{}", None),
    // An incomplete CloudEvent, which does not fall back to another ID source, and a message without any ID.
    (Some("1234"), JSON, &[("cloudEvents:id", "1234")], BINARY_MODE_PAYLOAD, None),
    (None, JSON, &[], "{}", None),
    // A Celery retry must run again.
    (
        None,
        JSON,
        &[("task", "shop.charge"), ("id", "7b5d54ef"), ("retries", "1")],
        "[]",
        Some("7b5d54ef#retry-1"),
    ),
];

/// Returns the ID of the producer's span for a message.
fn parent_span_id(number: usize) -> String {
    format!("{:016x}", number + 1)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn producer_ids_are_recognized_and_traces_continue_through_rabbitmq() {
    // Install the exporter first, because creating a queue installs a default subscriber if there is none.
    span_exporter();
    let test = "producer_ids_are_recognized_and_traces_continue_through_rabbitmq";
    let Some(queue) = Queue::for_test(test, Queues::quorum()).await.unwrap() else { return };
    for (number, (message_id, content_type, headers, payload, _)) in MESSAGES.iter().enumerate() {
        let mut table = FieldTable::default();
        let trace = traceparent(TRACE_ID, &parent_span_id(number));
        for (name, value) in headers.iter().chain(&[("traceparent", trace.as_str())]) {
            table.insert((*name).into(), AMQPValue::LongString((*value).into()));
        }
        let mut properties =
            BasicProperties::default().with_headers(table).with_content_type((*content_type).into());
        if let Some(id) = message_id {
            properties = properties.with_message_id((*id).into());
        }
        queue.send(payload.as_bytes().to_vec(), properties).await.unwrap();
    }

    let runs: Arc<Mutex<Vec<HandlerRun>>> = Arc::default();
    let handler = {
        let runs = Arc::clone(&runs);
        move |context: Context| {
            let run = (context.key().id().as_str().to_owned(), context.traceparent().map(str::to_owned));
            runs.lock().unwrap().push(run);
            std::future::ready(Ok::<(), Failure>(()))
        }
    };
    let worker = queue
        .worker(queue.config())
        .unwrap()
        .worker(WorkerConfig { lanes: Lanes::Partition, ..WorkerConfig::default() })
        .fingerprint(FingerprintPolicy::CloudEvent)
        .on_span(continue_trace)
        .build(MemoryStore::default(), handler);
    let running = Running::start(worker.unwrap());
    running.until_processed(MESSAGES.len()).await.unwrap();
    let summary = running.stop().await.unwrap();

    // Field 4 of a case is its expected ID.
    let ran = MESSAGES.iter().enumerate().filter_map(|(number, sent)| Some((number, sent.4?)));
    let expected_runs: Vec<_> = ran
        .map(|(number, id)| (id.to_owned(), Some(traceparent(TRACE_ID, &parent_span_id(number)))))
        .collect();
    assert_eq!(*runs.lock().unwrap(), expected_runs);
    assert_eq!((summary.ran_ok, summary.duplicate, summary.conflict), (6, 2, 0), "{summary:?}");
    assert_eq!(summary.rejected_before_claim, 2, "{summary:?}");

    // Each span is a child of the span in which its message was sent. The spans are sorted, because a duplicate that
    // waits for its outcome can finish after a later duplicate.
    let parents_of = |name| {
        let mut parents: Vec<_> = spans(name, &queue.name).iter().map(trace_and_parent).collect();
        parents.sort();
        parents
    };
    let sent_in = |numbers: &[usize]| {
        numbers.iter().map(|number| (TRACE_ID.to_owned(), parent_span_id(*number))).collect::<Vec<_>>()
    };
    assert_eq!(parents_of("einmal.attempt"), sent_in(&[0, 1, 2, 4, 5, 9]));
    assert_eq!(parents_of("einmal.duplicate"), sent_in(&[3, 6]));
    assert_eq!(parents_of("einmal.dead_letter"), sent_in(&[7, 8]));
}
