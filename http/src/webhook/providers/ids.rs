//! Ids for events whose senders give them none, or none that is enough.
//!
//! What is made here is in users' stores: a change makes new events of the known ones.

use einmal::MAX_LEN;
use serde_json::Value;
use sha2::{Digest, Sha256};

use crate::webhook::Webhook;

pub(super) fn hash(bytes: &[u8]) -> String {
    to_hex(&Sha256::digest(bytes))
}

pub(super) fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The same for every order of members. Not by RFC 8785, which rounds large ids to one number.
pub(super) fn from_content(mut content: Value) -> String {
    content.sort_all_objects();
    hash(content.to_string().as_bytes())
}

/// Of a JSON object, without the members that change from one delivery to the next.
pub(super) fn from_object(event: &Webhook<'_>, changing: &[&str]) -> Option<String> {
    let Value::Object(mut members) = event.json()? else { return None };
    members.retain(|name, _| !changing.contains(&name.as_str()));
    Some(from_content(members.into()))
}

/// An `id` that is unique within `source` only. Other pairs give other ids, and none is too long.
pub(super) fn qualified(source: &str, id: &str) -> Option<String> {
    let both = format!("{source}/{}", id.replace('%', "%25").replace('/', "%2F"));
    (!id.is_empty()).then(|| if both.len() > MAX_LEN { hash(both.as_bytes()) } else { both })
}
