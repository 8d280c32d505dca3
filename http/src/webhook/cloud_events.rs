//! CloudEvents over HTTP: who may send them, the handshake before it, and batches.

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use subtle::ConstantTimeEq;

use super::response::Answer;
use super::providers::{DAY, Provider};
use super::verify::{Refused, Verified, Webhook};

impl Provider {
    /// [CloudEvents](https://cloudevents.io) in binary or structured mode, or in batches: source and id are the id. The
    /// sender shows one of `tokens`, as `authorization: Bearer …`.
    ///
    /// Of a batch each event is claimed by itself. It is answered as done when all of it is; sent again, what was done
    /// before is not run again.
    ///
    /// # Errors
    /// When there is no token, or an empty one.
    pub fn cloud_events<T: AsRef<str>>(
        tokens: impl IntoIterator<Item = T>,
    ) -> Result<Self, einmal::InvalidSetting> {
        let provider = Self::with_secrets("cloudevents", tokens, |provider, webhook| {
            let presented = webhook.header("authorization")?;
            let (scheme, token) = presented.split_once(' ').ok_or(Refused::Header("authorization"))?;
            let is_it = |secret: &Vec<u8>| bool::from(secret.ct_eq(token.trim().as_bytes()));
            match scheme.eq_ignore_ascii_case("bearer") && provider.keys.secrets.iter().any(is_it) {
                true => verified(webhook),
                false => Err(Refused::Signature),
            }
        })?;
        Ok(provider.with_cloud_events_defaults())
    }

    /// The same from anybody who reaches the endpoint: for a network that lets nobody else in.
    #[must_use]
    pub fn cloud_events_from_anyone() -> Self {
        Self::custom("cloudevents", verified).with_cloud_events_defaults()
    }

    /// With the limits of Pub/Sub, which is behind many senders.
    fn with_cloud_events_defaults(mut self) -> Self {
        (self.cloud_events, self.repeats_for, self.max_body) = (true, 7 * DAY, 10 << 20);
        self
    }
}

const BATCH: &[u8] = b"application/cloudevents-batch";

/// The event itself, or each of a batch as if it had come alone. Their ids are found where those of any CloudEvent are.
fn verified(webhook: &Webhook<'_>) -> Result<Verified, Refused> {
    let begins = |value: &HeaderValue| {
        value.as_bytes().get(..BATCH.len()).is_some_and(|head| head.eq_ignore_ascii_case(BATCH))
    };
    if !webhook.headers.get_all(header::CONTENT_TYPE).iter().any(begins) {
        return Ok(Verified::Event(None));
    }
    let mut events = webhook.split_events("")?;
    events.iter_mut().for_each(|event| event.content_type = Some("application/cloudevents+json"));
    Ok(Verified::Events(events))
}

pub(super) const ORIGIN: &str = "webhook-request-origin";

/// Agrees to get events from who asks whether it may send them. A token is needed all the same.
pub(super) fn handshake(headers: &HeaderMap, status: StatusCode) -> Option<Answer> {
    let agreed = Answer::empty(status)
        .header(header::ALLOW, HeaderValue::from_static("POST"))
        .header(HeaderName::from_static("webhook-allowed-origin"), headers.get(ORIGIN)?.clone())
        .header(HeaderName::from_static("webhook-allowed-rate"), HeaderValue::from_static("*"));
    Some(agreed)
}
