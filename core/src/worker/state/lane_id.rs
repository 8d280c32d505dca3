//! [`LaneId`], which identifies a lane within a worker.

use std::sync::Arc;

use crate::flow::ordering::LaneKind;
use crate::message::delivery::Position;

/// Identifies a lane.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(in crate::worker) enum LaneId {
    /// A run of entries from the store's queue, by its number.
    Run(u64),
    /// A broker's partition or queue, or one key in it.
    Broker { source: Arc<str>, partition: Option<i32>, key_hash: Option<u64> },
}

impl LaneId {
    /// Returns the lane of the message at `position`, or `None` if that is unordered.
    pub(in crate::worker) fn new(kind: LaneKind, position: &Position) -> Option<Self> {
        match kind {
            LaneKind::None => None,
            LaneKind::Partition => Some(Self::at_broker(position, None)),
            LaneKind::Key(hash) => Some(Self::at_broker(position, Some(hash))),
            LaneKind::Run(number) => Some(Self::Run(number)),
        }
    }

    fn at_broker(position: &Position, key_hash: Option<u64>) -> Self {
        Self::Broker { source: Arc::clone(position.source()), partition: position.partition(), key_hash }
    }

    pub(in crate::worker) const fn is_from_broker(&self) -> bool {
        matches!(self, Self::Broker { .. })
    }

    pub(in crate::worker) const fn is_record_key(&self) -> bool {
        matches!(self, Self::Broker { key_hash: Some(_), .. })
    }

    /// Returns the lane of this key's whole partition or queue. Any other lane is returned as it is.
    pub(in crate::worker) fn partition(&self) -> Self {
        let mut lane = self.clone();
        if let Self::Broker { key_hash, .. } = &mut lane {
            *key_hash = None;
        }
        lane
    }
}
