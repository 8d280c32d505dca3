//! Validates the committed offset of a newly assigned partition before any of its messages is dispatched.
//!
//! The offset may belong to a deleted topic of the same name: see `topic_ids`. It may also be ahead of the store: see
//! `store_position`.

use std::sync::Arc;
use std::time::Duration;

use einmal::__private::{GroupOffset, Rewind};

use crate::client::commit::CommitJob;
use crate::client::state::{ConsumerState, RestartReason, now};
use crate::offsets::partition::{Partition, StartCheck};
use crate::source::{Epoch, TopicPartition};

/// The delay before a failed lookup or seek is repeated.
pub(super) const RETRY_AFTER: Duration = Duration::from_millis(500);

impl Partition {
    /// Has the worker compare `commit` with the store's position in `log`.
    fn request_check(
        &mut self,
        rewind: &Rewind,
        log: &str,
        commit: Option<GroupOffset>,
        starts_at_beginning: bool,
    ) {
        let tracked =
            self.tracked.get_or_insert_with(|| rewind.track(&self.tp.topic, log, self.tp.partition));
        tracked.check(commit, self.history.settled_end(), starts_at_beginning);
    }
}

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
        for partition in self.ledger.iter_mut() {
            let topic = &*partition.tp.topic;
            partition.start = match &partition.start {
                StartCheck::Unchecked { retry_at } if now >= *retry_at => {
                    lookups.push((partition.tp.clone(), partition.epoch));
                    StartCheck::LookingUp
                }
                StartCheck::Found(None) if self.lost_offsets.is_checking(topic, now) => continue,
                StartCheck::Found(found) => {
                    let metadata = found.as_ref().map(|(_, metadata)| metadata.as_str());
                    let own = metadata.and_then(|metadata| self.topic_ids.read(metadata));
                    // The client logs the topic's ID before the first message arrives, unless the broker has none.
                    let needs_id = own.is_none_or(|own| own.topic_id.is_some()) && partition.is_new();
                    if needs_id && !self.topic_ids.is_known(topic) {
                        continue;
                    }
                    self.log_check.expects_topic_ids |= own.is_some_and(|own| own.topic_id.is_some());
                    if self.topic_ids.must_rewind(topic, metadata) {
                        StartCheck::Rewind { retry_at: now }
                    } else {
                        let topic_id = own.map_or(self.topic_ids.id(topic), |own| own.topic_id);
                        let commit = found.as_ref().map(|(offset, _)| GroupOffset {
                            offset: *offset,
                            is_own: own.is_some(),
                            record: own.and_then(|own| own.record),
                        });
                        let log = self.topic_ids.log_name(topic, topic_id).into_owned();
                        partition.request_check(&self.rewind, &log, commit, self.starts_at_beginning);
                        StartCheck::Comparing
                    }
                }
                StartCheck::Reset => {
                    let log = self.topic_ids.log_name(topic, self.topic_ids.id(topic));
                    partition.request_check(&self.rewind, &log, None, /* starts_at_beginning */ false);
                    StartCheck::Comparing
                }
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
        self.ledger.restart_epoch(topic, *partition, StartCheck::Reset);
    }
}
