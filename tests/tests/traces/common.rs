//! Captures Einmal's spans with an in-memory OpenTelemetry exporter, and provides the `on_span` hooks under test.

#![allow(
    dead_code,
    unreachable_pub,
    clippy::unwrap_used,
    reason = "each test uses only some helpers, and tests may panic"
)]

use std::sync::OnceLock;

use einmal::Delivery;
use opentelemetry::propagation::TextMapPropagator;
use opentelemetry::trace::{TraceContextExt, TracerProvider};
use opentelemetry::{Key, Value};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{InMemorySpanExporter, SdkTracerProvider, SpanData};
use tracing_opentelemetry::OpenTelemetrySpanExt;
use tracing_subscriber::layer::SubscriberExt;

/// The ID of the producer's trace.
pub const TRACE_ID: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
/// The ID of the span in which the producer sent its message.
pub const PARENT_SPAN_ID: &str = "00f067aa0ba902b7";

/// Returns the `traceparent` header of a message that was sent in the span `parent` of `trace`.
pub fn traceparent(trace: &str, parent: &str) -> String {
    format!("00-{trace}-{parent}-01")
}

/// Returns the exporter, and installs it on first use. It is global, because short-lived subscribers would miss
/// spans.
pub fn span_exporter() -> &'static InMemorySpanExporter {
    static EXPORTER: OnceLock<InMemorySpanExporter> = OnceLock::new();
    EXPORTER.get_or_init(|| {
        let exporter = InMemorySpanExporter::default();
        let provider = SdkTracerProvider::builder().with_simple_exporter(exporter.clone()).build();
        let layer = tracing_opentelemetry::layer().with_tracer(provider.tracer("test"));
        tracing::subscriber::set_global_default(tracing_subscriber::registry().with(layer)).unwrap();
        // The provider must live for as long as spans are created.
        std::mem::forget(provider);
        exporter
    })
}

/// Makes `span` a child of the producer's span. This is the hook that the documentation recommends.
pub fn continue_trace(span: &tracing::Span, delivery: &Delivery) {
    let producer = TraceContextPropagator::new().extract(&delivery.trace_context());
    let _ = span.set_parent(producer);
}

/// Works like `continue_trace`, except that a duplicate keeps its own trace and only links to the producer's span.
pub fn continue_or_link(span: &tracing::Span, delivery: &Delivery) {
    if span.metadata().is_some_and(|span| span.name() == "einmal.duplicate") {
        let producer = TraceContextPropagator::new().extract(&delivery.trace_context());
        span.add_link(producer.span().span_context().clone());
    } else {
        continue_trace(span, delivery);
    }
}

/// Returns the finished spans named `name` for the message at `position`.
pub fn spans(name: &str, position: &str) -> Vec<SpanData> {
    let all = span_exporter().get_finished_spans().unwrap();
    let is_match =
        |span: &SpanData| span.name == name && attribute(span, "position").as_deref() == Some(position);
    all.into_iter().filter(is_match).collect()
}

pub fn attribute(span: &SpanData, name: &str) -> Option<String> {
    let attribute = span.attributes.iter().find(|attribute| attribute.key == Key::from(name.to_owned()))?;
    Some(match &attribute.value {
        Value::String(text) => text.as_str().to_owned(),
        other => other.to_string(),
    })
}

/// Returns the trace ID and the parent span ID of `span`.
pub fn trace_and_parent(span: &SpanData) -> (String, String) {
    (span.span_context.trace_id().to_string(), span.parent_span_id.to_string())
}
