//! The rules of [`dead_letter_holds_key`](super::DurableRetries::dead_letter_holds_key).
//!
//! The entry of a dead-lettered message stays first in its key as a *placeholder*, which its history identifies. It is
//! marked after the key has failed, so after a crash in between, the next claim finds that failure and marks it then.

use std::time::Duration;

use crate::dead_letter::DeadLetterReason;
use crate::flow::Flow;
use crate::flow::disposition::Settled;
use crate::store::queue::History;

/// The retention of the failed record. If it expired, a duplicate would be accepted behind its own placeholder.
pub(crate) const RETENTION: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
/// The shortest time between two checks of a placeholder.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Operators see this as the entry's error. It is a stored format.
pub(crate) const MARK: &str = "a dead letter holds this key until it is redriven or archived";

pub(crate) fn history() -> History {
    History { failures: 0, postponed: 1, last_error: Some(MARK.to_owned()) }
}

pub(crate) fn is_marked(history: &History) -> bool {
    history.failures == 0 && history.last_error.as_deref() == Some(MARK)
}

/// Returns whether the message's own operation has a dead letter that may hold a key. That of a conflicting duplicate
/// holds none.
pub(crate) fn is_needed(settled: &Settled) -> bool {
    match settled {
        Settled::DeadLettered { reason: DeadLetterReason::Failed(reason), .. } => reason.may_hold_key(),
        Settled::FailedBefore(failed) => failed.reason.may_hold_key(),
        _ => false,
    }
}

impl Flow {
    pub(crate) fn dead_letter_holds_key(&self) -> bool {
        self.retries.durable.is_some_and(|retries| retries.dead_letter_holds_key)
    }
}
