//! [`Lanes`], the setting that decides which deliveries are processed in order.

use std::sync::Arc;

use bytes::Bytes;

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
    /// are unordered.
    Key,
    /// No ordering: all messages can run concurrently.
    None,
}

/// Identifies a lane by its topic or queue, its partition, and, for [`Lanes::Key`], its record key.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct LaneId(Arc<str>, Option<i32>, Option<Bytes>);

impl LaneId {
    /// Returns the lane of a run of entries from the store's queue. No broker has a source without a name.
    pub(super) fn of_run(number: u64) -> Self {
        Self(Arc::default(), None, Some(Bytes::copy_from_slice(&number.to_be_bytes())))
    }
}

impl Lanes {
    /// Returns the lane of `delivery`, or `None` if it is unordered.
    pub(crate) fn lane_id(self, delivery: &Delivery) -> Option<LaneId> {
        let position: &Position = delivery.position();
        let lane = |key| LaneId(Arc::clone(position.source()), position.partition(), key);
        match self {
            Self::Partition => Some(lane(None)),
            Self::Key => delivery.ordering_key().map(|key| lane(Some(key.clone()))),
            Self::None => None,
        }
    }
}
