//! Webhooks that contain several events. Each event has its own ID, claim and outcome, because a sender may batch
//! them differently when it redelivers.
//!
//! A body is split only if its provider asks for it. Splitting by heuristic would change the payloads and IDs that
//! existing handlers get.

use std::fmt;

use bytes::Bytes;
use einmal::__private::split_array;
use serde_json::{Number, Value};

use super::verify::{Refused, Verified, Webhook};

/// One event of a webhook that contains several.
///
/// ```
/// use einmal_http::webhook::{Event, Verified};
///
/// // Each line of the verified body is an event of the form `id,data`.
/// fn split(body: &str) -> Verified {
///     let events = body.lines().map(|line| {
///         let id = line.split_once(',').map(|(id, _)| id.to_owned());
///         Event::new(id, line.to_owned())
///     });
///     Verified::Events(events.collect())
/// }
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct Event {
    pub(super) id: Option<String>,
    pub(super) payload: Bytes,
    /// The event's content type, if it differs from the webhook's.
    pub(super) content_type: Option<&'static str>,
}

impl Event {
    /// Creates an event from its ID, which must be the same on every delivery, and the payload for its handler. An
    /// event without an ID is dead-lettered.
    #[must_use]
    pub fn new(id: Option<String>, payload: impl Into<Bytes>) -> Self {
        Self { id, payload: payload.into(), content_type: None }
    }
}

/// Omits the payload.
impl fmt::Debug for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Event").field("id", &self.id).field("len", &self.payload.len()).finish()
    }
}

impl Webhook<'_> {
    /// Splits a JSON array into events.
    ///
    /// `pointer` is a JSON pointer (RFC 6901) to the array, such as `/value`, or `""` for the whole body. `id`
    /// extracts each event's ID from a webhook whose body is only that event.
    ///
    /// Some senders, such as Xero and Microsoft Graph, put several events into one body and may regroup them when they
    /// retry. The handler gets one event at a time, and a retry runs only the unfinished events. If the body is not
    /// JSON, return `Verified::Events` instead.
    ///
    /// ```
    /// use einmal_http::webhook::{Provider, Refused, Webhook};
    ///
    /// let provider = Provider::custom("acme", |webhook| {
    ///     let signature = webhook.header("acme-signature")?;
    ///     if !Webhook::is_signed(b"secret", &[webhook.body], signature.as_bytes()) {
    ///         return Err(Refused::Signature);
    ///     }
    ///     webhook.events("", |event| event.id_at("/event_id"))
    /// });
    /// # drop(provider);
    /// ```
    ///
    /// # Errors
    /// Fails if there is no array at `pointer`, or it has more than 10,000 events.
    pub fn events(
        &self,
        pointer: &str,
        id: impl Fn(&Webhook<'_>) -> Option<String>,
    ) -> Result<Verified, Refused> {
        let mut events = self.split_events(pointer)?;
        events.iter_mut().for_each(|event| event.id = id(&Webhook { body: &event.payload, ..*self }));
        Ok(Verified::Events(events))
    }

    /// Like [`events`](Self::events), but does not extract IDs.
    pub(super) fn split_events(&self, pointer: &str) -> Result<Vec<Event>, Refused> {
        let events = split_array(self.body, pointer, MAX_EVENTS).map_err(|_| Refused::Events)?;
        Ok(events.into_iter().map(|event| Event::new(None, event)).collect())
    }
}

/// Logs a warning if a custom provider returned a single ID for a body that contains several events.
pub(super) fn warn_if_batch_has_one_id(provider: &str, verified: &Verified, body: &[u8]) {
    if matches!(verified, Verified::Event(Some(id)) if identifies_one_of_several_events(id, body)) {
        tracing::warn!(
            provider,
            "a webhook contains several events but has the ID of only one. If that event is redelivered with new ones, they are \
             a conflict and do not run. Make the provider return `Webhook::events`"
        );
    }
}

/// Returns whether `id` identifies just one of several events in `body`: it occurs in some but not all elements of an
/// array, and nowhere outside that array.
fn identifies_one_of_several_events(id: &str, body: &[u8]) -> bool {
    fn has(value: &Value, id: &str) -> bool {
        match value {
            Value::Array(elements) => elements.iter().any(|element| has(element, id)),
            Value::Object(members) => members.values().any(|member| has(member, id)),
            Value::String(text) => text == id,
            Value::Number(number) => id.parse().is_ok_and(|id: Number| id == *number),
            _ => false,
        }
    }
    let is_list =
        |value: &Value| value.as_array().is_some_and(|events| !events.iter().all(|event| has(event, id)));
    match einmal::__private::json::read(body) {
        Ok(Value::Object(members)) => {
            matches!(members.values().filter(|member| has(member, id)).collect::<Vec<_>>()[..], [one] if is_list(one))
        }
        Ok(body) => has(&body, id) && is_list(&body),
        Err(_) => false,
    }
}

/// The maximum number of events in one webhook.
pub(super) const MAX_EVENTS: usize = 10_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_under_the_id_of_one_event_is_detected() {
        for (body, wanted) in [
            (r#"[{"id":"7"},{"id":"8"}]"#, true),
            (r#"{"of":"acme","events":[{"data":{"nr":7}},{"data":{"nr":8}}]}"#, true),
            (r#"[{"id":"7"}]"#, false),
            (r#"[{"id":"8"},{"id":"9"}]"#, false),
            (r#"{"id":7,"lines":[{"nr":7},{"nr":8}]}"#, false),
            (r#"{"lines":[{"order":7},{"order":7}]}"#, false),
            ("id=7", false),
        ] {
            assert_eq!(identifies_one_of_several_events("7", body.as_bytes()), wanted, "{body}");
        }
    }
}
