//! [`OrderField`], the JSON or form field from which `order_by_field` takes a message's ordering key.

use std::sync::Arc;

use bytes::Bytes;
use serde_json::value::RawValue;

use super::delivery::Delivery;
use super::fingerprint::is_pointer;
use super::format::{value_at, with_ordering_header};
use super::payload::form::form_field;
use super::payload::surrogates;
use crate::error::InvalidSetting;

/// A JSON pointer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct OrderField(pub(crate) Arc<str>);

impl OrderField {
    pub(crate) fn check(&self) -> Result<(), InvalidSetting> {
        if is_pointer(&self.0) {
            return Ok(());
        }
        let problem = format!("must be a JSON pointer such as `/order_id` or `/order/id`, not {:?}", self.0);
        Err(InvalidSetting::new("order_by_field", problem))
    }

    /// Gives `delivery` its ordering key. Call this after the format, so that the key comes from the decoded event.
    pub(crate) fn apply(&self, delivery: Delivery) -> Delivery {
        let key = delivery.json().and_then(|json| value_at(json, &self.0)).and_then(string_or_number);
        let key = key.or_else(|| form_field(delivery.data()?, &self.0));
        let key = key.filter(|key| !key.is_empty()).map(Bytes::from);
        with_ordering_header(delivery, key.as_ref()).with_field_key(key)
    }
}

/// Returns the text of a JSON string or number, so that `7` and `"7"` are the same ordering key.
#[must_use]
pub fn string_or_number(value: &RawValue) -> Option<String> {
    let text = value.get();
    let is_number = text.starts_with(|first: char| first == '-' || first.is_ascii_digit());
    if is_number {
        return Some(text.to_owned());
    }
    let repaired = surrogates::repaired(text.as_bytes());
    serde_json::from_slice(repaired.as_deref().unwrap_or(text.as_bytes())).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::delivery::Position;

    #[test]
    fn half_an_emoji_hides_no_ordering_key() {
        for (payload, expected) in [
            (r#"{"text":"\ud83d","order":{"id":7}}"#, "7"),
            (r#"{"\ud83d":1,"order":{"\udc00":2,"id":"7"}}"#, "7"),
            (r#"{"order":{"id":"7\ud83d"}}"#, "7\u{fffd}"),
        ] {
            let delivery = Delivery::new(Position::in_queue("orders"), Some(payload.into()));
            let ordered = OrderField("/order/id".into()).apply(delivery);
            assert_eq!(ordered.ordering_key().unwrap(), expected, "{payload}");
        }
    }
}
