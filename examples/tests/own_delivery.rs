//! The manual's conversions for other client versions must give the same deliveries as Einmal's own.

mod listing;

use einmal_app::{Delivery, amqp, kafka};
use lapin::BasicProperties;
use rdkafka::Timestamp;
use rdkafka::message::{Header, OwnedHeaders, OwnedMessage};

#[track_caller]
fn assert_same(copied: &Delivery, built_in: &Delivery) {
    assert_eq!(copied.position(), built_in.position());
    assert_eq!(copied.payload(), built_in.payload());
    assert_eq!(copied.key(), built_in.key());
    assert_eq!(copied.headers(), built_in.headers());
    assert_eq!(copied.redelivered(), built_in.redelivered());
}

#[test]
fn kafka_listing_preserves_position_key_headers_and_tombstones() {
    let headers = OwnedHeaders::new()
        .insert(Header { key: "event-id", value: Some("p1") })
        .insert(Header { key: "empty", value: None::<&str> });
    for (payload, key, headers) in
        [(Some("100".into()), Some("ada".into()), Some(headers)), (None, None, None)]
    {
        let message =
            OwnedMessage::new(payload, key, "payments".into(), Timestamp::NotAvailable, 3, 42, headers);
        assert_same(&listing::from_kafka(&message), &kafka::delivery_of(&message));
    }
}

#[test]
fn amqp_listing_preserves_queue_routing_key_id_and_redelivery() {
    let with_id = BasicProperties::default().with_message_id("p1".into());
    for (properties, redelivered) in [(with_id, true), (BasicProperties::default(), false)] {
        let mut message =
            lapin::message::Delivery::mock(1, "shop".into(), "ada".into(), redelivered, "100".into());
        message.properties = properties;
        assert_same(&listing::from_amqp("payments", &message), &amqp::delivery_of("payments", &mut message));
    }
}
