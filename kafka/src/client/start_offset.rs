//! Validates the committed offset of a newly assigned partition before any of its messages is dispatched.
//!
//! The offset may belong to a deleted topic of the same name: see `topic_ids`. It may also be ahead of the store: see
//! `store_position`.

use std::sync::Arc;
use std::time::Duration;

use crate::client::commit::CommitJob;
use crate::client::state::{ConsumerState, RestartReason, now};
use crate::client::store_position::Start;
use crate::offsets::partition::StartCheck;
use crate::source::{Epoch, TopicPartition};

/// The delay before a failed lookup or seek is repeated.
const RETRY_AFTER: Duration = Duration::from_millis(500);

impl ConsumerState {
    /// Records a topic's ID. If the topic was recreated, revokes its partitions and requests a new client. The old
    /// client keeps the positions and leader epochs of the deleted topic, and ignores the lower epochs of the new
    /// one.
    pub(crate) fn observe_topic_id(&mut self, topic: &str, id: &str) {
        self.deployment.observe_log(topic, id);
        if !self.topic_ids.observe(topic, id) {
            return;
        }
        tracing::warn!(
            topic,
            id,
            "topic {topic} was deleted and recreated, or the brokers' address now leads to another cluster, such as \
             a mirror. If the topic was recreated, its unprocessed messages are gone. The consumer rejoins its \
             group and reads the new topic from the start"
        );
        self.lost_offsets.observe_recreation(topic, self.topic_ids.cluster.as_deref());
        let partitions: Vec<_> = self.ledger.all().into_iter().filter(|(name, _)| name == topic).collect();
        self.revoke(&partitions, /* lost */ true);
        self.restart = Some(RestartReason::TopicRecreated);
    }

    /// Advances the [`StartCheck`] of each partition, and returns the partitions that the client must now seek to
    /// their start.
    pub(crate) fn check_start_offsets(&mut self, now: Duration) -> Vec<Arc<TopicPartition>> {
        let mut lookups = Vec::new();
        let mut rewinds = Vec::new();
        let mut starts = Vec::new();
        for partition in self.ledger.iter_mut() {
            let topic = &*partition.tp.topic;
            // The client logs the topic's ID before the first message arrives, unless the broker has no topic IDs.
            let can_compare = || self.topic_ids.is_known(topic) || !partition.is_new();
            partition.start = match &partition.start {
                StartCheck::Unchecked { retry_at } if now >= *retry_at => {
                    lookups.push((partition.tp.clone(), partition.epoch));
                    StartCheck::LookingUp
                }
                StartCheck::Found(None) if self.lost_offsets.is_checking(topic, now) => continue,
                StartCheck::Found(found) if can_compare() => {
                    let metadata = found.as_ref().map(|(_, metadata)| metadata.as_str());
                    let own = metadata.and_then(|metadata| self.topic_ids.read(metadata));
                    self.log_check.expects_topic_ids |= own.is_some();
                    if self.topic_ids.must_rewind(topic, metadata) {
                        StartCheck::Rewind { retry_at: now }
                    } else {
                        starts.push(Start {
                            tp: partition.tp.clone(),
                            epoch: partition.epoch,
                            committed: found.as_ref().map(|(offset, _)| *offset),
                            own_log: own.map(|(_, log)| log.to_owned()),
                            named: own.and_then(|(named, _)| named),
                        });
                        StartCheck::Comparing
                    }
                }
                StartCheck::Committing if !partition.has_uncommitted() => StartCheck::Checked,
                StartCheck::Rewind { retry_at } if now >= *retry_at => {
                    rewinds.push(partition.tp.clone());
                    StartCheck::Rewind { retry_at: now + RETRY_AFTER }
                }
                _ => continue,
            };
        }
        if let Some(committer) = self.committer.as_ref().filter(|_| !lookups.is_empty()) {
            let _ = committer.send(CommitJob::LookUp(lookups));
        }
        self.compare_with_store(starts);
        rewinds
    }

    /// Records the result of a lookup: the committed offset and its metadata, if the partition has one.
    pub(crate) fn looked_up(
        &mut self,
        tp: &TopicPartition,
        epoch: Epoch,
        result: Result<Option<(i64, String)>, ()>,
    ) {
        let offset = result.as_ref().ok().and_then(|found| Some(found.as_ref()?.0));
        if let Some(partition) = self.ledger.live(tp, epoch) {
            let cluster = self.topic_ids.cluster.as_deref();
            match &result {
                Ok(Some(_)) => self.lost_offsets.observe_offset(&tp.topic, cluster),
                Ok(None) => self.lost_offsets.observe_no_offset(&tp.topic, cluster),
                Err(()) => {}
            }
            partition.set_start_offset(offset);
            partition.start =
                result.map_or(StartCheck::Unchecked { retry_at: now() + RETRY_AFTER }, StartCheck::Found);
        }
    }

    /// Discards the messages that were fetched before the partition was rewound to its start.
    pub(crate) fn rewound(&mut self, tp: &TopicPartition) {
        let TopicPartition { topic, partition } = tp;
        tracing::warn!(
            topic = &**topic,
            partition,
            "{tp} is read from its start, because the topic was recreated or the cluster has changed, and the group \
             has no offset for the new topic"
        );
        self.ledger.restart_epoch(topic, *partition, StartCheck::Checked);
    }
}
