//! Converts a message from a dead-letter queue into a delivery for the store. Either Einmal or the broker may have
//! dead-lettered it.

use std::time::Duration;

use bytes::Bytes;
use einmal::__private::with_route;
use einmal::{Delivery, Scope, Timestamp};
use lapin::BasicProperties;
use lapin::types::{AMQPValue, FieldTable};

use crate::client::unreadable::RawMessage;
use crate::config::OrderKey;
use crate::dead_letter::DeadLetterQueue;
use crate::message::properties::Properties;
use crate::message::stored::encode;
use crate::message::{AmqpMessage, EXCHANGE, ORDER_HEADER, ROUTING_KEY, delivery};

/// Returns the dead letter, and the scope of the queue that it came from. `order_key` is the default for a
/// dead letter that names no ordering header.
pub(crate) fn read(raw: RawMessage, current_queue: &str, order_key: &OrderKey) -> (Delivery, Option<Scope>) {
    let split = Properties::split(&raw.properties).map(|properties| properties.without_delivery_counters());
    let properties = split.clone().map(Properties::readable).unwrap_or_default();
    let header = |name| text(field(properties.headers().as_ref(), name));
    let death = last_death(&properties);
    // Prefer the latest `x-death` entry to the first, which may only record the expiry in a delay queue.
    let from_headers = [header("einmal-queue"), text(field(death, "queue")), header("x-first-death-queue")];
    let from_queue_name =
        current_queue.strip_suffix(&DeadLetterQueue::default().for_source("")).map(str::to_owned);
    let sources = from_headers.into_iter().chain([from_queue_name, Some(current_queue.to_owned())]).flatten();
    let scope = sources.into_iter().find_map(|queue| Scope::new(queue).ok());

    let first_key = field(death, "routing-keys").and_then(|keys| keys.as_array()?.as_slice().first());
    let lossy = |bytes| String::from_utf8_lossy(bytes).into_owned();
    // In a dead letter of Einmal, the entry can come from a delay queue.
    let expires_at = expiry(death.filter(|_| header(EXCHANGE).is_none()));
    let order_key = header(ORDER_HEADER).map_or_else(|| order_key.clone(), OrderKey::Header);
    // If another program has published the dead letter, its routing key only leads to the dead-letter queue.
    let has_route = header(EXCHANGE).is_some() || death.is_some();
    let message = AmqpMessage {
        exchange: header(EXCHANGE).or(text(field(death, "exchange"))).unwrap_or_else(|| lossy(&raw.exchange)),
        routing_key: header(ROUTING_KEY).or(text(first_key)).unwrap_or_else(|| lossy(&raw.routing_key)),
        redelivered: false,
        properties,
    };
    let original =
        encode(&message, &split.map_or(raw.properties, |split| split.without_einmal_headers().join()));
    let source = scope.as_ref().map_or(current_queue, Scope::as_str);
    let dead_letter = delivery(source.into(), &order_key, message, raw.body.into()).with_original(original);
    let dead_letter =
        if expires_at.is_some() { dead_letter.with_expires_at(expires_at) } else { dead_letter };
    (if has_route { dead_letter } else { with_route(dead_letter, Bytes::new()) }, scope)
}

/// Returns the latest time at which the message has expired. The broker moves `expiration` into `x-death`.
fn expiry(death: Option<&FieldTable>) -> Option<Timestamp> {
    let ttl = Duration::from_millis(text(field(death, "original-expiration"))?.parse().ok()?);
    let died_at = Timestamp::MIN.after(Duration::from_secs(field(death, "time")?.as_timestamp()?));
    Some(if text(field(death, "reason"))? == "expired" { died_at } else { died_at.after(ttl) })
}

fn field<'a>(table: Option<&'a FieldTable>, name: &str) -> Option<&'a AMQPValue> {
    table?.inner().get(name)
}

fn text(value: Option<&AMQPValue>) -> Option<String> {
    Some(String::from_utf8_lossy(value?.as_long_string()?.as_bytes()).into_owned())
}

/// Returns the latest entry of `x-death`, which the broker puts first.
fn last_death(properties: &BasicProperties) -> Option<&FieldTable> {
    field(properties.headers().as_ref(), "x-death")?.as_array()?.as_slice().first()?.as_field_table()
}

#[cfg(test)]
mod tests {
    use amq_protocol::protocol::basic::gen_properties;
    use einmal::__private::{KeptOriginal, route_of};

    use super::*;
    use crate::message::stored::from_stored;

    fn table(fields: &[(&str, AMQPValue)]) -> FieldTable {
        let mut table = FieldTable::default();
        for (name, value) in fields {
            table.insert((*name).into(), value.clone());
        }
        table
    }

    fn long_string(text: &str) -> AMQPValue {
        AMQPValue::LongString(text.into())
    }

    fn raw(headers: &[(&str, AMQPValue)]) -> RawMessage {
        let properties = BasicProperties::default().with_headers(table(headers)).with_message_id("m#".into());
        let properties = gen_properties(&properties)(Vec::new().into()).unwrap().into_inner().0;
        RawMessage { exchange: Vec::new(), routing_key: b"dlq".to_vec(), properties, body: b"hi".to_vec() }
    }

    fn scope(headers: &[(&str, AMQPValue)], current_queue: &str) -> String {
        read(raw(headers), current_queue, &OrderKey::default()).1.unwrap().as_str().to_owned()
    }

    #[test]
    fn message_that_the_broker_has_dead_lettered_keeps_its_expiry() {
        for (reason, ttl, expected) in [
            ("expired", Some("3000"), Some(100)),
            ("rejected", Some("3000"), Some(103)),
            ("expired", None, None),
        ] {
            let mut fields = vec![("reason", long_string(reason)), ("time", AMQPValue::Timestamp(100))];
            fields.extend(ttl.map(|ttl| ("original-expiration", long_string(ttl))));
            let deaths = AMQPValue::FieldArray(vec![AMQPValue::FieldTable(table(&fields))].into());
            let (dead_letter, _) = read(raw(&[("x-death", deaths)]), "dlq", &OrderKey::default());
            assert_eq!(dead_letter.expires_at().map(|at| at.since(Timestamp::MIN).as_secs()), expected);
        }
    }

    #[test]
    fn scope_and_routing_are_derived_from_headers_or_the_queue_name() {
        let death = |queue| {
            let keys = AMQPValue::FieldArray(vec![long_string("eu")].into());
            AMQPValue::FieldTable(table(&[
                ("queue", long_string(queue)),
                ("exchange", long_string("shop")),
                ("routing-keys", keys),
            ]))
        };
        let all = [
            ("einmal-queue", long_string("own")),
            ("x-death", AMQPValue::FieldArray(vec![death("last"), death("first")].into())),
            ("x-first-death-queue", long_string("first")),
        ];
        let scopes = [0, 1, 2, 3].map(|from| scope(&all[from..], "named.dead-letter"));
        assert_eq!(scopes, ["own", "last", "first", "named"]);
        assert_eq!([scope(&[], "dlq"), scope(&[], ".dead-letter")], ["dlq", ".dead-letter"]);

        let restored = from_stored(read(raw(&all[1..]), "dlq", &OrderKey::default()).0);
        let message = restored.original::<AmqpMessage>().unwrap();
        assert_eq!((&*message.exchange, &*message.routing_key), ("shop", "eu"));
        assert_eq!(restored.key().unwrap(), "eu");
        assert_eq!(route_of(&restored).unwrap(), "eu");

        let republished = RawMessage { exchange: b"errors".to_vec(), ..raw(&[]) };
        assert_eq!(route_of(&read(republished, "dlq", &OrderKey::default()).0).unwrap(), "");
    }

    #[test]
    fn unparsable_properties_are_stored_and_the_rest_stays_readable() {
        let mut raw = raw(&[
            ("einmal-reason", long_string("unreadable")),
            ("a#", long_string("1")),
            ("b", long_string("2")),
        ]);
        raw.properties.iter_mut().filter(|byte| **byte == b'#').for_each(|byte| *byte = 0xff);
        let (dead_letter, _) = read(raw, "dlq", &OrderKey::default());
        let names: Vec<_> = dead_letter.headers().iter().map(|(name, _)| &**name).collect();
        assert_eq!(names, ["b", "einmal-reason"]);
        assert!(dead_letter.original::<KeptOriginal>().unwrap().0.ends_with(b"m\xff"));
        let restored = from_stored(dead_letter);
        assert_eq!(
            restored.original::<AmqpMessage>().unwrap().properties.headers(),
            &Some(table(&[("b", long_string("2"))]))
        );
    }
}
