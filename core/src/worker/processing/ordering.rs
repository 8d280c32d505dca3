//! [`Lanes`], the setting that decides which deliveries are processed in order.

use std::sync::Arc;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use crate::message::delivery::{Delivery, Position};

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

/// Identifies a lane.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct LaneId {
    /// The topic or queue. It is empty for entries from the store's queue, because no broker has a source without a name.
    source: Arc<str>,
    partition: Option<i32>,
    /// The record key under [`Lanes::Key`], or the number of a run of stored entries.
    key: Option<Bytes>,
}

impl LaneId {
    pub(in crate::worker) fn is_from_broker(&self) -> bool {
        !self.source.is_empty()
    }

    pub(in crate::worker) fn is_record_key(&self) -> bool {
        self.is_from_broker() && self.key.is_some()
    }

    /// Returns the lane of this key's whole partition or queue.
    pub(in crate::worker) fn partition(&self) -> Self {
        Self { source: Arc::clone(&self.source), partition: self.partition, key: None }
    }

    /// Returns the lane of a run of entries from the store's queue.
    pub(in crate::worker) fn from_run(number: u64) -> Self {
        let key = Bytes::copy_from_slice(&number.to_be_bytes());
        Self { source: Arc::default(), partition: None, key: Some(key) }
    }
}

/// What a worker's builder knows about the order, beyond [`Lanes`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::worker) enum OrderRule {
    /// The lanes apply as they are.
    #[default]
    Lanes,
    /// The same, but the lanes are partitions only because the user has not chosen an order.
    PartitionByDefault,
    /// `order_by_key` on a source that is ordered by default.
    KeyOrPartition,
    /// `order_by_key` on a source that is unordered by default.
    KeyOrUnordered { ignored_key: Option<Arc<str>> },
    /// `PartitionByDefault` in the user's own loop. A queue's messages have no keys of their own, because the loop may
    /// rely on the order of the whole queue.
    LoopByDefault,
    /// `order_by_key` in such a loop: like `KeyOrPartition`, but a queue's name is no key.
    LoopByKey,
}

impl OrderRule {
    pub(in crate::worker) const fn orders_by_key(&self) -> bool {
        matches!(self, Self::KeyOrPartition | Self::KeyOrUnordered { .. } | Self::LoopByKey)
    }

    pub(in crate::worker) const fn is_partition_by_default(&self) -> bool {
        matches!(self, Self::PartitionByDefault | Self::LoopByDefault)
    }

    /// Returns the key by which `delivery` is ordered.
    pub(in crate::worker) fn key<'a>(&self, delivery: &'a Delivery) -> Option<&'a Bytes> {
        let is_usable =
            |key: &&Bytes| delivery.is_ordered_by_field() || self.orders_by(key, delivery.position());
        delivery.ordering_key().filter(is_usable)
    }

    /// Returns the key that `delivery` holds while it waits. A missing key that is shared is the empty one.
    pub(in crate::worker) fn held_key<'a>(&self, delivery: &'a Delivery) -> Option<&'a [u8]> {
        let shared = delivery.marks().shares_missing_key.then_some(&b""[..]);
        self.key(delivery).map(AsRef::as_ref).or(shared)
    }

    /// Returns whether `key` orders the delivery at `position`.
    fn orders_by(&self, key: &Bytes, position: &Position) -> bool {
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

    /// Returns whether a delivery without a key stays in the order of its partition, instead of being unordered.
    fn falls_back_to_partition(&self, delivery: &Delivery) -> bool {
        matches!(self, Self::KeyOrPartition | Self::LoopByKey) || delivery.marks().shares_missing_key
    }

    /// Returns the lane of `delivery`, or `None` if it is unordered.
    pub(in crate::worker) fn lane_id(&self, lanes: Lanes, delivery: &Delivery) -> Option<LaneId> {
        let position = delivery.position();
        let key = match lanes {
            Lanes::Partition => None,
            Lanes::Key if self.falls_back_to_partition(delivery) => self.key(delivery),
            Lanes::Key => Some(self.key(delivery)?),
            Lanes::None => return None,
        };
        Some(LaneId {
            source: Arc::clone(position.source()),
            partition: position.partition(),
            key: key.cloned(),
        })
    }
}

/// Returns a hash of the key that `delivery` would have in a partition under `order_by_key`.
pub(in crate::worker) fn key_hash(delivery: &Delivery) -> Option<u64> {
    OrderRule::KeyOrPartition.key(delivery).map(|key| xxh3_64(key))
}
