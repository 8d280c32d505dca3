//! The [`S3Events`] format, for the event notifications of Amazon S3.

use async_trait::async_trait;
use bytes::Bytes;
use serde_json::{Value, json};

use super::{Decoded, Event, Format, MAX_EVENTS, split_array};
use crate::message::delivery::Delivery;
use crate::message::identify::Undecoded;
use crate::message::payload;

/// The event notifications of Amazon S3, as AWS documents them. The handler gets one element of `Records` at a time,
/// in which the object's key is URL-encoded. The test event of a new configuration is skipped.
///
/// The type is the `eventName`, such as `ObjectCreated:Put`. The ID consists of the bucket, type, version, sequencer
/// and object key. For events that neither create nor remove an object, it also has the time and the request ID.
///
/// Events that arrive through EventBridge need no format, because their envelope has an ID.
///
/// ```
/// use einmal::{Scope, Settings, format::S3Events};
///
/// let settings = Settings::new(Scope::new("thumbnails")?).format(S3Events);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, Debug, Default)]
pub struct S3Events;

#[async_trait]
impl Format for S3Events {
    async fn decode(&self, delivery: &Delivery) -> Result<Decoded, Undecoded> {
        let Some(body) = delivery.json() else { return Ok(Decoded::One(Event::tombstone())) };
        let records = match split_array(body, "/Records", MAX_EVENTS) {
            Err(_) if is_test_event(body) => return Ok(Decoded::Skip),
            Err(_) if delivery.header("eventbridge-source").next().is_some() => {
                let problem = "it is an EventBridge event, which needs no format: remove `.format(S3Events)`";
                return Err(Undecoded::Unreadable(problem.to_owned()));
            }
            records => records?,
        };
        let events = records.into_iter().enumerate().map(|(index, record)| {
            event(record, delivery.key())
                .map_err(|problem| format!("`/Records/{index}` is not an S3 event: {problem}"))
        });
        events.collect::<Result<_, _>>().map(Decoded::Many).map_err(Undecoded::Unreadable)
    }
}

fn is_test_event(body: &[u8]) -> bool {
    #[derive(serde::Deserialize)]
    struct Test {
        #[serde(rename = "Event")]
        event: String,
    }
    payload::read(body).is_ok_and(|test: Test| test.event == "s3:TestEvent")
}

fn event(data: Bytes, message_key: Option<&Bytes>) -> Result<Event, String> {
    let record: Value = payload::json(Some(&data))?;
    let optional = |pointer: &str| record.pointer(pointer).and_then(Value::as_str).unwrap_or_default();
    let required = |pointer: &str| match optional(pointer) {
        "" => Err(format!("it has no string at `{pointer}`")),
        text => Ok(text),
    };
    let bucket = required("/s3/bucket/name")?;
    let key = required("/s3/object/key")?;
    let name = required("/eventName")?;
    let sequencer = optional("/s3/object/sequencer");
    let mut id = vec!["s3", bucket, name, optional("/s3/object/versionId"), sequencer];
    // AWS promises a new sequencer only for a write or deletion, so two restores of an object could share one.
    if sequencer.is_empty() || !(name.contains("ObjectCreated") || name.contains("ObjectRemoved")) {
        id.extend([
            required("/eventTime")?,
            optional("/responseElements/x-amz-request-id"),
            optional("/replicationEventData/destinationBucket"),
        ]);
    }
    id.push(key);
    let content = json!({ "s3": { "bucket": { "name": bucket }, "object": record.pointer("/s3/object") } });
    Ok(Event::new(data)
        .with_id(id.join(":"))
        .with_type(name)
        .with_ordering_key(message_key.cloned().unwrap_or_else(|| format!("{bucket}/{key}").into()))
        .compared_by(content.to_string()))
}
