//! Converts between MQTT's messages and Einmal's.

use std::time::Duration;

use bytes::Bytes;
use einmal::__private::with_ttl;
use einmal::relay::Outgoing;
use einmal::{Clock, Delivery, Header, Position, SystemClock};
use rumqttc::{Publish, PublishProperties};

use crate::topic::is_valid_text;

/// The header with a delivery's topic, which is also its [key](Delivery::key). The other headers are the user
/// properties, `content-type`, `response-topic` and `correlation-data`.
pub const TOPIC_HEADER: &str = "mqtt-topic-name";

/// Returns whether the message only deletes its topic's retained message.
pub(crate) fn clears_retained(publish: &Publish) -> bool {
    let has_headers = publish.properties.as_ref().is_some_and(|all| !all.user_properties.is_empty());
    publish.retain && publish.payload.is_empty() && !has_headers
}

pub(crate) fn delivery(Publish { topic, payload, properties, .. }: Publish) -> Delivery {
    let PublishProperties {
        mut user_properties,
        content_type,
        response_topic,
        correlation_data,
        message_expiry_interval,
        ..
    } = properties.unwrap_or_default();
    // A handler may trust the topic, to which the broker's permissions apply.
    user_properties.retain(|(name, _)| !name.eq_ignore_ascii_case(TOPIC_HEADER));
    // The CloudEvents binding for MQTT has no prefix, but Einmal finds the attributes by it.
    let is_cloud_event = user_properties.iter().any(|(name, _)| name == "specversion");
    let mut headers = Vec::<Header>::new();
    for (name, value) in user_properties {
        let value = Some(Bytes::from(value));
        if is_cloud_event
            && ["specversion", "id", "source", "type", "subject", "time", "dataschema"].contains(&&*name)
        {
            headers.push((format!("ce_{name}").into(), value.clone()));
        }
        headers.push((name.into(), value));
    }
    let standard = [
        ("content-type", content_type.map(Bytes::from)),
        ("response-topic", response_topic.map(Bytes::from)),
        ("correlation-data", correlation_data),
        (TOPIC_HEADER, Some(topic.clone())),
    ];
    headers.extend(
        standard.into_iter().filter(|(_, value)| value.is_some()).map(|(name, value)| (name.into(), value)),
    );
    let position = Position::in_queue(String::from_utf8_lossy(&topic));
    let delivery = Delivery::new(position, (!payload.is_empty()).then_some(payload))
        .with_key(Some(topic))
        .with_headers(headers);
    // The broker has subtracted the time for which the message waited there.
    let ttl = message_expiry_interval.map(|seconds| Duration::from_secs(seconds.into()));
    with_ttl(delivery, SystemClock.wall(), ttl)
}

/// Returns `None` if MQTT can't carry one of the headers.
pub(crate) fn properties(message: &Outgoing) -> Option<PublishProperties> {
    let mut user_properties = vec![(Outgoing::ID_HEADER.to_owned(), message.id().to_string())];
    let mut response_topic = None;
    let mut correlation_data = None;
    for (name, value) in message.headers() {
        let text = || String::from_utf8(value.to_vec()).ok();
        match name {
            "response-topic" => {
                response_topic = Some(text().filter(|topic| crate::topic::check("", topic).is_ok())?)
            }
            "correlation-data" => {
                correlation_data = Some(u16::try_from(value.len()).ok().map(|_| value.clone())?)
            }
            _ if name.eq_ignore_ascii_case(Outgoing::ID_HEADER) => {}
            _ => user_properties.push((name.to_owned(), text()?)),
        }
    }
    user_properties.extend(message.cloud_event());
    let content_type = message.content_type().map(str::to_owned);
    let is_valid = user_properties
        .iter()
        .flat_map(|(name, value)| [name, value])
        .chain(&content_type)
        .all(|text| is_valid_text(text));
    is_valid.then(|| PublishProperties {
        user_properties,
        content_type,
        response_topic,
        correlation_data,
        ..PublishProperties::default()
    })
}
