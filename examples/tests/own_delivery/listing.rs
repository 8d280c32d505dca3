//! The conversions that `docs/guides/other-clients.md` shows.

use einmal_app::{Bytes, Delivery, Position};
use rdkafka::message::{Headers, Message};

pub(crate) fn from_kafka(message: &impl Message) -> Delivery {
    let copy = Bytes::copy_from_slice;
    let position = Position::in_log(message.topic(), message.partition(), message.offset());
    let headers = message.headers().into_iter().flat_map(Headers::iter);
    Delivery::new(position, message.payload().map(copy))
        .with_key(message.key().map(copy))
        .with_headers(headers.map(|header| (header.key.into(), header.value.map(copy))).collect())
}

pub(crate) fn from_amqp(queue: &str, message: &lapin::message::Delivery) -> Delivery {
    let id = message.properties.message_id().as_ref().map(|id| Bytes::from(id.to_string()));
    Delivery::new(Position::in_queue(queue), Some(message.data.clone().into()))
        .with_key(Some(message.routing_key.to_string().into()))
        .with_headers(Vec::from_iter(id.map(|id| ("message-id".into(), Some(id)))))
        .with_redelivered(message.redelivered)
}
