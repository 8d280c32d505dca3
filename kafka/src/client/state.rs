//! The state of the poll thread (assigned partitions, health, and the channels to the helper threads), and how it
//! handles commands, assignments, revocations and commit results.
//!
//! Only the poll thread uses it, in its loop and in the callbacks that the client runs during a poll.

use std::collections::HashSet;
use std::sync::mpsc::{Receiver, Sender};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use einmal::__private::{Deployment, Rewind, log_repeated};
use einmal::worker::HealthCell;
use einmal::{Clock, SystemClock};
use rdkafka::error::RDKafkaErrorCode as Code;
use tokio_util::sync::CancellationToken;

use crate::client::commit::{CommitJob, OffsetCommit};
use crate::client::health::ClientHealth;
use crate::client::log_check::LogCheck;
use crate::client::lost_offsets::LostOffsets;
use crate::client::membership::Membership;
use crate::client::metadata::{self, MetadataRequest};
use crate::client::probe;
use crate::client::resets::Reset;
use crate::client::stalls::Stalls;
use crate::client::subscription::SubscriptionCheck;
use crate::client::survey::PendingJoin;
use crate::client::throttles::Throttles;
use crate::client::topic_ids::TopicIds;
use crate::client::topics::TopicEvent;
use crate::config::{KafkaConfig, Limits, protocol};
use crate::names;
use crate::offsets::NextOffset;
use crate::offsets::ledger::{Ledger, PartitionList};
use crate::offsets::partition::StartCheck;
use crate::source::{Command, DeliveryQueue, Epoch, TopicPartition};

/// The delay after a failed commit.
const COMMIT_RETRY_DELAY: Duration = Duration::from_millis(500);
/// The commit retry delay after the broker responds that this member does not own the partition. Either a revocation
/// is about to arrive, or the client has just rejoined and the next commit carries its new generation.
const COMMIT_RETRY_DELAY_IF_LOST: Duration = Duration::from_secs(1);
/// How often the thread checks for settled deliveries while any are in flight. A single settle does not wake it.
pub(crate) const SETTLE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How long a revocation waits for the final commit.
const FINAL_COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The pause after each attempt at the final commit that a rebalance rejects.
const FINAL_COMMIT_RETRY_DELAYS: [Duration; 3] =
    [Duration::from_millis(50), Duration::from_millis(200), Duration::ZERO];

/// Why the client must be replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RestartReason {
    TopicRecreated,
    JoinLost,
    JoinRefused,
    SessionLost,
    Fenced,
    Stalled,
}

impl RestartReason {
    pub(crate) const fn label(self) -> &'static str {
        match self {
            Self::TopicRecreated => "topic_recreated",
            Self::JoinLost => "join_lost",
            Self::JoinRefused => "join_refused",
            Self::SessionLost => "session_lost",
            Self::Fenced => "fenced",
            Self::Stalled => "stalled",
        }
    }
}

pub(crate) fn now() -> Duration {
    // The broker's deadlines run in real time, so a test's manual clock must not be used here.
    SystemClock.monotonic()
}

pub(crate) fn lock(state: &Mutex<ConsumerState>) -> MutexGuard<'_, ConsumerState> {
    // A panic ends the poll loop. All that remains is to release the partitions, which is safe in any state.
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

#[derive(Debug)]
pub(crate) struct ConsumerState {
    pub(crate) ledger: Ledger,
    pub(crate) queue: Arc<DeliveryQueue>,
    pub(crate) limits: Limits,
    commands: Receiver<Command>,
    /// The channel to the commit thread, which ends when this sender is dropped.
    pub(crate) committer: Option<Sender<CommitJob>>,
    pub(crate) health: HealthCell,
    pub(crate) deployment: Arc<Deployment>,
    pub(crate) group: Arc<str>,
    /// A broker that takes longer to respond to a fetch counts as unresponsive.
    pub(crate) fetch_timeout: Duration,
    pub(crate) membership: Membership,
    pub(crate) stalls: Stalls,
    pub(crate) throttles: Throttles,
    pub(crate) subscription: SubscriptionCheck,
    pub(crate) pending_join: Option<PendingJoin>,
    pub(crate) topic_ids: TopicIds,
    pub(crate) lost_offsets: LostOffsets,
    pub(crate) rewind: Rewind,
    /// Whether a partition without an offset starts at its beginning.
    pub(crate) starts_at_beginning: bool,
    pub(crate) log_check: LogCheck,
    /// Set when the client must be replaced.
    pub(crate) restart: Option<RestartReason>,
    /// Whether dispatching has stopped for shutdown.
    pub(crate) stopping: bool,
    /// Cancelled when the poll loop has ended, so that the helper threads stop waiting for a connection.
    pub(crate) stopped: CancellationToken,
    /// The deadline for closing, once closing was requested.
    pub(crate) close_by: Option<Duration>,
    /// The health issues that come from the client's errors.
    pub(crate) client_health: ClientHealth,
    /// The channel to the thread that inspects topics, which ends when this sender is dropped.
    pub(crate) topics: Option<Sender<TopicEvent>>,
    /// The channel to the metadata thread, which ends when this sender is dropped.
    pub(crate) metadata_thread: Option<Sender<MetadataRequest>>,
    /// Whether a metadata request is in flight.
    pub(crate) metadata_pending: bool,
    /// The channel to the probe thread, which ends when this sender is dropped.
    pub(crate) prober: Option<Sender<probe::Request>>,
    /// Whether a probe request is in flight.
    pub(crate) probing: bool,
    /// Whether a commit failed with `RebalanceInProgress` or `StaleMemberEpoch`.
    commit_hit_rebalance: bool,
}

impl ConsumerState {
    pub(crate) fn new(
        ledger: Ledger,
        queue: Arc<DeliveryQueue>,
        config: &KafkaConfig,
        commands: Receiver<Command>,
        health: HealthCell,
    ) -> Self {
        let client_health = ClientHealth::new(health.clone(), config.topics.clone());
        Self {
            ledger,
            queue,
            limits: config.limits,
            commands,
            committer: None,
            deployment: Arc::default(),
            group: config.group.as_str().into(),
            fetch_timeout: metadata::response_timeout(&config.client),
            membership: Membership::new(health.clone(), &config.group, config.session_timeout, now()),
            stalls: Stalls::default(),
            throttles: Throttles::default(),
            subscription: SubscriptionCheck::new(config),
            topic_ids: TopicIds::new(config.requires_committed_offset()),
            pending_join: None,
            lost_offsets: LostOffsets::default(),
            rewind: Rewind::default(),
            starts_at_beginning: !config.resets_to_end() && !config.requires_committed_offset(),
            log_check: LogCheck::new(protocol::is_consumer(&config.client)),
            restart: None,
            health,
            stopping: false,
            stopped: CancellationToken::new(),
            close_by: None,
            client_health,
            topics: None,
            metadata_thread: None,
            metadata_pending: false,
            prober: None,
            probing: false,
            commit_hit_rebalance: false,
        }
    }

    /// Processes all pending commands, waiting at most `wait` for the first, and then records the settled deliveries.
    pub(crate) fn process_commands(&mut self, wait: Duration) {
        // The channel can't be disconnected, because the ledger holds a sender for its acks.
        let mut next = self.commands.recv_timeout(wait).ok();
        while let Some(command) = next {
            match command {
                Command::Dropped(reference) => self.ledger.dropped(&reference, now(), self.limits.drain),
                Command::Offloaded(reference) => self.ledger.offloaded(&reference),
                Command::Refetch(reference, reply) => self.ledger.refetch(&reference, reply),
                Command::Committed { tp, epoch, next, record, error } => {
                    if error.is_none() {
                        self.confirm_commit(&tp, epoch, next.get(), record);
                    }
                    self.committed(&tp, epoch, next, error);
                }
                Command::Surveyed(sources) => self.surveyed(sources),
                Command::Metadata { is_reachable, found_topics } => {
                    self.metadata_pending = false;
                    if is_reachable {
                        self.client_health.observe_success();
                    }
                    found_topics
                        .iter()
                        .for_each(|topic| self.client_health.observe_topic_exists(topic, now()));
                }
                Command::LookedUp { tp, epoch, result } => self.looked_up(&tp, epoch, result),
                Command::LogStart { tp, epoch, offset } => self.found_log_start(&tp, epoch, offset),
                Command::Cluster(cluster) => self.topic_ids.cluster = Some(cluster),
                Command::Probed(response) => self.probed(response),
                Command::CapacityFreed | Command::Poll => {}
                Command::StopIntake => self.stopping = true,
                Command::Close(timeout) => {
                    self.stopping = true;
                    self.close_by.get_or_insert(now().saturating_add(timeout));
                }
            }
            next = self.commands.try_recv().ok();
        }
        self.ledger.apply_settled();
        self.stopping |= self.queue.is_abandoned();
    }

    /// Moves waiting messages to the delivery queue, as far as there is capacity.
    pub(crate) fn dispatch(&mut self) {
        if !self.stopping && self.restart.is_none() && !self.rewind.is_draining() {
            self.queue.fill(|capacity| self.ledger.dispatch(capacity));
        }
    }

    /// Drains and releases `partitions`. If they are `lost`, another member may own them already, so nothing is
    /// committed.
    pub(crate) fn revoke(&mut self, partitions: &PartitionList, lost: bool) {
        // Let running handlers finish even if the partitions are lost. They hold their claims, and their messages
        // would run again if they were interrupted.
        self.drain(partitions);
        if !lost {
            self.final_commit(partitions);
        }
        self.end(partitions);
        self.stalls.reset();
    }

    /// Stops dispatching `partitions`, and waits up to the drain timeout for their deliveries in flight.
    pub(crate) fn drain(&mut self, partitions: &PartitionList) {
        let drain_deadline = now().saturating_add(self.limits.drain);
        let until = self.close_by.map_or(drain_deadline, |close_by| close_by.min(drain_deadline));
        self.stop_dispatch(partitions);
        self.process_commands(Duration::ZERO);
        while self.ledger.in_flight(partitions) > 0 {
            let left = until.saturating_sub(now());
            if left.is_zero() {
                let in_flight = self.ledger.in_flight(partitions);
                tracing::warn!(
                    out = in_flight,
                    "deliveries in flight did not finish within the drain timeout and are cancelled"
                );
                return;
            }
            self.process_commands(left.min(SETTLE_POLL_INTERVAL));
        }
    }

    /// Stops dispatching `partitions`, and removes their deliveries that the worker has not yet taken from the queue.
    pub(crate) fn stop_dispatch(&mut self, partitions: &PartitionList) {
        self.ledger.close(partitions);
        let stopped: HashSet<(&str, i32)> =
            partitions.iter().map(|(topic, number)| (&**topic, *number)).collect();
        self.queue.remove_if(|position| {
            position.partition().is_some_and(|number| stopped.contains(&(&**position.source(), number)))
        });
    }

    fn end(&mut self, partitions: &PartitionList) {
        for (topic, number) in partitions {
            self.ledger.end(topic, *number);
        }
        self.update_assigned_gauge();
    }

    pub(crate) fn assign(&mut self, partitions: &PartitionList) {
        for (topic, number) in partitions {
            self.ledger.assign(topic, *number, StartCheck::Unchecked { retry_at: Duration::ZERO });
        }
        self.membership.joined(now());
        self.client_health.assigned(partitions.iter().map(|(topic, _)| topic));
        self.inspect_topics(partitions.iter().map(|(topic, _)| topic));
        self.update_assigned_gauge();
        self.client_health.observe_success();
    }

    /// Requests a check of these topics' settings. Each topic is checked only once.
    pub(crate) fn inspect_topics<'a>(&self, topics: impl Iterator<Item = &'a String>) {
        if let Some(topics_thread) = &self.topics {
            for topic in topics.collect::<HashSet<_>>() {
                let _ = topics_thread.send(TopicEvent::Topic(topic.clone()));
            }
        }
    }

    /// Counts an offset reset, and asks the topics thread to log it.
    pub(crate) fn reset(&self, reset: Reset) {
        metrics::counter!(names::OFFSET_RESETS).increment(1);
        if let Some(topics_thread) = &self.topics {
            let _ = topics_thread.send(TopicEvent::Reset(reset));
        }
    }

    #[allow(clippy::cast_precision_loss, reason = "a count of partitions")]
    fn update_assigned_gauge(&self) {
        metrics::gauge!(names::ASSIGNED).set(self.ledger.iter().count() as f64);
    }

    /// Sends the commits that are due to the commit thread.
    pub(crate) fn commit(&mut self) {
        self.request_record_commits();
        let due = self.ledger.commit(now(), self.limits.commit_every);
        self.send(due);
    }

    /// Commits the settled offsets of `partitions`, and waits for the result with a timeout.
    fn final_commit(&mut self, partitions: &PartitionList) {
        let until = now().saturating_add(FINAL_COMMIT_TIMEOUT);
        let until = self.close_by.map_or(until, |close_by| close_by.min(until));
        for pause in FINAL_COMMIT_RETRY_DELAYS {
            self.commit_hit_rebalance = false;
            let due = self.ledger.final_commit(partitions, now());
            self.send(due);
            while self.ledger.is_committing(partitions) {
                let left = until.saturating_sub(now());
                if left.is_zero() {
                    tracing::warn!("the final commit for revoked partitions timed out");
                    return;
                }
                self.process_commands(left);
            }
            // A rebalancing group accepts commits again once all members know their assignment. The group waits for
            // this member, so the partitions have no new owner yet. A stale epoch is updated by the next heartbeat.
            if !self.commit_hit_rebalance {
                return;
            }
            let pause_end = now() + pause;
            while now() < pause_end {
                self.process_commands(pause_end.saturating_sub(now()));
            }
        }
    }

    fn send(&mut self, mut due: Vec<OffsetCommit>) {
        for entry in &mut due {
            entry.record = self.record_for(entry);
            entry.metadata = self.topic_ids.metadata(&entry.tp.topic, entry.record);
        }
        if let Some(committer) = self.committer.as_ref().filter(|_| !due.is_empty()) {
            let _ = committer.send(CommitJob::Commit(due));
        }
    }

    /// Records the result of the commit of `next`.
    fn committed(&mut self, tp: &TopicPartition, epoch: Epoch, next: NextOffset, error: Option<Code>) {
        let lost = error.is_some_and(is_ownership_lost);
        let retry_at = now() + if lost { COMMIT_RETRY_DELAY_IF_LOST } else { COMMIT_RETRY_DELAY };
        self.commit_hit_rebalance |=
            matches!(error, Some(Code::RebalanceInProgress | Code::StaleMemberEpoch));
        self.topic_ids.accepts_metadata &= error != Some(Code::OffsetMetadataTooLarge);
        self.ledger.committed(tp, epoch, next, error.is_none(), retry_at);
        let result = if error.is_none() {
            "ok"
        } else if lost {
            "lost"
        } else {
            "error"
        };
        metrics::counter!(names::COMMITS, "result" => result).increment(1);
        let Some(code) = error else {
            self.lost_offsets.observe_offset(&tp.topic, self.topic_ids.cluster.as_deref());
            return self.client_health.observe_success();
        };
        let topic = &*tp.topic;
        let partition = tp.partition;
        let next = next.get();
        if lost {
            tracing::debug!(topic, partition, next, %code, "a commit was rejected because the group has rebalanced");
        } else {
            log_repeated!(warn, format_args!("{topic} {code}");
                topic, partition, next, %code, "a commit failed and will be retried with the latest settled offset");
        }
    }

    /// Drops the rest of the current client's assignment, and stops the helper threads of its session.
    pub(crate) fn end_session(&mut self) {
        self.ledger.end_all();
        self.queue.remove_if(|_| true);
        self.update_assigned_gauge();
        (self.committer, self.metadata_thread, self.prober, self.restart) = (None, None, None, None);
    }

    /// Stops all helper threads by dropping their channels.
    pub(crate) fn stop_helper_threads(&mut self) {
        self.stopped.cancel();
        self.committer = None;
        self.topics = None;
        self.metadata_thread = None;
        self.prober = None;
    }
}

/// Returns whether a commit failed because this member no longer owns the partition, which is normal in a rebalance.
fn is_ownership_lost(code: Code) -> bool {
    matches!(
        code,
        Code::State
            | Code::AssignmentLost
            | Code::IllegalGeneration
            | Code::UnknownMemberId
            | Code::RebalanceInProgress
            | Code::FencedInstanceId
            | Code::FencedMemberEpoch
            | Code::StaleMemberEpoch
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_ownership_is_distinguished_from_other_commit_errors() {
        let lost = [
            Code::State,
            Code::AssignmentLost,
            Code::IllegalGeneration,
            Code::UnknownMemberId,
            Code::RebalanceInProgress,
            Code::FencedInstanceId,
            Code::FencedMemberEpoch,
            Code::StaleMemberEpoch,
        ];
        assert!(lost.into_iter().all(is_ownership_lost));
        let failed =
            [Code::NotCoordinator, Code::RequestTimedOut, Code::WaitingForCoordinator, Code::NoOffset];
        assert!(!failed.into_iter().any(is_ownership_lost));
    }
}
