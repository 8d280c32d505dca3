//! [`OrderField`], the JSON or form field from which `order_by_field` takes a message's ordering key.

use std::sync::Arc;

use bytes::Bytes;
use serde_json::value::RawValue;

use super::delivery::Delivery;
use super::fingerprint::is_pointer;
use super::format::{value_at, with_ordering_header};
use super::payload::form::form_field;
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
    if is_number { Some(text.to_owned()) } else { serde_json::from_str(text).ok() }
}
