//! Creates the tracing spans of a message, and passes them to the user's `on_span` hook.
//!
//! The hook lets the user continue the producer's trace, by setting the parent of a span before it is entered. To do
//! that itself, this crate would have to depend on OpenTelemetry and follow each of its versions.

use std::fmt;
use std::sync::Arc;

use tracing::field::{Empty, display};
use tracing::{Level, Span};

use crate::claim::Claim;
use crate::dead_letter::DeadLetter;
use crate::handler::{Failure, FailureKind};
use crate::message::delivery::Delivery;
use crate::message::id::{DedupKey, Scope};
use crate::outcome::CANCELLED;
use crate::unwind::caught_at;

/// Creates a span that also has the fields of OpenTelemetry's messaging conventions.
///
/// They repeat the other fields, so they are recorded only if there is a hook, which indicates that spans are
/// exported. The last four are left for the hook to record.
macro_rules! message_span {
    ($level:expr, $name:literal, $($fields:tt)*) => {
        crate::logs::span!(
            $level,
            $name,
            $($fields)*
            otel.kind = Empty,
            otel.status_code = Empty,
            "error.type" = Empty,
            "messaging.operation.type" = Empty,
            messaging.operation.name = Empty,
            messaging.destination.name = Empty,
            messaging.destination.partition.id = Empty,
            messaging.message.id = Empty,
            messaging.system = Empty,
            messaging.consumer.group.name = Empty,
            messaging.kafka.offset = Empty,
            otel.name = Empty,
        )
    };
}

/// Creates spans, and passes each to the user's hook before it is entered.
///
/// A span has the level of the most severe event in it. Otherwise a filter could keep the event and drop the span
/// that identifies the message.
#[derive(Clone, Default)]
pub(crate) struct Spans(Option<Arc<OnSpan>>);

type OnSpan = dyn Fn(&Span, &Delivery) + Send + Sync;

impl fmt::Debug for Spans {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Spans").field(&self.0.is_some()).finish()
    }
}

impl Spans {
    pub(crate) fn with_hook(hook: impl Fn(&Span, &Delivery) + Send + Sync + 'static) -> Self {
        Self(Some(Arc::new(hook)))
    }

    /// Creates the span for one run of the handler.
    pub(crate) fn attempt(&self, claim: &Claim, delivery: &Delivery) -> Span {
        let span = message_span!(
            Level::ERROR,
            "einmal.attempt",
            scope = %claim.key.scope(),
            id = %claim.key.id(),
            position = %delivery.position(),
            attempt = claim.attempt(),
            fence = claim.fence.get(),
            traceparent = delivery.traceparent(),
        );
        self.call_hook(span, Some(&claim.key), delivery)
    }

    /// Creates the span for a duplicate. It names the attempt whose outcome is replayed.
    pub(crate) fn duplicate(&self, key: &DedupKey, delivery: &Delivery, answered_by_attempt: u32) -> Span {
        let span = message_span!(
            Level::INFO,
            "einmal.duplicate",
            scope = %key.scope(),
            id = %key.id(),
            position = %delivery.position(),
            answered_by_attempt,
            traceparent = delivery.traceparent(),
        );
        self.call_hook(span, Some(key), delivery)
    }

    /// Creates the span for publishing a dead letter.
    pub(crate) fn dead_letter(
        &self,
        scope: &Scope,
        key: Option<&DedupKey>,
        dead_letter: &DeadLetter,
    ) -> Span {
        let span = message_span!(
            Level::ERROR,
            "einmal.dead_letter",
            %scope,
            id = key.map(|key| display(key.id())),
            position = %dead_letter.delivery.position(),
            attempts = dead_letter.attempts,
            reason = dead_letter.reason.code(),
            traceparent = dead_letter.delivery.traceparent(),
        );
        self.record_error(&span, dead_letter.reason.code());
        self.call_hook(span, key, &dead_letter.delivery)
    }

    /// Marks the spans of a run as failed, unless it succeeded. `None` is a timeout, and the outer error a panic.
    pub(crate) fn record_run<T, P>(&self, spans: &[Span], run: Option<&Result<Result<T, Failure>, P>>) {
        for span in spans {
            match run {
                Some(Ok(Ok(_))) => return,
                Some(Ok(Err(failure))) => self.record_failure(span, failure),
                Some(Err(_)) => self.record_error(span, "panic"),
                None => self.record_error(span, "timeout"),
            }
        }
    }

    /// Marks `span` as failed, unless the handler chose to skip or delay its message.
    pub(crate) fn record_failure(&self, span: &Span, failure: &Failure) {
        let error_type = match &failure.kind {
            _ if failure.store_error().is_some() => "store",
            FailureKind::Ignore | FailureKind::Postpone(_) | FailureKind::Snooze(_) => return,
            FailureKind::Reject(reason) if reason == CANCELLED => return,
            FailureKind::Retry(_) => "failed",
            FailureKind::Reject(_) => "rejected",
            FailureKind::Park(_) => "parked",
            FailureKind::Unavailable | FailureKind::Unsupported => "unavailable",
        };
        self.record_error(span, error_type);
    }

    /// Returns the spans that must stay open until their commit, because its failure would be recorded in them.
    pub(in crate::flow) fn until_commit(&self, spans: &[Span]) -> Vec<Span> {
        if self.0.is_some() { spans.to_vec() } else { Vec::new() }
    }

    pub(in crate::flow) fn record_error(&self, span: &Span, error_type: &str) {
        if self.0.is_some() {
            span.record("error.type", error_type).record("otel.status_code", "error");
        }
    }

    fn call_hook(&self, span: Span, key: Option<&DedupKey>, delivery: &Delivery) -> Span {
        if let Some(hook) = self.0.as_ref().filter(|_| !span.is_disabled()) {
            let position = delivery.position();
            span.record("otel.kind", "consumer")
                .record("messaging.operation.type", "process")
                .record("messaging.operation.name", "process")
                .record("messaging.destination.name", position.source().as_ref())
                .record("messaging.destination.partition.id", position.partition().map(display))
                .record("messaging.message.id", key.map(|key| display(key.id())));
            let _ = caught_at(delivery.position(), || hook(&span, delivery));
        }
        span
    }
}
