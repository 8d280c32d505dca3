//! Derives IDs for events whose sender provides no ID, or one that is not unique.
//!
//! These IDs are in users' stores. Any change to them would make known events look new.

use einmal::MAX_LEN;
use serde_json::Value;
use sha2::{Digest, Sha256};

use crate::webhook::Webhook;

/// Returns whether `text` is a JSON pointer (RFC 6901) to a part of a document.
pub(in crate::webhook) fn is_pointer(text: &str) -> bool {
    text.starts_with('/') && text.split('~').skip(1).all(|rest| rest.starts_with(['0', '1']))
}

pub(super) fn hash(bytes: &[u8]) -> String {
    hex::encode(Sha256::digest(bytes))
}

/// Hashes a JSON value independently of member order. RFC 8785 is not used, because it rounds large numeric IDs to
/// the same value.
pub(super) fn from_content(mut content: Value) -> String {
    content.sort_all_objects();
    hash(content.to_string().as_bytes())
}

/// Hashes a JSON object without the members that change between deliveries.
pub(super) fn from_object(event: &Webhook<'_>, changing: &[&str]) -> Option<String> {
    let Value::Object(mut members) = event.json()? else { return None };
    members.retain(|name, _| !changing.contains(&name.as_str()));
    Some(from_content(members.into()))
}

/// Qualifies an `id` that is unique only within `source`. Different pairs give different IDs, and an ID that would be
/// too long is hashed.
pub(in crate::webhook) fn qualified(source: &str, id: &str) -> Option<String> {
    let both = format!("{source}/{}", id.replace('%', "%25").replace('/', "%2F"));
    (!id.is_empty()).then(|| if both.len() > MAX_LEN { hash(both.as_bytes()) } else { both })
}
