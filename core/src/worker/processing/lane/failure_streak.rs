//! Detects consecutive failing messages in a lane. Each blocks the lane for all of its backoffs. A thousand of them
//! can block it for hours, although no single message is in flight for long enough to count as stalled.

use crate::dead_letter::DeadLetterReason;
use crate::flow::disposition::Settled;
use crate::message::delivery::Position;
use crate::outcome::FailReason;
use crate::worker::state::Shared;
use crate::worker::state::budget::{BlockCause, Hold};

#[derive(Default)]
pub(super) struct FailureStreak {
    /// The number of messages that have exhausted their attempts since a handler last succeeded.
    exhausted: u32,
    /// Holds the health issue while it is reported.
    issue: Option<Hold>,
}

impl FailureStreak {
    pub(super) const fn has_begun(&self) -> bool {
        self.exhausted > 0
    }

    /// Records a failure of the message at `position`. A single failing message is not a health issue.
    pub(super) fn record_failure(&mut self, shared: &Shared, position: &Position) {
        if self.exhausted == 0 {
            return;
        }
        // A loop that awaits each call has only one message in flight, whatever its lanes are.
        let remedy = match shared.flow.is_own_loop {
            true => "`durable_retries` without a strict order",
            false => "`order_by_key()`",
        };
        let reason = format!(
            "{} in a row failed, up to {position}, and each blocks the messages behind it until it is dead-lettered: \
             fix the error; if the blocked messages have other keys than the failing ones, {remedy} lets them pass",
            self.exhausted.saturating_add(1)
        );
        self.issue = Some(shared.budget.hold(BlockCause::Failures).with_reason(reason));
    }

    pub(super) fn record_settled(&mut self, settled: &Settled) {
        match settled {
            Settled::DeadLettered { reason: DeadLetterReason::Failed(FailReason::Attempts), .. } => {
                self.exhausted = self.exhausted.saturating_add(1);
            }
            Settled::Ran { .. } | Settled::Passed { .. } => *self = Self::default(),
            // The lane is moving, but nothing shows that its handler works again.
            _ => self.issue = None,
        }
    }
}
