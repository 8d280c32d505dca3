//! Tells a sender that its event is invalid.
//!
//! Einmal's own reasons can name a Rust type or a setting to change. That advice is for the operator, who finds it in
//! the log and the health.
//!
//! Invariant: No response gives the sender advice about Rust code.
//! Tested by `advice_for_the_developer_goes_to_the_log_and_never_to_the_sender`.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use einmal::__private::UNSERIALIZABLE_RESULT;
use einmal::__private::adapt::{NO_ROUTE, NO_TYPE, PERMANENT, UNREADABLE};
use http::StatusCode;

use super::WebhookReceiverBuilder;
use crate::webhook::response::Answer;

impl WebhookReceiverBuilder {
    /// Sets the response to an event that the handler [rejects](einmal::Failure::reject), instead of a 500, or of the
    /// acknowledgement if there is a [dead-letter queue](Self::dead_letters). This requires `wait` mode.
    ///
    /// `response` gets the handler's reason, truncated to 512 bytes. For a permanent error, a payload that the handler
    /// can't deserialize, or a type without a route, it gets `the event is invalid`, and the cause is logged.
    ///
    /// ```
    /// use einmal_http::webhook::{Answer, WebhookReceiverBuilder};
    /// use http::StatusCode;
    ///
    /// # fn example(builder: WebhookReceiverBuilder) -> WebhookReceiverBuilder {
    /// builder.on_reject(|reason| Answer::text(reason.to_owned()).status(StatusCode::BAD_REQUEST))
    /// # }
    /// ```
    ///
    /// With a dead-letter queue, a duplicate gets the response for the stored reason. Without one, the handler runs
    /// again, within the [policy's](Self::policy) limits, so that the sender can correct the event. The event is then
    /// **stored nowhere**, and is lost if its sender does not retry after this response.
    ///
    /// If a webhook has several events, the others still run. The sender gets the response for the first rejected
    /// event, unless another event needs a retry or has an error response of its own.
    #[doc(alias("invalid", "bad_request", "permanent"))]
    pub fn on_reject(mut self, response: impl Fn(&str) -> Answer + Send + Sync + 'static) -> Self {
        self.on_reject = Some(OnReject(Arc::new(response)));
        self
    }
}

#[derive(Clone)]
pub(super) struct OnReject(Arc<dyn Fn(&str) -> Answer + Send + Sync>);

impl OnReject {
    pub(super) fn respond(&self, reason: &str) -> Answer {
        if reason.starts_with(UNSERIALIZABLE_RESULT) {
            return Answer::empty(StatusCode::INTERNAL_SERVER_ERROR);
        }
        let is_own = [UNREADABLE, NO_TYPE, NO_ROUTE, PERMANENT].iter().any(|own| reason.starts_with(own));
        let reason = if is_own { "the event is invalid" } else { reason };
        catch_unwind(AssertUnwindSafe(|| (self.0)(reason))).unwrap_or_else(|_| {
            tracing::error!("the `on_reject` function panicked, so the sender gets 500");
            Answer::empty(StatusCode::INTERNAL_SERVER_ERROR)
        })
    }
}

impl fmt::Debug for OnReject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OnReject")
    }
}

/// Returns the part of a `NoId` text that a sender can act on. It never names the ID sources.
pub(super) fn describe_bad_id(reason: &str) -> String {
    let about_the_id = reason.strip_prefix("the message id in ");
    let problem = about_the_id
        .and_then(|rest| rest.split_once(" can't be read: ").or_else(|| rest.split_once(" can't be used: ")));
    match problem {
        // Advice for the developer names a method.
        Some((_, problem)) if !problem.contains('(') => format!("the event's ID is invalid: {problem}"),
        _ if about_the_id.is_some() => "the event's ID is invalid".to_owned(),
        _ if reason.starts_with(UNREADABLE) => UNREADABLE.to_owned(),
        _ => "no message id was found in the event".to_owned(),
    }
}
