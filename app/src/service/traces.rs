//! Connects Einmal's spans to OpenTelemetry, so that a trace leads from the producer through the handler to the
//! messages that it sends.

use std::collections::HashMap;

use einmal::relay::Outgoing;
use einmal::{DedupStore, Delivery};
use opentelemetry::propagation::TextMapPropagator;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt;

use super::Service;
use super::wiring::TraceHooks;

impl<S: DedupStore + Clone> Service<S> {
    /// Makes the span of each message a child of its producer's span, according to the W3C headers `traceparent` and
    /// `tracestate`. Messages that a handler sends continue the same trace.
    ///
    /// The spans also get the `messaging.*` attributes of OpenTelemetry's semantic conventions. To export them,
    /// install a subscriber with the layer of `tracing-opentelemetry` 0.34. With another version of that crate, pass
    /// your own hook to [`on_span`](einmal::worker::WorkerBuilder::on_span) in [`configure`](crate::Consumer::configure).
    ///
    /// The spans are exported under the names of those conventions, such as `process orders` and `send invoices`.
    ///
    /// A failed run or delivery has the error status, and an `error.type` of `failed`, `rejected`, `parked`,
    /// `unavailable`, `commit_refused`, `store`, `panic` or `timeout`.
    #[doc(alias("opentelemetry", "tracing"))]
    pub fn continue_traces(mut self) -> Self {
        self.plan.traces =
            Some(TraceHooks { on_delivery: name_delivery, on_outgoing: name_outgoing, headers });
        self
    }
}

fn name_delivery(span: &Span, delivery: &Delivery) {
    if span.metadata().is_some_and(|metadata| metadata.name() == "einmal.attempt") {
        span.record("otel.name", format!("process {}", delivery.position().source()));
    }
    on_delivery(span, delivery);
}

fn name_outgoing(span: &Span, message: &Outgoing) {
    span.record("otel.name", message.destination().map(|destination| format!("send {destination}")));
    on_outgoing(span, message);
}

fn on_delivery(span: &Span, delivery: &Delivery) {
    set_parent(span, &delivery.trace_context());
}

fn on_outgoing(span: &Span, message: &Outgoing) {
    let is_trace_header =
        |name: &str| ["traceparent", "tracestate"].iter().any(|known| name.eq_ignore_ascii_case(known));
    let carrier = message.headers().filter(|(name, _)| is_trace_header(name));
    let carrier =
        carrier.map(|(name, value)| (name.to_ascii_lowercase(), String::from_utf8_lossy(value).into_owned()));
    set_parent(span, &carrier.collect());
}

fn set_parent(span: &Span, carrier: &HashMap<String, String>) {
    if !carrier.is_empty() {
        // This fails only if the subscriber has no OpenTelemetry layer.
        let _ = span.set_parent(TraceContextPropagator::new().extract(carrier));
    }
}

fn headers() -> HashMap<String, String> {
    let mut carrier = HashMap::new();
    TraceContextPropagator::new().inject_context(&Span::current().context(), &mut carrier);
    carrier.retain(|_, value| !value.is_empty());
    carrier
}
