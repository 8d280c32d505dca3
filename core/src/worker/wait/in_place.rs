//! Reports a message that must wait and can't move into the store, with what ends that wait and what avoids it.

use std::time::Duration;

use crate::error::StoreError;
use crate::flow::disposition::{Later, Unsettled};
use crate::flow::outcome::retries::placement::AtBroker;
use crate::health::IssueText;
use crate::operator::queues::shell_word;
use crate::worker::state::budget::BlockCause;
use crate::worker::state::in_flight::InFlight;
use crate::worker::state::wait_state::Wait;

/// How soon a handover is tried again after an error, and while the queue is full.
pub(in crate::worker) const RETRY_AFTER: Duration = Duration::from_secs(1);
pub(in crate::worker) const RETRY_AFTER_FULL: Duration = Duration::from_secs(5);
/// How long a message may wait in place before that is a health issue.
const REPORT_AFTER: Duration = Duration::from_secs(30);

/// Why a message must wait in place.
pub(in crate::worker) enum Obstacle {
    /// It can never be stored, for this reason.
    Unstorable(&'static str),
    /// Its next turn loads it.
    NotLoaded,
    Full(String),
    Store(StoreError),
}

impl Obstacle {
    pub(in crate::worker) const fn at_broker(cause: AtBroker) -> Self {
        Self::Unstorable(cause.reason())
    }
}

impl InFlight {
    /// Reports `obstacle`, and returns a wait that ends after `due_in`, or when the handover is worth another try.
    pub(in crate::worker) fn wait_in_place(
        &mut self,
        obstacle: Obstacle,
        why: Later,
        due_in: Duration,
    ) -> Wait {
        let position = self.position();
        let (retry_after, reason) = match obstacle {
            Obstacle::Store(error) if error.is_fatal() => {
                return Wait::Unsettled(Unsettled::Store(error));
            }
            Obstacle::Store(error) => (
                due_in.min(RETRY_AFTER),
                Some(
                    IssueText::from(format!("{position} can't move into the store, and waits in place: "))
                        .then(&error),
                ),
            ),
            Obstacle::NotLoaded => (Duration::ZERO, None),
            Obstacle::Full(reason) => (due_in.min(RETRY_AFTER_FULL), Some(reason.into())),
            Obstacle::Unstorable(cause) => {
                let waited = self.shared.flow.clock.monotonic().saturating_sub(self.received_at);
                (due_in, (waited.saturating_add(due_in) >= REPORT_AFTER).then(|| self.describe_wait(cause)))
            }
        };
        self.handover.issue =
            reason.map(|reason| self.shared.budget.hold(BlockCause::Handover).with_reason(reason));
        Wait::Later { why, retry_after }
    }

    /// Reports the retry of a lane's head if the store has no queue, so that no handover has done that.
    pub(super) fn report_retry_without_handover(&mut self, due_in: Duration) {
        let retries = &self.shared.flow.retries;
        if self.shared.handover.is_none() && retries.durable.is_some() && !self.message.is_queued() {
            let obstacle = Obstacle::at_broker(retries.at_broker);
            let _ = self.wait_in_place(obstacle, Later::NotYet, due_in);
        }
    }

    fn describe_wait(&self, cause: &str) -> IssueText {
        let position = self.position();
        let text = IssueText::from(format!(
            "{position} waits in place, with the messages behind it, because {cause}"
        ));
        // A follower has not failed.
        let Some(key) = self.message.dedup_key().filter(|_| !self.is_follower()) else { return text };
        let text = text.then(": fix the error that the log shows");
        let store = &self.shared.flow.client.store;
        if !store.capabilities().shared && store.timeline().is_none() {
            return text.then(", as `einmal fail` can't reach a store in memory");
        }
        let scope = shell_word(key.scope().as_str());
        let id = shell_word(key.id().as_str());
        text.then(", or dead-letter the message with `einmal fail`")
            .then_detail(format_args!(", as in `einmal fail {scope} {id}`"))
    }
}
