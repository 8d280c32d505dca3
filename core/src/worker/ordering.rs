//! Which deliveries are processed in order.

use std::sync::Arc;

use bytes::Bytes;

use crate::message::delivery::{Delivery, Position};

/// What is processed in order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Lanes {
    /// Each partition (or queue) on its own: all of its messages, one after the other. The default.
    #[default]
    Partition,
    /// The messages of each record key. Messages without a key need no order.
    Key,
    /// Nothing: all messages at once.
    None,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct LaneId(Arc<str>, Option<i32>, Option<Bytes>);

impl Lanes {
    /// The lane of `delivery`; `None` when it needs no order.
    pub(crate) fn lane_id(self, delivery: &Delivery) -> Option<LaneId> {
        let position: &Position = delivery.position();
        let lane = |key| LaneId(Arc::clone(position.source()), position.partition(), key);
        match self {
            Self::Partition => Some(lane(None)),
            Self::Key => delivery.key().map(|key| lane(Some(key.clone()))),
            Self::None => None,
        }
    }
}
