//! Webhooks that hold several events. Each has its own id, claim and outcome: a sender that comes again can have put
//! them together in another way.
//!
//! A webhook's body is split into events only where its provider says so. A guess would change what released handlers
//! get, and under which ids.

use std::collections::HashMap;
use std::fmt;

use bytes::Bytes;
use serde_json::value::RawValue;
use serde_json::{Number, Value};

use super::verify::{Refused, Verified, Webhook};

/// One of the events of a webhook.
#[derive(Clone, PartialEq, Eq)]
pub struct Event {
    pub(super) id: Option<String>,
    pub(super) payload: Bytes,
    /// Where it is another than the webhook's.
    pub(super) content_type: Option<&'static str>,
}

impl Event {
    /// An event with this id, the same on each delivery, and what its handler gets as the payload. Without an id it
    /// becomes a dead letter.
    #[must_use]
    pub fn new(id: Option<String>, payload: impl Into<Bytes>) -> Self {
        Self { id, payload: payload.into(), content_type: None }
    }
}

/// Without its payload.
impl fmt::Debug for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Event").field("id", &self.id).field("len", &self.payload.len()).finish()
    }
}

impl Webhook<'_> {
    /// The events of a JSON array: the body itself, or the member that the pointer `pointer` names (RFC 6901), as `/value`.
    /// `id` finds the id of each, in a webhook whose body is this event alone.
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
    /// When there is no array, or one of more than 10,000 events.
    pub fn events(&self, pointer: &str, id: impl Fn(&Webhook<'_>) -> Option<String>) -> Result<Verified, Refused> {
        let mut events = self.split_events(pointer)?;
        events.iter_mut().for_each(|event| event.id = id(&Webhook { body: &event.payload, ..*self }));
        Ok(Verified::Events(events))
    }

    /// The same without their ids.
    pub(super) fn split_events(&self, pointer: &str) -> Result<Vec<Event>, Refused> {
        // As they are written: numbers keep their digits.
        let events =
            array(self.body, pointer).filter(|events| events.len() <= MAX_EVENTS).ok_or(Refused::Events)?;
        let event = |event: &RawValue| Event::new(None, self.body.slice_ref(event.get().as_bytes()));
        Ok(events.into_iter().map(event).collect())
    }
}

/// Says so where a provider of one's own has named one id for several events.
pub(super) fn warn_if_batch_has_one_id(provider: &str, verified: &Verified, body: &[u8]) {
    if matches!(verified, Verified::Event(Some(id)) if identifies_one_of_several_events(id, body)) {
        tracing::warn!(
            provider,
            "a webhook holds several events under the id of one: when that one comes again beside new ones, they are \
             never handled. Let the provider answer with `Webhook::events`"
        );
    }
}

/// Whether `id` is that of one among several events in `body`: it stands in some elements of a list and not in others,
/// and nowhere beside the list.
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
    match einmal::json::read(body) {
        Ok(Value::Object(members)) => {
            matches!(members.values().filter(|member| has(member, id)).collect::<Vec<_>>()[..], [one] if is_list(one))
        }
        Ok(body) => has(&body, id) && is_list(&body),
        Err(_) => false,
    }
}

/// Of one webhook.
pub(super) const MAX_EVENTS: usize = 10_000;

fn array<'a>(body: &'a [u8], pointer: &str) -> Option<Vec<&'a RawValue>> {
    let mut value: &RawValue = einmal::json::read(body).ok()?;
    for name in pointer.strip_prefix('/').unwrap_or(pointer).split('/').filter(|_| !pointer.is_empty()) {
        let mut members: HashMap<String, &RawValue> = serde_json::from_str(value.get()).ok()?;
        value = members.remove(&name.replace("~1", "/").replace("~0", "~"))?;
    }
    serde_json::from_str(value.get()).ok()
}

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
