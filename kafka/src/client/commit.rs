//! The commit thread, which commits offsets, and looks up committed offsets, the starts of logs and the cluster's ID.
//!
//! Commits are synchronous, because the client does not report the result of an asynchronous commit (rdkafka
//! calls `commit_callback` only for automatic commits: fede1024/rust-rdkafka#856). A synchronous commit can block for
//! as long as the broker is unavailable, so it can't run on the poll thread. Only one commit is in flight at a time,
//! so that an older commit can't be retried after a newer one.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender};
use std::time::Duration;

use einmal::__private::CommitRecord;
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer};
use rdkafka::error::{KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::topic_partition_list::TopicPartitionListElem;
use rdkafka::{Offset, TopicPartitionList};
use tokio_util::sync::CancellationToken;

use crate::client::context::{GroupContext, code};
use crate::client::probe::offset_in;
use crate::client::survey::{self, SurveyRequest};
use crate::offsets::NextOffset;
use crate::source::{Command, Epoch, TopicPartition};

pub(crate) const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) enum CommitJob {
    Commit(Vec<OffsetCommit>),
    LookUp(Vec<(Arc<TopicPartition>, Epoch)>),
    LookUpLogStart(Vec<(Arc<TopicPartition>, Epoch)>),
    Survey(SurveyRequest),
}

/// The offset to commit for one partition.
#[derive(Clone, Debug)]
pub(crate) struct OffsetCommit {
    pub(crate) tp: Arc<TopicPartition>,
    pub(crate) epoch: Epoch,
    pub(crate) next: NextOffset,
    pub(crate) record: Option<CommitRecord>,
    /// The commit metadata, which has the ID of the offset's topic, and `record`.
    pub(crate) metadata: Option<String>,
    /// Cancelled when this assignment of the partition has ended. The offset must not be committed after that.
    pub(crate) ended: CancellationToken,
}

/// Runs `jobs` until their sender is dropped.
pub(crate) fn run(
    consumer: &BaseConsumer<GroupContext>,
    jobs: &Receiver<CommitJob>,
    results: &Sender<Command>,
) {
    let mut knows_cluster = false;
    while let Ok(first) = jobs.recv() {
        // Batch all queued jobs. Of two commits for one partition, only the later one is sent.
        let mut latest_commits = BTreeMap::new();
        let mut lookups = Vec::new();
        let mut log_starts = Vec::new();
        for job in std::iter::once(first).chain(jobs.try_iter()) {
            match job {
                CommitJob::Commit(due) => {
                    latest_commits.extend(due.into_iter().map(|entry| (entry.tp.clone(), entry)))
                }
                CommitJob::LookUp(partitions) => lookups.extend(partitions),
                CommitJob::LookUpLogStart(partitions) => log_starts.extend(partitions),
                CommitJob::Survey(request) => {
                    _ = results.send(Command::Surveyed(survey::run(consumer, &request)))
                }
            }
        }
        commit(consumer, latest_commits.into_values().collect(), results);
        look_up_log_starts(consumer, log_starts, results);
        if lookups.is_empty() {
            continue;
        }
        // Fetch the cluster's ID now. A client that was assigned partitions already has the cluster's metadata.
        if !knows_cluster && let Some(cluster) = consumer.client().fetch_cluster_id(LOOKUP_TIMEOUT) {
            knows_cluster = results.send(Command::Cluster(cluster)).is_ok();
        }
        look_up(consumer, lookups, results);
    }
}

fn look_up(
    consumer: &BaseConsumer<GroupContext>,
    lookups: Vec<(Arc<TopicPartition>, Epoch)>,
    results: &Sender<Command>,
) {
    let mut list = TopicPartitionList::with_capacity(lookups.len());
    for tp in lookups.iter().map(|(tp, _)| tp).collect::<BTreeSet<_>>() {
        list.add_partition(&tp.topic, tp.partition);
    }
    let committed = consumer.committed_offsets(list, LOOKUP_TIMEOUT);
    let committed =
        committed.inspect_err(|error| tracing::debug!(%error, "committed offsets could not be read"));
    for (tp, epoch) in lookups {
        let found = committed.as_ref().ok().and_then(|list| list.find_partition(&tp.topic, tp.partition));
        let result =
            found.filter(|found| found.error().is_ok()).ok_or(()).map(|found| committed_offset(&found));
        let _ = results.send(Command::LookedUp { tp, epoch, result });
    }
}

fn look_up_log_starts(
    consumer: &BaseConsumer<GroupContext>,
    lookups: Vec<(Arc<TopicPartition>, Epoch)>,
    results: &Sender<Command>,
) {
    if lookups.is_empty() {
        return;
    }
    let mut list = TopicPartitionList::with_capacity(lookups.len());
    for tp in lookups.iter().map(|(tp, _)| tp).collect::<BTreeSet<_>>() {
        list.add_partition(&tp.topic, tp.partition);
    }
    let found = list.set_all_offsets(Offset::Beginning);
    let found = found.and_then(|()| consumer.offsets_for_times(list, LOOKUP_TIMEOUT));
    let found =
        found.inspect_err(|error| tracing::debug!(%error, "the starts of logs could not be read")).ok();
    for (tp, epoch) in lookups {
        let offset = found.as_ref().and_then(|list| offset_in(list, &tp.topic, tp.partition));
        let _ = results.send(Command::LogStart { tp, epoch, offset });
    }
}

/// Returns the offset and its metadata, if the partition has one.
pub(crate) fn committed_offset(element: &TopicPartitionListElem<'_>) -> Option<(i64, String)> {
    let Offset::Offset(offset) = element.offset() else { return None };
    // rdkafka panics on metadata that is not UTF-8, which another client may have committed.
    Some((offset, catch_unwind(AssertUnwindSafe(|| element.metadata().to_owned())).unwrap_or_default()))
}

fn commit(consumer: &BaseConsumer<GroupContext>, mut due: Vec<OffsetCommit>, results: &Sender<Command>) {
    due.retain(|entry| !entry.ended.is_cancelled());
    let result = send(consumer, &due).map_err(|error| code(&error));
    match result {
        // The client does not report which partition caused the error, so commit each partition separately.
        Err(code) if due.len() > 1 && is_partition_error(code) => {
            for entry in due {
                commit(consumer, vec![entry], results);
            }
        }
        result => {
            let error = result.err();
            for OffsetCommit { tp, epoch, next, record, .. } in due {
                let _ = results.send(Command::Committed { tp, epoch, next, record, error });
            }
        }
    }
}

/// Commits an explicit list of offsets. Without a list, the client would commit the offsets that it has fetched.
fn send(consumer: &BaseConsumer<GroupContext>, due: &[OffsetCommit]) -> KafkaResult<()> {
    let mut list = TopicPartitionList::with_capacity(due.len());
    for OffsetCommit { tp, next, metadata, .. } in due {
        let mut element = list.add_partition(&tp.topic, tp.partition);
        element.set_offset(Offset::Offset(next.get()))?;
        if let Some(metadata) = metadata {
            element.set_metadata(metadata);
        }
    }
    if list.count() == 0 { Ok(()) } else { consumer.commit(&list, CommitMode::Sync) }
}

fn is_partition_error(code: Code) -> bool {
    matches!(
        code,
        Code::TopicAuthorizationFailed
            | Code::UnknownTopicOrPartition
            | Code::OffsetMetadataTooLarge
            | Code::InvalidCommitOffsetSize
    )
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;
    use std::sync::mpsc::channel;

    use einmal::__private::quota::Amount;
    use einmal::worker::HealthCell;
    use rdkafka::ClientConfig;
    use rdkafka::mocking::MockCluster;

    use super::*;
    use crate::client::state::ConsumerState;
    use crate::config::KafkaConfig;
    use crate::offsets::OffsetTracker;
    use crate::offsets::ledger::Ledger;
    use crate::source::{AckSender, DeliveryQueue};

    fn due(partition: i32, ended: bool) -> OffsetCommit {
        let mut tracker = OffsetTracker::default();
        tracker.received(4);
        tracker.settle(4);
        let tp = Arc::new(TopicPartition { topic: Arc::from("topic"), partition });
        let due = OffsetCommit {
            tp,
            epoch: Epoch(1),
            next: tracker.due().unwrap(),
            record: None,
            metadata: None,
            ended: CancellationToken::new(),
        };
        if ended {
            due.ended.cancel();
        }
        due
    }

    /// A commit can be queued while the group assigns the partition to another member and then back. The broker would
    /// accept the stale commit, and the offset would go backwards.
    #[test]
    fn queued_commit_is_dropped_when_its_epoch_ends() {
        let cluster = MockCluster::new(1).unwrap();
        cluster.create_topic("topic", 2, 1).unwrap();
        let mut client = ClientConfig::new();
        client.set("bootstrap.servers", cluster.bootstrap_servers()).set("group.id", "group");
        let config = KafkaConfig::builder(client).topics(["topic"]).build().unwrap();
        let (commands, received) = channel();
        let (committer, jobs) = channel();
        let any = Amount { messages: 1, bytes: 1 };
        let state = ConsumerState::new(
            Ledger::new(AckSender::new(commands.clone()), None, any),
            Arc::new(DeliveryQueue::new(1, 1)),
            &config,
            received,
            HealthCell::default(),
        );
        let context = GroupContext::new(Arc::new(Mutex::new(state)), &config);
        let consumer: BaseConsumer<GroupContext> = config.client.create_with_context(context).unwrap();
        committer.send(CommitJob::Commit(vec![due(0, true), due(1, false)])).unwrap();
        drop(committer);
        run(&consumer, &jobs, &commands);

        let mut list = TopicPartitionList::new();
        list.add_partition_range("topic", 0, 1);
        let committed = consumer.committed_offsets(list, std::time::Duration::from_secs(30)).unwrap();
        let offsets: Vec<_> = committed.elements().iter().map(|element| element.offset()).collect();
        assert_eq!(offsets, [Offset::Invalid, Offset::Offset(5)]);
    }
}
