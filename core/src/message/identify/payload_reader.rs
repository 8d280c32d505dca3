//! Parses a JSON payload during ID extraction, and records why a payload had to be skipped.
//!
//! A payload that can't be parsed is skipped, and the ID is taken from the next source. Such IDs are in users'
//! stores, so this behaviour remains unless [`Identify::strict_json`](super::Identify::strict_json) is
//! set. The reason for skipping is recorded for a warning.

use serde::de::DeserializeOwned;
use serde_json::Value;

use super::source::id_at_pointer;
use super::{IdError, IdSource, member};
use crate::message::delivery::Delivery;
use crate::message::id::MessageId;
use crate::message::payload;

const WRAPPED_JSON_DIAGNOSIS: &str = "its JSON is behind a byte order mark or inside a form";

pub(super) struct PayloadReader {
    is_strict: bool,
    /// Why the payload was skipped. The text completes the sentence "the payload can't be read: ".
    pub(super) skipped_payload: Option<String>,
    /// Whether strict mode found a value behind a byte order mark or inside a form. Without strict mode, the [first
    /// pass](super::search) skips such a value.
    pub(super) has_unwrapped: bool,
}

impl PayloadReader {
    pub(super) const fn new(is_strict: bool) -> Self {
        Self { is_strict, skipped_payload: None, has_unwrapped: false }
    }

    /// Parses the payload and applies `pick` to it. A missing or blank payload is not recorded as skipped.
    pub(super) fn find<T: DeserializeOwned, R>(
        &mut self,
        delivery: &Delivery,
        pick: impl Fn(T) -> Option<R>,
    ) -> Option<R> {
        let bytes = delivery.payload().filter(|bytes| !bytes.trim_ascii().is_empty())?;
        if let Ok(value) = payload::read_rejecting_bom(bytes) {
            return pick(value);
        }
        match payload::json(delivery.json().map(AsRef::as_ref)).map(pick) {
            Ok(None) => {}
            Ok(found) if self.is_strict => {
                self.has_unwrapped = true;
                return found;
            }
            Ok(Some(_)) => self.skipped_payload = Some(WRAPPED_JSON_DIAGNOSIS.to_owned()),
            Err(problem) => self.skipped_payload = Some(problem),
        }
        None
    }

    /// Returns the ID at the JSON pointers of `source`. A payload that is encoded twice is recorded as skipped.
    pub(super) fn at_pointers(
        &mut self,
        delivery: &Delivery,
        source: &IdSource,
        normalized: bool,
    ) -> Result<Option<MessageId>, IdError> {
        if let (IdSource::JsonPointer(pointer), Some(json)) = (source, delivery.payload())
            && let Some(value) = member::find(json, pointer)
        {
            return id_at_pointer(&value, "");
        }
        let pick = |value: Value| {
            let is_encoded_twice = || payload::is_encoded_twice(&value);
            let double_encoded_error =
                || is_encoded_twice().then(|| Err(IdError::Unreadable(payload::DOUBLE_ENCODED.to_owned())));
            let found = source.read_pointers(normalized, |pointer| id_at_pointer(&value, pointer));
            found.transpose().or_else(double_encoded_error)
        };
        match self.find(delivery, pick) {
            Some(Err(IdError::Unreadable(problem))) => {
                self.skipped_payload = Some(problem);
                Ok(None)
            }
            found => found.transpose(),
        }
    }
}
