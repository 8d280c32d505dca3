//! Decides a message's [`OrderingKey`]: the lane in which it runs, and the key that it holds while it waits.
//!
//! The value is computed once, after decoding, and stays with the message while its content is offloaded. It has hashes
//! instead of the key itself, which may share its memory with the payload.
//!
//! Invariant: The hash of a held key is the order hash of the entry with which its message is stored.
//! Tested by `each_order_gives_a_message_the_lane_and_the_key_of_the_table`.

#[cfg(test)]
mod tests;

use std::sync::Arc;

use crate::message::delivery::{Delivery, Position};
use crate::queue_format::{empty_key_order, key_order};

/// Which deliveries are processed in order. Deliveries in the same lane run one after another.
///
/// # Examples
///
/// ```
/// use einmal::worker::{Lanes, WorkerConfig};
///
/// // Messages with the same key run in order, and different keys run concurrently.
/// let config = WorkerConfig { lanes: Lanes::Key, ..WorkerConfig::default() };
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Lanes {
    /// One lane for each partition or queue. This is the default.
    #[default]
    Partition,
    /// One lane for each [ordering key](Delivery::ordering_key), which is usually the record key. Messages without a key
    /// are unordered, except on RabbitMQ, NATS and a Kafka topic with one partition, where they share a lane. An empty
    /// key is a key like any other. See also
    /// [`order_by_key`](crate::worker::WorkerBuilder::order_by_key).
    Key,
    /// No ordering: all messages can run concurrently.
    None,
}

/// What orders one message. The default is that of a message without any order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct OrderingKey {
    pub(crate) lane: LaneKind,
    pub(crate) held: HeldKey,
    /// The hash of the non-empty key that an ordered message from a broker carries, even if it holds another or none.
    /// An earlier deployment with another order may have left that key held.
    pub(crate) carried: Option<u64>,
}

/// The lane of a message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum LaneKind {
    /// It is unordered.
    #[default]
    None,
    /// The lane of its partition or queue.
    Partition,
    /// The lane of the key with this hash, within its partition.
    Key(u64),
    /// The lane of this run of entries from the store's queue.
    Run(u64),
}

/// The key whose later messages must wait while a message waits, with its [order hash](crate::store::queue::Entry::order).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum HeldKey {
    #[default]
    None,
    /// The empty key of its topic or queue, which the messages without a key share. A dead letter does not hold it.
    Shared(u64),
    Own(u64),
}

impl HeldKey {
    pub(crate) const fn hash(self) -> Option<u64> {
        match self {
            Self::None => None,
            Self::Shared(hash) | Self::Own(hash) => Some(hash),
        }
    }

    /// Returns whether both messages hold a key, and it is the same.
    pub(crate) fn is_same(self, other: Self) -> bool {
        self.hash().is_some() && self.hash() == other.hash()
    }

    pub(crate) const fn is_own(self) -> bool {
        matches!(self, Self::Own(_))
    }

    /// Returns the key itself, for the entry with which the message's `delivery` is stored.
    pub(crate) fn bytes(self, delivery: &Delivery) -> Option<&[u8]> {
        match self {
            Self::None => None,
            Self::Shared(_) => Some(b""),
            Self::Own(_) => delivery.ordering_key().map(AsRef::as_ref),
        }
    }
}

/// The order that the user has chosen, as far as [`Lanes`] does not say it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum KeyChoice {
    /// The lanes apply as they are.
    #[default]
    Lanes,
    /// The same, but the lanes are partitions only because the user has not chosen an order.
    PartitionByDefault,
    /// `order_by_key` on a source that is ordered by default.
    KeyOrPartition,
    /// `order_by_key` on a source that is unordered by default. The ignored key is the address of the whole queue or
    /// stream.
    KeyOrUnordered { ignored_key: Option<Arc<str>> },
    /// `PartitionByDefault` in the user's own loop. A queue's messages have no keys of their own, because the loop may
    /// rely on the order of the whole queue.
    LoopByDefault,
    /// `order_by_key` in such a loop: like `KeyOrPartition`, but a queue's name is no key.
    LoopByKey,
}

impl KeyChoice {
    /// Returns whether `key` orders the delivery at `position`.
    fn accepts(&self, key: &[u8], position: &Position) -> bool {
        let is_from_log = position.partition().is_some();
        let is_other_than = |name: &str| !key.is_empty() && !key.eq_ignore_ascii_case(name.as_bytes());
        match self {
            Self::Lanes | Self::PartitionByDefault => true,
            Self::KeyOrPartition | Self::KeyOrUnordered { ignored_key: None } => !key.is_empty(),
            Self::KeyOrUnordered { ignored_key: Some(ignored) } => is_other_than(ignored),
            Self::LoopByDefault => is_from_log,
            Self::LoopByKey if is_from_log => !key.is_empty(),
            Self::LoopByKey => is_other_than(position.source()),
        }
    }
}

/// The rule that gives each delivery its [`OrderingKey`]. The lanes are not part of it, because several workers with
/// different lanes can share a flow.
#[derive(Clone, Debug, Default)]
pub(crate) struct OrderRule {
    pub(crate) choice: KeyChoice,
    /// Whether the user has called `strict_partition_order`, under which all messages of a queue hold one key.
    pub(crate) is_strict: bool,
    /// Whether later messages may pass one that waits in the store, so that no message holds a key.
    pub(crate) overtakes: bool,
}

impl OrderRule {
    pub(crate) const fn orders_by_key(&self) -> bool {
        matches!(
            self.choice,
            KeyChoice::KeyOrPartition | KeyChoice::KeyOrUnordered { .. } | KeyChoice::LoopByKey
        )
    }

    pub(crate) const fn is_partition_by_default(&self) -> bool {
        matches!(self.choice, KeyChoice::PartitionByDefault | KeyChoice::LoopByDefault)
    }

    /// Returns whether any message in `lanes` can hold a key.
    pub(crate) fn holds_keys(&self, lanes: Lanes) -> bool {
        lanes != Lanes::None && !self.overtakes
    }

    /// Returns what orders `delivery`. Before decoding, that is only what its broker knows.
    pub(crate) fn apply(&self, lanes: Lanes, delivery: &Delivery) -> OrderingKey {
        if lanes == Lanes::None {
            return OrderingKey::default();
        }
        let position = delivery.position();
        let key = delivery.ordering_key();
        let hash = key.map(|key| key_order(position.source(), key));
        let is_empty = key.is_none_or(|key| key.is_empty());
        let is_accepted =
            delivery.is_ordered_by_field() || key.is_some_and(|key| self.choice.accepts(key, position));
        let accepted_hash = hash.filter(|_| is_accepted);
        let shares_missing_key = delivery.marks().shares_missing_key;

        let stays_in_partition =
            shares_missing_key || matches!(self.choice, KeyChoice::KeyOrPartition | KeyChoice::LoopByKey);
        let lane = match accepted_hash {
            _ if lanes == Lanes::Partition => LaneKind::Partition,
            Some(hash) => LaneKind::Key(hash),
            None if stays_in_partition => LaneKind::Partition,
            None => LaneKind::None,
        };
        let holds_shared_key = shares_missing_key && (self.is_strict || accepted_hash.is_none());
        let held = match accepted_hash {
            _ if !self.holds_keys(lanes) => HeldKey::None,
            _ if holds_shared_key => HeldKey::Shared(empty_key_order(position.source())),
            Some(hash) if is_empty => HeldKey::Shared(hash),
            Some(hash) => HeldKey::Own(hash),
            None => HeldKey::None,
        };
        OrderingKey { lane, held, carried: hash.filter(|_| !is_empty) }
    }
}
