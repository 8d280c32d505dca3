//! Tests with the OpenTelemetry SDK that the spans of a message continue its producer's trace.

use std::sync::Arc;

use crate::common::{
    PARENT_SPAN_ID, TRACE_ID, attribute, continue_or_link, continue_trace, span_exporter, spans,
    trace_and_parent, traceparent,
};
use async_trait::async_trait;
use bytes::Bytes;
use einmal::worker::{Lanes, Worker, WorkerConfig};
use einmal::{
    Backoff, Context, DeadLetter, DeadLetterError, DeadLetters, Delivery, Failure, Idempotent, MemoryStore,
    Policy, Position, Reply, Scope, Settings,
};
use einmal_testkit::{Settlement, manual_source};
use opentelemetry::trace::TraceState;
use std::str::FromStr;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

#[derive(Debug)]
struct TracingDeadLetters;

#[async_trait]
impl DeadLetters for TracingDeadLetters {
    async fn publish(&self, dead_letter: DeadLetter) -> Result<(), DeadLetterError> {
        let _inner =
            tracing::info_span!("dead-letter queue span", position = %dead_letter.delivery.position())
                .entered();
        Ok(())
    }
}

async fn handle(context: Context) -> Result<Reply, Failure> {
    let _inner = tracing::info_span!("handler span", position = %context.delivery().position()).entered();
    match (context.payload(), context.attempt()) {
        (b"again", 1) => Err(Failure::retry("not yet")),
        (b"never", _) => Err(Failure::reject("never")),
        _ => Ok(Reply::bytes(context.traceparent().unwrap_or_default().to_owned())),
    }
}

fn delivery(topic: &str, offset: i64, id: &str, payload: &'static str, trace: &str) -> Delivery {
    let header = |name: &str, value: &str| (name.into(), Some(Bytes::copy_from_slice(value.as_bytes())));
    let headers =
        vec![header("message-id", id), header("traceparent", trace), header("tracestate", "vendor=1")];
    Delivery::new(Position::in_log(topic, 0, offset), Some(Bytes::from_static(payload.as_bytes())))
        .with_headers(headers)
}

fn settings() -> Settings {
    let backoff = Backoff { initial: Duration::ZERO, factor: 1.0, max: Duration::ZERO };
    Settings::new(Scope::new("traces").unwrap())
        .policy(Policy::builder().backoff(backoff).build().unwrap())
        .dead_letters(TracingDeadLetters)
}

fn parent() -> (String, String) {
    (TRACE_ID.to_owned(), PARENT_SPAN_ID.to_owned())
}

#[tokio::test]
async fn attempt_span_is_a_child_of_the_producer_span() {
    span_exporter();
    for (topic, lanes) in [("in-lanes", Lanes::Partition), ("unordered", Lanes::None)] {
        let settings = settings().on_span(continue_trace);
        let idempotent = Idempotent::new(MemoryStore::default(), handle, settings).unwrap();
        let worker =
            Arc::new(Worker::new(&idempotent, WorkerConfig { lanes, ..WorkerConfig::default() }).unwrap());
        let (mut controller, source) = manual_source();
        let shutdown = CancellationToken::new();
        let work = tokio::spawn({
            let (worker, shutdown) = (Arc::clone(&worker), shutdown.clone());
            async move { worker.run(source, shutdown).await }
        });
        // The duplicate is sent in a different span than the original.
        let duplicate_parent = "b7ad6b7169203331";
        for (offset, id, payload, span) in [
            (0, "a", "again", PARENT_SPAN_ID),
            (1, "a", "again", duplicate_parent),
            (2, "b", "never", PARENT_SPAN_ID),
        ] {
            let handle = controller.push(delivery(topic, offset, id, payload, &traceparent(TRACE_ID, span)));
            assert_eq!(handle.wait().await, Settlement::Settled);
        }
        let handle =
            controller.push(delivery(topic, 3, "c", "ok", &traceparent(&"0".repeat(32), PARENT_SPAN_ID)));
        assert_eq!(handle.wait().await, Settlement::Settled);
        shutdown.cancel();
        work.await.unwrap().unwrap();

        let attempts = spans("einmal.attempt", &format!("{topic}[0]@0"));
        let numbers: Vec<_> = attempts.iter().map(|span| attribute(span, "attempt").unwrap()).collect();
        assert_eq!(numbers, ["1", "2"]);
        for attempt in &attempts {
            assert_eq!(trace_and_parent(attempt), parent(), "{topic}");
            assert!(attempt.parent_span_is_remote);
            assert_eq!(attempt.span_context.trace_state(), &TraceState::from_str("vendor=1").unwrap());
        }
        // The handler's own spans are children of the attempt span.
        let inner = spans("handler span", &format!("{topic}[0]@0"));
        assert_eq!(inner.len(), 2);
        for (inner, attempt) in inner.iter().zip(&attempts) {
            assert_eq!(
                trace_and_parent(inner),
                (TRACE_ID.to_owned(), attempt.span_context.span_id().to_string())
            );
        }

        let duplicate = spans("einmal.duplicate", &format!("{topic}[0]@1")).pop().unwrap();
        assert_eq!(
            trace_and_parent(&duplicate),
            (TRACE_ID.to_owned(), duplicate_parent.to_owned()),
            "{topic}"
        );
        assert_eq!(attribute(&duplicate, "answered_by_attempt").as_deref(), Some("2"));

        for name in ["einmal.attempt", "einmal.dead_letter"] {
            assert_eq!(
                trace_and_parent(&spans(name, &format!("{topic}[0]@2"))[0]),
                parent(),
                "{name}, {topic}"
            );
        }
        // The dead-letter queue's own spans are children of the dead-letter span.
        let (dead_letter, inner) = ("einmal.dead_letter", "dead-letter queue span");
        let [dead_letter, inner] =
            [dead_letter, inner].map(|name| spans(name, &format!("{topic}[0]@2"))[0].clone());
        assert_eq!(
            trace_and_parent(&inner),
            (TRACE_ID.to_owned(), dead_letter.span_context.span_id().to_string())
        );
        // An invalid `traceparent` starts a new trace.
        let (trace, parent) = trace_and_parent(&spans("einmal.attempt", &format!("{topic}[0]@3"))[0]);
        assert!(trace != TRACE_ID && trace != "0".repeat(32), "{trace}");
        assert_eq!(parent, "0".repeat(16));
    }
}

#[tokio::test]
async fn duplicate_span_can_be_linked_to_the_producer_span() {
    span_exporter();
    let settings = settings().on_span(continue_or_link);
    let idempotent = Idempotent::new(MemoryStore::default(), handle, settings).unwrap();
    let cancel = CancellationToken::new();
    for offset in [0, 1] {
        let _ = idempotent
            .process(&delivery("linked", offset, "a", "ok", &traceparent(TRACE_ID, PARENT_SPAN_ID)), &cancel)
            .await;
    }
    assert_eq!(trace_and_parent(&spans("einmal.attempt", "linked[0]@0")[0]), parent());
    let duplicate = spans("einmal.duplicate", "linked[0]@1").pop().unwrap();
    assert_eq!(attribute(&duplicate, "answered_by_attempt").as_deref(), Some("1"));
    assert_ne!(trace_and_parent(&duplicate).0, TRACE_ID);
    let links: Vec<_> = duplicate.links.iter().map(|link| &link.span_context).collect();
    let links: Vec<_> =
        links.iter().map(|context| (context.trace_id().to_string(), context.span_id().to_string())).collect();
    assert_eq!(links, [parent()]);
}
