//! The table of orders, and the lane and the key that each gives a message.

use bytes::Bytes;

use super::*;
use crate::message::id::{DedupKey, MessageId, Scope};
use crate::message::marks::sharing_missing_key;
use crate::message::order_field::OrderField;
use crate::queue_format::StoredDeadLetter;
use crate::store::queue::QueueName;

const SOURCE: &str = "orders";

fn with_key(position: Position, key: Option<&'static str>) -> Delivery {
    Delivery::new(position, Some(r#"{"queue":"orders"}"#.into())).with_key(key.map(Bytes::from))
}

/// Returns a record of a topic with several partitions.
fn record(key: Option<&'static str>) -> Delivery {
    with_key(Position::in_log(SOURCE, 1, 7), key)
}

/// Returns a message of a queue whose messages without a key share one.
fn queued(key: Option<&'static str>) -> Delivery {
    sharing_missing_key(with_key(Position::in_queue(SOURCE), key))
}

fn by_field(pointer: &str, delivery: Delivery) -> Delivery {
    OrderField(pointer.into()).apply(delivery)
}

/// Returns the order hash with which `delivery` would be stored, if it holds a key.
fn stored_hash(held: HeldKey, delivery: &Delivery) -> Option<u64> {
    let key = DedupKey::new(Scope::new("shop").unwrap(), MessageId::new("1").unwrap());
    let queue = QueueName::new("shop").unwrap();
    let held_key = held.bytes(delivery)?;
    Some(StoredDeadLetter::waiting_entry(delivery.clone(), &key, &queue, Some(held_key))?.order)
}

fn describe(key: OrderingKey) -> String {
    let lane = match key.lane {
        LaneKind::None => "unordered",
        LaneKind::Partition => "partition",
        LaneKind::Key(_) => "key",
        LaneKind::Run(_) => "run",
    };
    let held = match key.held {
        HeldKey::None => "nothing",
        HeldKey::Shared(_) => "shared",
        HeldKey::Own(_) => "own",
    };
    format!("{lane}, holds {held}")
}

#[test]
fn each_order_gives_a_message_the_lane_and_the_key_of_the_table() {
    let rule = |choice| OrderRule { choice, ..OrderRule::default() };
    let plain = rule(KeyChoice::Lanes);
    let default = rule(KeyChoice::PartitionByDefault);
    let log_by_key = rule(KeyChoice::KeyOrPartition);
    let queue_by_key = rule(KeyChoice::KeyOrUnordered { ignored_key: Some(SOURCE.into()) });
    let own_loop = rule(KeyChoice::LoopByDefault);
    let loop_by_key = rule(KeyChoice::LoopByKey);
    let strict = OrderRule { is_strict: true, ..OrderRule::default() };
    let overtaking = OrderRule { overtakes: true, ..log_by_key.clone() };
    #[rustfmt::skip]
    let table = [
        (&plain, Lanes::None, queued(Some("a")), "unordered, holds nothing"),
        // Kafka's default order.
        (&default, Lanes::Partition, record(Some("a")), "partition, holds own"),
        (&default, Lanes::Partition, record(Some("")), "partition, holds shared"),
        (&default, Lanes::Partition, record(None), "partition, holds nothing"),
        (&default, Lanes::Partition, sharing_missing_key(record(None)), "partition, holds shared"),
        // `Lanes::Key`.
        (&plain, Lanes::Key, record(Some("a")), "key, holds own"),
        (&plain, Lanes::Key, record(Some("")), "key, holds shared"),
        (&plain, Lanes::Key, record(None), "unordered, holds nothing"),
        (&plain, Lanes::Key, queued(None), "partition, holds shared"),
        (&plain, Lanes::Key, queued(Some(SOURCE)), "key, holds own"),
        // `order_by_key`.
        (&log_by_key, Lanes::Key, record(Some("a")), "key, holds own"),
        (&log_by_key, Lanes::Key, record(Some("")), "partition, holds nothing"),
        (&log_by_key, Lanes::Key, record(None), "partition, holds nothing"),
        (&log_by_key, Lanes::Key, sharing_missing_key(record(Some(""))), "partition, holds shared"),
        (&queue_by_key, Lanes::Key, queued(Some("a")), "key, holds own"),
        (&queue_by_key, Lanes::Key, queued(Some("ORDERS")), "partition, holds shared"),
        (&queue_by_key, Lanes::Key, queued(None), "partition, holds shared"),
        (&queue_by_key, Lanes::Key, with_key(Position::in_queue(SOURCE), None), "unordered, holds nothing"),
        (&overtaking, Lanes::Key, record(Some("a")), "key, holds nothing"),
        // A field may have the queue's name as its value, and replaces the record key.
        (&queue_by_key, Lanes::Key, by_field("/queue", queued(None)), "key, holds own"),
        (&queue_by_key, Lanes::Key, by_field("/missing", queued(Some("a"))), "partition, holds shared"),
        // The user's own loop.
        (&own_loop, Lanes::Partition, record(Some("a")), "partition, holds own"),
        (&own_loop, Lanes::Partition, queued(Some("a")), "partition, holds shared"),
        (&loop_by_key, Lanes::Key, queued(Some("a")), "key, holds own"),
        (&loop_by_key, Lanes::Key, queued(Some(SOURCE)), "partition, holds shared"),
        (&loop_by_key, Lanes::Key, record(Some(SOURCE)), "key, holds own"),
        // `strict_partition_order`.
        (&strict, Lanes::Partition, queued(Some("a")), "partition, holds shared"),
        (&strict, Lanes::Partition, record(Some("a")), "partition, holds own"),
    ];
    for (row, (rule, lanes, delivery, expected)) in table.into_iter().enumerate() {
        let key = rule.apply(lanes, &delivery);
        assert_eq!(describe(key), expected, "row {row}");
        assert_eq!(key.held.hash(), stored_hash(key.held, &delivery), "row {row}");
    }
}

#[test]
fn strict_order_has_the_hashes_of_both_the_queue_and_the_key() {
    let strict = OrderRule { is_strict: true, ..OrderRule::default() };
    let key = strict.apply(Lanes::Partition, &queued(Some("a")));
    assert_eq!(key.held, HeldKey::Shared(xxhash_rust::xxh3::xxh3_64(b"orders\0")));
    assert_eq!(key.carried, Some(xxhash_rust::xxh3::xxh3_64(b"orders\0a")));
}
