//! The last search for an ID, in the fields of a URL-encoded form.
//!
//! Invariant: It runs only for a message that has no other ID, so that no stored ID changes.
//! Tested by `form_changes_no_id_that_was_found_before`.

use super::search::FoundId;
use super::source::extract_id;
use super::{IdError, Identify, NoId};
use crate::message::delivery::Delivery;
use crate::message::id::MessageId;
use crate::message::payload::form::{as_form, field_values};
use crate::message::payload::hidden_json;

impl Identify {
    /// Returns the ID in the form of `delivery`. `no_id` is the result of the other searches.
    pub(super) fn find_in_form(&self, delivery: &Delivery, no_id: NoId) -> Result<FoundId, NoId> {
        if !matches!(no_id, NoId::Missing { .. } | NoId::Unreadable { .. }) {
            return Err(no_id);
        }
        let Some(form) = delivery.data().and_then(|data| as_form(data).ok()) else { return Err(no_id) };
        // GitHub and Slack can send their JSON as the only field of a form.
        let inner_json = delivery.decoded_json().filter(|_| !delivery.is_decoded());
        let unwrapped = inner_json.map(|json| delivery.clone().with_payload(Some(json.clone())));
        for source in self.sources.iter().chain(&self.fallback).filter(|source| source.reads_json()) {
            let result = match &unwrapped {
                Some(unwrapped) => extract_id(source, unwrapped, self.normalized),
                None => source.read_pointers(self.normalized, |pointer| id_in_field(form, pointer)),
            };
            match self.qualify_id(result, source, delivery) {
                Ok(Some(found)) => return Ok(FoundId { is_of_event: delivery.is_decoded(), ..found }),
                Ok(None) => {}
                Err(error) => return Err(error.into_no_id(format!("{source:?}"))),
            }
        }
        // The padding of base64 makes it look like a form.
        let is_intact = !form.is_empty() && hidden_json(Some(form)).is_none();
        Err(match no_id {
            // In strict mode, the error is that a later source's ID was refused.
            NoId::Unreadable { looked_in, .. } if is_intact && !self.strict_json => {
                NoId::Missing { looked_in }
            }
            other => other,
        })
    }
}

/// Picking one of several values, or replacing bytes, could give different messages the same ID.
fn id_in_field(form: &[u8], pointer: &str) -> Result<Option<MessageId>, IdError> {
    match field_values(form, pointer).as_slice() {
        [] => Ok(None),
        [value] => {
            let text =
                str::from_utf8(value).map_err(|_| IdError::Malformed("the form's value is not UTF-8"))?;
            Ok(Some(MessageId::new(text)?))
        }
        _ => Err(IdError::Malformed("the form has that field more than once")),
    }
}
