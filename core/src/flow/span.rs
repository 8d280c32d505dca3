//! Creates the tracing spans of a message, and passes them to the user's `on_span` hook.
//!
//! The hook lets the user continue the producer's trace, by setting the parent of a span before it is entered. To do
//! that itself, this crate would have to depend on OpenTelemetry and follow each of its versions.

use std::fmt;
use std::sync::Arc;

use tracing::{Span, error_span, info_span};

use crate::claim::Claim;
use crate::dead_letter::DeadLetter;
use crate::message::delivery::Delivery;
use crate::message::id::{DedupKey, Scope};
use crate::unwind::caught_at;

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
        let span = error_span!(
            "einmal.attempt",
            scope = %claim.key.scope(),
            id = %claim.key.id(),
            position = %delivery.position(),
            attempt = claim.attempt(),
            fence = claim.fence.get(),
            traceparent = delivery.traceparent(),
        );
        self.call_hook(span, delivery)
    }

    /// Creates the span for a duplicate. It names the attempt whose outcome is replayed.
    pub(crate) fn duplicate(&self, key: &DedupKey, delivery: &Delivery, answered_by_attempt: u32) -> Span {
        let span = info_span!(
            "einmal.duplicate",
            scope = %key.scope(),
            id = %key.id(),
            position = %delivery.position(),
            answered_by_attempt,
            traceparent = delivery.traceparent(),
        );
        self.call_hook(span, delivery)
    }

    /// Creates the span for publishing a dead letter.
    pub(crate) fn dead_letter(
        &self,
        scope: &Scope,
        key: Option<&DedupKey>,
        dead_letter: &DeadLetter,
    ) -> Span {
        let span = error_span!(
            "einmal.dead_letter",
            %scope,
            id = key.map(|key| tracing::field::display(key.id())),
            position = %dead_letter.delivery.position(),
            attempts = dead_letter.attempts,
            reason = dead_letter.reason.code(),
            traceparent = dead_letter.delivery.traceparent(),
        );
        self.call_hook(span, &dead_letter.delivery)
    }

    fn call_hook(&self, span: Span, delivery: &Delivery) -> Span {
        if let Some(hook) = self.0.as_ref().filter(|_| !span.is_disabled()) {
            let _ = caught_at(delivery.position(), || hook(&span, delivery));
        }
        span
    }
}
