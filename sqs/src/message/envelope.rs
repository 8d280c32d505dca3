//! Unwraps SNS notifications and EventBridge events.
//!
//! An envelope has its own ID and time. If it stayed in the payload, a message that is published twice would have two
//! fingerprints, and would be a conflict instead of a duplicate.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use einmal::Header;
use serde::Deserialize;
use serde_json::value::RawValue;

use super::header;

type Members<'a> = BTreeMap<String, &'a RawValue>;

struct Unwrapped {
    id: String,
    content: String,
    headers: Vec<Header>,
}

/// Replaces `payload` by the content of its envelopes, and returns the ID of the innermost one. EventBridge can
/// deliver through SNS, so there may be two.
pub(super) fn unwrap(payload: &mut Bytes, headers: &mut Vec<Header>) -> Option<String> {
    let mut id = None;
    for parse in [sns, event_bridge] {
        if let Some(unwrapped) = str::from_utf8(payload).ok().and_then(parse) {
            (id, *payload) = (Some(unwrapped.id), unwrapped.content.into());
            headers.extend(unwrapped.headers);
        }
    }
    id
}

fn sns(body: &str) -> Option<Unwrapped> {
    #[derive(Deserialize)]
    struct Attribute {
        #[serde(rename = "Type")]
        data_type: String,
        #[serde(rename = "Value")]
        value: String,
    }
    let mut members = with_members(body, &["TopicArn", "Type"])?;
    string(members.remove("Type")?).filter(|kind| kind == "Notification")?;
    let id = string(members.get("MessageId")?)?;
    let content = string(members.remove("Message")?)?;
    let attributes: Option<BTreeMap<String, Attribute>> =
        serde_json::from_str(members.remove("MessageAttributes").map_or("null", RawValue::get)).ok()?;
    let attributes = attributes.into_iter().flatten().map(|(name, Attribute { data_type, value })| {
        let decoded = data_type.starts_with("Binary").then(|| BASE64_STANDARD.decode(&value).ok());
        header(name, decoded.flatten().unwrap_or_else(|| value.into_bytes()))
    });
    // Anyone who sees this URL in a dead letter could use it to end the subscription.
    members.remove("UnsubscribeURL");
    Some(Unwrapped { id, content, headers: attributes.chain(prefixed("sns", members)).collect() })
}

fn event_bridge(body: &str) -> Option<Unwrapped> {
    let mut members = with_members(body, &["detail-type", "source", "account", "region", "time"])?;
    let id = string(members.get("id")?)?;
    let content = members.remove("detail")?.get().to_owned();
    Some(Unwrapped { id, content, headers: prefixed("eventbridge", members).collect() })
}

/// Parses a JSON object that has all `names`. The text search avoids parsing ordinary messages.
fn with_members<'a>(body: &'a str, names: &[&str]) -> Option<Members<'a>> {
    let members: Members<'_> = body.contains(names.first()?).then(|| serde_json::from_str(body).ok())??;
    names.iter().all(|name| members.contains_key(*name)).then_some(members)
}

fn prefixed(prefix: &str, members: Members<'_>) -> impl Iterator<Item = Header> {
    members.into_iter().map(move |(name, value)| {
        header(format!("{prefix}-{name}"), string(value).unwrap_or_else(|| value.get().to_owned()))
    })
}

fn string(value: &RawValue) -> Option<String> {
    serde_json::from_str(value.get()).ok()
}
