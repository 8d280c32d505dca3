//! Finds out whether an ID by content leaves out an envelope, whose fields may be all that tells two events apart.
//! Those IDs are in users' stores and can't change, so the consumer is warned unless the fingerprint has the envelope.

use crate::message::cloud_event::{ContentMode, content_mode};
use crate::message::delivery::Delivery;

const USE_OWN_ID: &str = "The envelope has an ID, so remove `.id_from_content()` to use that";
const USE_FIELDS: &str = "Name the fields that identify an event, as in `.id_from_fields([\"/time\", \"/sensor\"])`, \
    which reads each field from the event or else from its envelope";

/// The SQS adapter moves the members of these envelopes into headers.
const ENVELOPE_ID_HEADERS: [&str; 2] = ["sns-MessageId", "eventbridge-id"];

/// Returns how to identify `delivery` instead, if its ID by content leaves out an envelope.
pub(super) fn advice(delivery: &Delivery) -> Option<&'static str> {
    if let Some(event) = delivery.event().filter(|event| event.is_in_envelope()) {
        return Some(if event.id().is_some() { USE_OWN_ID } else { USE_FIELDS });
    }
    let is_in_headers = ENVELOPE_ID_HEADERS.iter().any(|name| delivery.header(name).next().is_some())
        || matches!(content_mode(delivery), Ok(Some(ContentMode::Binary(event))) if event.id.is_some());
    is_in_headers.then_some(USE_OWN_ID)
}
