//! The format in which a dead letter in the store retains its [`AmqpMessage`].
//!
//! This is a stored format and must not change. It consists of a version byte, the redelivered flag, the exchange and
//! the routing key (each after a four-byte length), and the properties in AMQP's wire format. That way, properties
//! that lapin can't parse are retained too.

use amq_protocol::protocol::basic::gen_properties;
use einmal::__private::{KeptOriginal, route_of, with_route};
use einmal::{Delivery, Settings};
use lapin::BasicProperties;

use crate::message::properties::{Properties, Reader, encoded_length};
use crate::message::{AmqpMessage, republish_properties, route};

const VERSION: u8 = 1;

/// Makes dead letters in the store retain their [`AmqpMessage`] for a redrive.
pub const fn storing_properties(settings: Settings) -> Settings {
    settings.originals(to_stored, from_stored)
}

/// Encodes `message`, with the raw `properties` in place of its own.
pub(crate) fn encode(message: &AmqpMessage, properties: &[u8]) -> KeptOriginal {
    let mut bytes = vec![VERSION, u8::from(message.redelivered)];
    for name in [&message.exchange, &message.routing_key] {
        bytes.extend(encoded_length(name.as_bytes()));
        bytes.extend(name.as_bytes());
    }
    bytes.extend(properties);
    KeptOriginal(bytes.into())
}

/// Replaces a delivery's [`AmqpMessage`] with its stored form.
pub(crate) fn to_stored(delivery: Delivery) -> Delivery {
    let Some(message) = delivery.original::<AmqpMessage>() else { return delivery };
    // lapin can't write every string that it reads. If encoding fails, escape the strings as for republishing.
    let properties = encode_properties(&message.properties)
        .or_else(|| encode_properties(&republish_properties(&delivery, [])));
    let encoded = encode(message, &properties.unwrap_or_default());
    delivery.with_original(encoded)
}

/// Restores a delivery's [`AmqpMessage`]. Data that a later version of the format wrote is left unchanged, so that it
/// is stored again if the message fails again.
pub(crate) fn from_stored(delivery: Delivery) -> Delivery {
    match delivery.original().and_then(|KeptOriginal(bytes)| read(bytes)) {
        Some(message) if route_of(&delivery).is_some() => delivery.with_original(message),
        // Version 0.1 stored no route.
        Some(message) => {
            let route = route::first(&message, delivery.position().source());
            with_route(delivery, route).with_original(message)
        }
        None => delivery,
    }
}

fn encode_properties(properties: &BasicProperties) -> Option<Vec<u8>> {
    Some(gen_properties(properties)(Vec::new().into()).ok()?.into_inner().0)
}

fn read(bytes: &[u8]) -> Option<AmqpMessage> {
    let mut reader = Reader(bytes);
    let &[VERSION, redelivered] = reader.take(2)? else { return None };
    let mut text = || String::from_utf8(reader.length_prefixed::<4>()?.to_vec()).ok();
    let exchange = text()?;
    let routing_key = text()?;
    let properties = Properties::split(reader.0).map(Properties::readable).unwrap_or_default();
    Some(AmqpMessage { exchange, routing_key, redelivered: redelivered != 0, properties })
}

#[cfg(test)]
mod tests {
    use einmal::Position;
    use lapin::types::{AMQPValue, FieldTable};

    use super::*;

    fn message(properties: BasicProperties) -> AmqpMessage {
        AmqpMessage { exchange: "shop".into(), routing_key: "eu".into(), redelivered: true, properties }
    }

    fn delivery(original: impl std::any::Any + Send + Sync) -> Delivery {
        Delivery::new(Position::in_queue("q"), None).with_original(original)
    }

    /// The next version must be able to read what this one has stored.
    #[test]
    fn stored_format_matches_golden_bytes() {
        let mut headers = FieldTable::default();
        headers.insert("n".into(), AMQPValue::LongInt(7));
        let sent = message(
            BasicProperties::default().with_headers(headers).with_priority(3).with_message_id("m".into()),
        );
        let golden: &[u8] = b"\x01\x01\0\0\0\x04shop\0\0\0\x02eu\x28\x80\0\0\0\x07\x01nI\0\0\0\x07\x03\x01m";
        assert_eq!(to_stored(delivery(sent.clone())).original::<KeptOriginal>().unwrap().0, golden);
        assert_eq!(from_stored(delivery(KeptOriginal(golden.into()))).original(), Some(&sent));

        for cut in 0..golden.len() {
            from_stored(delivery(KeptOriginal(golden[..cut].into())));
        }
        let later = KeptOriginal([&[2], &golden[1..]].concat().into());
        assert_eq!(
            to_stored(from_stored(delivery(later.clone()))).original::<KeptOriginal>().unwrap().0,
            later.0
        );
    }

    #[test]
    fn message_that_was_stored_without_a_route_gets_its_routing_key() {
        let restored = from_stored(to_stored(delivery(message(BasicProperties::default()))));
        assert_eq!(route_of(&restored).unwrap(), "eu");
    }

    #[test]
    fn nul_in_one_property_does_not_lose_the_others() {
        let sent = message(BasicProperties::default().with_message_id("m\0".into()).with_priority(3));
        let restored = from_stored(to_stored(delivery(sent)));
        let properties = &restored.original::<AmqpMessage>().unwrap().properties;
        assert_eq!(properties.message_id().as_ref().unwrap().as_str(), "m\\0");
        assert_eq!(*properties.priority(), Some(3));
    }
}
