//! The CloudEvents HTTP binding: bearer token authentication, the validation handshake, and batches.

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use subtle::ConstantTimeEq;

use super::comparison::Comparison;
use super::providers::{DAY, Provider};
use super::response::Answer;
use super::verify::{Refused, Verified, Webhook};

impl Provider {
    /// Creates a provider for [CloudEvents](https://cloudevents.io) in binary, structured or batched mode. The event
    /// ID consists of `source` and `id`. The sender must present one of `tokens` as `authorization: Bearer …`.
    ///
    /// Each event of a batch is claimed separately. The batch is acknowledged when all of its events are done. If it
    /// is redelivered, the events that are already done do not run again.
    ///
    /// # Errors
    /// Fails if `tokens` is empty or contains an empty token.
    pub fn cloud_events<T: AsRef<str>>(
        tokens: impl IntoIterator<Item = T>,
    ) -> Result<Self, einmal::InvalidSetting> {
        let provider = Self::with_secrets("cloudevents", tokens, |provider, webhook| {
            let presented = webhook.header("authorization")?;
            let (scheme, token) = presented.split_once(' ').ok_or(Refused::Header("authorization"))?;
            let matches_token = |secret: &Vec<u8>| bool::from(secret.ct_eq(token.trim().as_bytes()));
            match scheme.eq_ignore_ascii_case("bearer") && provider.keys.secrets.iter().any(matches_token) {
                true => extract_events(webhook),
                false => Err(Refused::Signature),
            }
        })?;
        Ok(provider.with_cloud_events_defaults())
    }

    /// Like [`cloud_events`](Self::cloud_events), but without authentication. Use it only on a network that only
    /// trusted senders can reach.
    #[must_use]
    pub fn cloud_events_from_anyone() -> Self {
        Self::custom("cloudevents", extract_events).with_cloud_events_defaults()
    }

    /// Enables CloudEvents handling. The redelivery period and body limit are those of Google Pub/Sub, on which many
    /// senders are built.
    fn with_cloud_events_defaults(mut self) -> Self {
        (self.cloud_events, self.repeats_for, self.max_body) = (true, 7 * DAY, 10 << 20);
        self.comparison = Some(Comparison::CloudEvent);
        self.guesses_secret_headers = false;
        self
    }
}

const BATCH: &[u8] = b"application/cloudevents-batch";

/// Returns the event, or splits a batch into events that look as if they had arrived separately. Their IDs are
/// extracted later, as for any CloudEvent.
fn extract_events(webhook: &Webhook<'_>) -> Result<Verified, Refused> {
    let is_batch_type = |value: &HeaderValue| {
        value.as_bytes().get(..BATCH.len()).is_some_and(|head| head.eq_ignore_ascii_case(BATCH))
    };
    if !webhook.headers.get_all(header::CONTENT_TYPE).iter().any(is_batch_type) {
        return Ok(Verified::Event(None));
    }
    let mut events = webhook.split_events("")?;
    events.iter_mut().for_each(|event| event.content_type = Some("application/cloudevents+json"));
    Ok(Verified::Events(events))
}

pub(super) const REQUEST_ORIGIN: &str = "webhook-request-origin";

/// Returns the response that grants a validation request, if the request names its origin. Events still need a token.
pub(super) fn handshake(headers: &HeaderMap, status: StatusCode) -> Option<Answer> {
    let grant = Answer::empty(status)
        .header(header::ALLOW, HeaderValue::from_static("POST"))
        .header(HeaderName::from_static("webhook-allowed-origin"), headers.get(REQUEST_ORIGIN)?.clone())
        .header(HeaderName::from_static("webhook-allowed-rate"), HeaderValue::from_static("*"));
    Some(grant)
}
