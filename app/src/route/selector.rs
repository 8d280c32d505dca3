//! Reads the type of a message, by which it is routed.

use std::borrow::Cow;
use std::fmt;

use einmal::__private::adapt::read_json;
use einmal::format::Event;
use einmal::{Delivery, Failure};
use serde_json::Value;

use crate::extract::last_header;

/// The attribute `type` in the Kafka, HTTP and AMQP bindings of CloudEvents.
const TYPE_HEADERS: [&str; 4] = ["ce_type", "ce-type", "cloudEvents:type", "cloudEvents_type"];
const STRUCTURED_MODE: &str = "application/cloudevents";

/// Where the type of a message is found.
#[derive(Clone, Debug)]
pub(super) enum Selector {
    Topic,
    #[cfg(feature = "amqp")]
    RoutingKey,
    Header(String),
    EventType,
    CloudEventType,
    JsonField(String),
}

impl Selector {
    /// Returns the index of the route for `message_type`.
    pub(super) fn find(&self, routes: &[String], message_type: &str) -> Option<usize> {
        match (self, routes.iter().position(|route| route == message_type)) {
            #[cfg(feature = "amqp")]
            (Self::RoutingKey, None) => {
                routes.iter().position(|route| super::pattern::matches(route, message_type))
            }
            (_, exact) => exact,
        }
    }

    /// Returns the message's type, or `None` if it has none.
    pub(super) fn read<'a>(&self, delivery: &'a Delivery) -> Result<Option<Cow<'a, str>>, Failure> {
        let header = |name: &str| std::str::from_utf8(last_header(delivery, name)?).ok();
        let is_structured = || {
            let start =
                header("content-type").and_then(|value| value.trim_start().get(..STRUCTURED_MODE.len()));
            start.is_some_and(|start| start.eq_ignore_ascii_case(STRUCTURED_MODE))
        };
        let decoded = delivery.event().and_then(Event::event_type);
        Ok(match self {
            Self::Topic => Some(Cow::Borrowed(delivery.position().source())),
            #[cfg(feature = "amqp")]
            Self::RoutingKey => {
                let message = delivery.original::<einmal_amqp::AmqpMessage>();
                message
                    .map(|message| &*message.routing_key)
                    .or_else(|| header("einmal-routing-key"))
                    .map(Cow::Borrowed)
            }
            Self::Header(name) => header(name).map(Cow::Borrowed),
            Self::EventType => decoded.map(Cow::Borrowed),
            Self::CloudEventType if is_structured() => match decoded {
                Some(name) => Some(Cow::Borrowed(name)),
                None => json_field(delivery, "type")?.map(Cow::Owned),
            },
            // The headers come first, because the data can be in a format with types of its own, such as Avro.
            Self::CloudEventType => TYPE_HEADERS.into_iter().find_map(header).or(decoded).map(Cow::Borrowed),
            Self::JsonField(field) => json_field(delivery, field)?.map(Cow::Owned),
        })
    }
}

fn json_field(delivery: &Delivery, field: &str) -> Result<Option<String>, Failure> {
    if delivery.data().is_none() {
        return Ok(None);
    }
    let payload: Value = read_json(delivery)?;
    Ok(match if field.starts_with('/') { payload.pointer(field) } else { payload.get(field) } {
        Some(Value::String(text)) => Some(text.clone()),
        Some(value @ (Value::Number(_) | Value::Bool(_))) => Some(value.to_string()),
        _ => None,
    })
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Topic => f.write_str("the message's topic or queue"),
            #[cfg(feature = "amqp")]
            Self::RoutingKey => f.write_str("the RabbitMQ routing key"),
            Self::Header(name) => write!(f, "the header `{name}`"),
            Self::EventType => f.write_str("the event from the consumer's `format`"),
            Self::CloudEventType => f.write_str("the CloudEvents type"),
            Self::JsonField(field) => write!(f, "the JSON field `{field}`"),
        }
    }
}
