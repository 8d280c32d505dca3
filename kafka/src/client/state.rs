//! What the thread that talks to the broker knows. Only that thread uses it: in its loop, and in the callbacks
//! that the client runs on it while it polls.

use std::collections::HashSet;
use std::sync::mpsc::{Receiver, Sender};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use einmal::worker::HealthCell;
use einmal::{Clock, SystemClock};
use rdkafka::error::RDKafkaErrorCode as Code;

use crate::client::ask::{self, Question};
use crate::client::commit::{Due, Job};
use crate::client::membership::Membership;
use crate::client::probe;
use crate::client::resets::Reset;
use crate::client::topic_ids::TopicIds;
use crate::client::topics::Told;
use crate::client::trouble::Troubles;
use crate::config::{KafkaConfig, Limits};
use crate::names;
use crate::offsets::NextOffset;
use crate::offsets::ledger::{Ledger, These};
use crate::offsets::partition::Start;
use crate::source::{Command, Epoch, Queue, TopicPartition};

/// After a failed commit the next one waits so long.
const COMMIT_AGAIN_AFTER: Duration = Duration::from_millis(500);
/// And so long when the broker says that the partition is not ours: either that is so, and a revocation is on
/// its way, or the client has just joined again, and the next commit carries its new generation.
const COMMIT_AGAIN_IF_LOST: Duration = Duration::from_secs(1);
/// Nothing says that a delivery is settled. As long as any is out, it is looked for this often.
pub(crate) const LOOK_EVERY: Duration = Duration::from_millis(10);

/// How long a partition that is taken away waits for its last commit.
const LAST_COMMIT_WITHIN: Duration = Duration::from_secs(5);

/// How long it pauses after each of its attempts, as long as the group refuses them because it forms anew.
const LAST_COMMIT_AGAIN: [Duration; 3] =
    [Duration::from_millis(50), Duration::from_millis(200), Duration::ZERO];

/// Why the client must be replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Restart {
    TopicRecreated,
    JoinLost,
}

impl Restart {
    pub(crate) const fn label(self) -> &'static str {
        match self {
            Self::TopicRecreated => "topic_recreated",
            Self::JoinLost => "join_lost",
        }
    }
}

pub(crate) fn now() -> Duration {
    // The broker's deadlines run in real time, whatever a test's clock says.
    SystemClock.monotonic()
}

pub(crate) fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    // A panic ends the thread's loop; what is left then is to give everything up, which any state allows.
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

#[derive(Debug)]
pub(crate) struct State {
    pub(crate) ledger: Ledger,
    pub(crate) queue: Arc<Queue>,
    pub(crate) limits: Limits,
    commands: Receiver<Command>,
    /// To the thread that commits, which ends when this is taken.
    pub(crate) committer: Option<Sender<Job>>,
    pub(crate) health: HealthCell,
    pub(crate) group: Arc<str>,
    /// A broker that takes longer to respond to a fetch counts as unresponsive.
    pub(crate) fetch_timeout: Duration,
    pub(crate) membership: Membership,
    pub(crate) topic_ids: TopicIds,
    pub(crate) restart: Option<Restart>,
    /// Nothing more is handed out.
    pub(crate) stopping: bool,
    /// When closing must have ended, once it has been asked for.
    pub(crate) close_by: Option<Duration>,
    /// What the client says is wrong.
    pub(crate) client: Troubles,
    /// To the thread that asks about topics, which ends when this is taken.
    pub(crate) topics: Option<Sender<Told>>,
    /// To the thread that asks the broker, which ends when this is taken.
    pub(crate) asker: Option<Sender<Question>>,
    /// It has not answered yet.
    pub(crate) asked: bool,
    /// To the probe's thread, which ends when this is taken.
    pub(crate) prober: Option<Sender<probe::Request>>,
    /// The probe has not responded yet.
    pub(crate) probing: bool,
    /// A commit was refused because the group forms anew.
    refused_meanwhile: bool,
}

impl State {
    pub(crate) fn new(
        ledger: Ledger,
        queue: Arc<Queue>,
        config: &KafkaConfig,
        commands: Receiver<Command>,
        health: HealthCell,
    ) -> Self {
        let client = Troubles::new(health.clone(), config.topics.clone());
        Self {
            ledger,
            queue,
            limits: config.limits,
            commands,
            committer: None,
            group: config.group.as_str().into(),
            fetch_timeout: ask::patience(&config.client),
            membership: Membership::new(health.clone(), &config.group, config.session_timeout, now()),
            topic_ids: TopicIds::new(config.needs_offset()),
            restart: None,
            health,
            stopping: false,
            close_by: None,
            client,
            topics: None,
            asker: None,
            asked: false,
            prober: None,
            probing: false,
            refused_meanwhile: false,
        }
    }

    /// Follows all commands there are, waiting at most `wait` for the first, and notes what is settled.
    pub(crate) fn follow(&mut self, wait: Duration) {
        // It can't be disconnected: the ledger holds a sender, for what it hands out.
        let mut next = self.commands.recv_timeout(wait).ok();
        while let Some(command) = next {
            match command {
                Command::Dropped(ticket) => self.ledger.dropped(&ticket, now(), self.limits.drain),
                Command::Committed { at, epoch, next, error } => self.committed(&at, epoch, next, error),
                Command::Told { works, there } => {
                    self.asked = false;
                    if works {
                        self.client.works();
                    }
                    there.iter().for_each(|topic| self.client.topic_is_there(topic, now()));
                }
                Command::LookedUp { at, epoch, result } => self.looked_up(&at, epoch, result),
                Command::Cluster(cluster) => self.topic_ids.cluster = Some(cluster),
                Command::Probed(response) => self.probed(response),
                Command::Room | Command::Poll => {}
                Command::StopIntake => self.stopping = true,
                Command::Close(budget) => {
                    self.stopping = true;
                    self.close_by.get_or_insert(now().saturating_add(budget));
                }
            }
            next = self.commands.try_recv().ok();
        }
        self.ledger.note_settled();
        self.stopping |= self.queue.is_abandoned();
    }

    /// Hands out what it can.
    pub(crate) fn hand_out(&mut self) {
        if !self.stopping && self.restart.is_none() {
            self.queue.fill(|room| self.ledger.hand_out(room));
        }
    }

    /// Gives `these` up, which another member may have already, if they are `lost`.
    pub(crate) fn give_up(&mut self, these: &These, lost: bool) {
        // What runs may end in any case: its claim is its own, and cut off it would run again.
        self.drain(these);
        if !lost {
            self.last_commit(these);
        }
        self.end(these);
    }

    /// Stops starting what belongs to `these`, and waits, within the budget, until what runs has ended.
    fn drain(&mut self, these: &These) {
        let budget = now().saturating_add(self.limits.drain);
        let until = self.close_by.map_or(budget, |close_by| close_by.min(budget));
        self.call_in(these);
        self.follow(Duration::ZERO);
        while self.ledger.out(these) > 0 {
            let left = until.saturating_sub(now());
            if left.is_zero() {
                let out = self.ledger.out(these);
                tracing::warn!(out, "work under way did not end within the drain budget; it is cancelled");
                return;
            }
            self.follow(left.min(LOOK_EVERY));
        }
    }

    /// Starts nothing more of what belongs to `these`, and takes back what the worker has not taken.
    pub(crate) fn call_in(&mut self, these: &These) {
        self.ledger.close(these);
        let gone: HashSet<(&str, i32)> = these.iter().map(|(topic, number)| (&**topic, *number)).collect();
        self.queue.take_back(|position| {
            position.partition().is_some_and(|number| gone.contains(&(&**position.source(), number)))
        });
    }

    fn end(&mut self, these: &These) {
        for (topic, number) in these {
            self.ledger.end(topic, *number);
        }
        self.gauge();
    }

    pub(crate) fn assign(&mut self, these: &These) {
        for (topic, number) in these {
            self.ledger.assign(topic, *number, Start::Unchecked { retry_at: Duration::ZERO });
        }
        self.membership.joined();
        self.client.assigned(these.iter().map(|(topic, _)| topic));
        self.look_at_topics(these.iter().map(|(topic, _)| topic));
        self.gauge();
        self.client.works();
    }

    /// Has the settings of these topics read, unless they have been before.
    pub(crate) fn look_at_topics<'a>(&self, topics: impl Iterator<Item = &'a String>) {
        if let Some(watch) = &self.topics {
            for topic in topics.collect::<HashSet<_>>() {
                let _ = watch.send(Told::Topic(topic.clone()));
            }
        }
    }

    /// A partition is not read on from where the group was.
    pub(crate) fn reset(&self, reset: Reset) {
        metrics::counter!(names::OFFSET_RESETS).increment(1);
        if let Some(watch) = &self.topics {
            let _ = watch.send(Told::Reset(reset));
        }
    }

    #[allow(clippy::cast_precision_loss, reason = "a count of partitions")]
    fn gauge(&self) {
        metrics::gauge!(names::ASSIGNED).set(self.ledger.iter().count() as f64);
    }

    /// Has committed what is due now.
    pub(crate) fn commit(&mut self) {
        let due = self.ledger.commit(now(), self.limits.commit_every);
        self.send(due);
    }

    /// Has committed what is settled of `these`, and waits for the answer within a bound.
    fn last_commit(&mut self, these: &These) {
        let until = now().saturating_add(LAST_COMMIT_WITHIN);
        let until = self.close_by.map_or(until, |close_by| close_by.min(until));
        for pause in LAST_COMMIT_AGAIN {
            self.refused_meanwhile = false;
            let due = self.ledger.last_commit(these, now());
            self.send(due);
            while self.ledger.is_committing(these) {
                let left = until.saturating_sub(now());
                if left.is_zero() {
                    tracing::warn!(
                        "the last commit of partitions that are taken away was not answered in time"
                    );
                    return;
                }
                self.follow(left);
            }
            // The group forms anew, and takes commits again as soon as all its members know their partitions.
            // It waits for this one, so that nothing has been given away yet.
            if !self.refused_meanwhile {
                return;
            }
            let over = now() + pause;
            while now() < over {
                self.follow(over.saturating_sub(now()));
            }
        }
    }

    fn send(&mut self, mut due: Vec<Due>) {
        for one in &mut due {
            one.metadata = self.topic_ids.metadata(&one.at.topic);
        }
        if let Some(committer) = self.committer.as_ref().filter(|_| !due.is_empty()) {
            let _ = committer.send(Job::Commit(due));
        }
    }

    /// Notes how the commit of `next` ended.
    fn committed(&mut self, at: &TopicPartition, epoch: Epoch, next: NextOffset, error: Option<Code>) {
        let lost = error.is_some_and(is_ownership_lost);
        let retry_at = now() + if lost { COMMIT_AGAIN_IF_LOST } else { COMMIT_AGAIN_AFTER };
        self.refused_meanwhile |= error == Some(Code::RebalanceInProgress);
        self.topic_ids.accepts_metadata &= error != Some(Code::OffsetMetadataTooLarge);
        self.ledger.committed(at, epoch, next, error.is_none(), retry_at);
        let result = if error.is_none() {
            "ok"
        } else if lost {
            "lost"
        } else {
            "error"
        };
        metrics::counter!(names::COMMITS, "result" => result).increment(1);
        let Some(code) = error else {
            return self.client.works();
        };
        let (topic, partition, next) = (&*at.topic, at.partition, next.get());
        if lost {
            tracing::debug!(topic, partition, next, %code, "a commit came when the group had moved on");
        } else {
            tracing::warn!(topic, partition, next, %code, "a commit failed; what is due is computed anew");
        }
    }

    /// Drops what is left of the current client's assignment, and ends the threads of its session.
    pub(crate) fn end_session(&mut self) {
        self.ledger.end_all();
        self.queue.take_back(|_| true);
        self.gauge();
        (self.committer, self.asker, self.prober, self.restart) = (None, None, None, None);
    }

    /// Has the threads beside the one that polls end.
    pub(crate) fn dismiss(&mut self) {
        self.committer = None;
        self.topics = None;
        self.asker = None;
        self.prober = None;
    }
}

/// Whether a commit failed because the partition is not this member's any more. Nothing is wrong then.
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
    fn lost_ownership_is_told_from_failure() {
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
