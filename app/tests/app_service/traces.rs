//! Continuing the producer's trace.

use bytes::Bytes;
use einmal::relay::{Destination, Outgoing, Undelivered};
use einmal::{Context, Delivery, Failure, MemoryStore, Position};
use einmal_app::{Job, Plain, Service};
use opentelemetry::trace::{SpanKind, Status, TracerProvider};
use opentelemetry_sdk::trace::{InMemorySpanExporter, SdkTracerProvider};
use tracing_subscriber::layer::SubscriberExt;

use crate::common::{Collect, Running, forward, jobs_with, until};

const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
const PRODUCER_SPAN: &str = "00f067aa0ba902b7";

#[tokio::test]
async fn trace_leads_from_the_producer_through_the_handler_to_the_relay() {
    let exporter = InMemorySpanExporter::default();
    let provider = SdkTracerProvider::builder().with_simple_exporter(exporter.clone()).build();
    let layer = tracing_opentelemetry::layer().with_tracer(provider.tracer("test"));
    let _guard = tracing::subscriber::set_default(tracing_subscriber::registry().with(layer));
    let (store, sent) = (MemoryStore::default(), Collect::default());
    let jobs = jobs_with(&store, &[]).await;
    jobs.enqueue(Job::new("a", "1").header("traceparent", format!("00-{TRACE}-{PRODUCER_SPAN}-01")))
        .await
        .unwrap();
    let service = Service::builder(store).consume(jobs, Plain(forward)).destination("out", sent.clone());
    let running = Running::start(service.continue_traces());
    until("the message", || sent.messages().len() == 1).await;
    running.stop().await.unwrap();

    let spans = exporter.get_finished_spans().unwrap();
    let [attempt, deliver] =
        ["process jobs:work", "send out"].map(|name| spans.iter().find(|span| span.name == name).unwrap());
    assert_eq!(attempt.parent_span_id.to_string(), PRODUCER_SPAN);
    assert_eq!(deliver.parent_span_id, attempt.span_context.span_id());
    assert_eq!(deliver.span_context.trace_id().to_string(), TRACE);
    assert_eq!([&attempt.span_kind, &deliver.span_kind], [&SpanKind::Consumer, &SpanKind::Producer]);
    let attributes: Vec<_> =
        attempt.attributes.iter().map(|pair| format!("{}={}", pair.key, pair.value)).collect();
    for expected in ["system=einmal", "operation.type=process", "destination.name=jobs:work", "message.id=a"]
    {
        assert!(attributes.contains(&format!("messaging.{expected}")), "{attributes:?}");
    }
}

struct Refusing;

#[async_trait::async_trait]
impl Destination for Refusing {
    fn messaging_system(&self) -> &'static str {
        "mail"
    }

    async fn deliver(&self, _: &Outgoing) -> Result<(), Undelivered> {
        Err(Undelivered::rejected("too large"))
    }
}

#[tokio::test]
async fn spans_follow_the_messaging_conventions() {
    let exporter = InMemorySpanExporter::default();
    let provider = SdkTracerProvider::builder().with_simple_exporter(exporter.clone()).build();
    let layer = tracing_opentelemetry::layer().with_tracer(provider.tracer("test"));
    let _guard = tracing::subscriber::set_default(tracing_subscriber::registry().with(layer));
    let handler = async |context: Context| match context.key().id().as_str() {
        "bad" => Err(Failure::park("no such account")),
        _ => forward(context).await,
    };
    let store = MemoryStore::default();
    let service =
        Service::builder(store.clone()).consume(jobs_with(&store, &["good", "bad"]).await, Plain(handler));
    let running = Running::start(service.destination("out", Refusing).continue_traces());
    let spans = || {
        let mut spans = exporter.get_finished_spans().unwrap();
        spans.retain(|span| span.attributes.iter().any(|pair| pair.key.as_str() == "attempt"));
        spans
    };
    until("two runs and a delivery", || spans().len() == 3).await;
    running.stop().await.unwrap();
    let mut described = Vec::from_iter(spans().iter().map(|span| {
        let [system, error] = ["messaging.system", "error.type"].map(|key| {
            let pair = span.attributes.iter().find(|pair| pair.key.as_str() == key);
            pair.map_or_else(|| "none".to_owned(), |pair| pair.value.to_string())
        });
        assert_eq!(matches!(span.status, Status::Error { .. }), error != "none");
        format!("{}, {system}, {error}", span.name)
    }));
    described.sort();
    assert_eq!(
        described,
        ["process jobs:work, einmal, none", "process jobs:work, einmal, parked", "send out, mail, rejected"]
    );
}

#[test]
fn last_traceparent_counts_only_on_a_kafka_record() {
    let values = [PRODUCER_SPAN, "11f067aa0ba902b7"].map(|span| format!("00-{TRACE}-{span}-01"));
    let headers = values.clone().map(|value| ("traceparent".into(), Some(Bytes::from(value))));
    let delivery = |position| Delivery::new(position, None).with_headers(headers.to_vec());
    assert_eq!(delivery(Position::in_log("t", 0, 0)).traceparent(), Some(&*values[1]));
    assert_eq!(delivery(Position::in_queue("q")).traceparent(), None);
}
