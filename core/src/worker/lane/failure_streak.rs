//! Messages of one lane that fail one after the other. Each holds the lane for all of its back-offs: a thousand of them
//! for hours, while no single one is in flight for long.

use std::time::Duration;

use crate::dead_letter::DeadLetterReason;
use crate::flow::disposition::Settled;
use crate::message::delivery::Position;
use crate::outcome::FailReason;
use crate::policy::Policy;
use crate::worker::Shared;
use crate::worker::budget::{Cause, Hold};

#[derive(Default)]
pub(super) struct FailureStreak {
    /// Messages that have used up their attempts since a handler was last done.
    exhausted: u32,
    /// While the health says so.
    issue: Option<Hold>,
}

impl FailureStreak {
    /// The message at `position` has failed. One alone is no trouble of the worker's.
    pub(super) fn failed(&mut self, shared: &Shared, position: &Position) {
        if self.exhausted == 0 {
            return;
        }
        let reason = format!(
            "{} in a row failed, up to {position}, and each holds back the messages behind it until it is given up: \
             `Lanes::Key` lets other keys pass, and the policy's `fail_fast` shortens the waits",
            self.exhausted.saturating_add(1)
        );
        self.issue = Some(shared.budget.hold(Cause::Failures).because(reason));
    }

    /// What is left of a `backoff` by now.
    pub(super) fn shorten(&self, backoff: Duration, policy: &Policy) -> Duration {
        match policy.fail_fast() {
            Some((after, max)) if self.exhausted >= after => backoff.min(max),
            _ => backoff,
        }
    }

    pub(super) fn settled(&mut self, settled: &Settled) {
        match settled {
            Settled::DeadLettered { reason: DeadLetterReason::Failed(FailReason::Attempts), .. } => {
                self.exhausted = self.exhausted.saturating_add(1);
            }
            Settled::Ran { .. } | Settled::Passed { .. } => *self = Self::default(),
            // The lane moves, but nothing says that its handler works again.
            _ => self.issue = None,
        }
    }
}
