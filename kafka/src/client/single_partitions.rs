//! Finds out which topics have one partition, whose records without a key are then in a known order.

use std::cell::RefCell;
use std::collections::HashMap;
use std::time::Duration;

use rdkafka::consumer::{BaseConsumer, Consumer};

use crate::client::context::GroupContext;
use crate::source::Epoch;

/// How long the poll thread may block, once for each assignment of a topic.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The result for each topic, with the epoch of its first partition at that time.
#[derive(Default)]
pub(crate) struct SinglePartitions(RefCell<HashMap<String, (Epoch, bool)>>);

impl SinglePartitions {
    /// Returns whether `topic` has only one partition. Without a response it does, because that keeps the order.
    pub(crate) fn contains(&self, consumer: &BaseConsumer<GroupContext>, topic: &str) -> bool {
        let epoch = {
            let ledger = &consumer.context().state().ledger;
            ledger
                .get(topic, 0)
                .filter(|_| ledger.assigned_count(topic) == 1)
                .map(|partition| partition.epoch)
        };
        let Some(epoch) = epoch else { return false };
        if let Some(&(_, is_single)) = self.0.borrow().get(topic).filter(|(known, _)| *known == epoch) {
            return is_single;
        }
        let metadata = consumer.fetch_metadata(Some(topic), TIMEOUT).ok();
        let is_single =
            metadata.iter().flat_map(|all| all.topics()).all(|topic| topic.partitions().len() <= 1);
        self.0.borrow_mut().insert(topic.to_owned(), (epoch, is_single));
        is_single
    }
}
