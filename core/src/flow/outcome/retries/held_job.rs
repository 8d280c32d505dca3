//! The marks in the history of a job that waits for a consumer which its queue follows. They are stored formats.
//!
//! A worker removes a mark when it reads the entry, so the flow never sees one, and the wait counts as no attempt.

use std::time::Duration;

use crate::store::queue::History;

/// Operators see these as the entry's error.
const WAITING: &str = "the job waits for earlier messages of the consumer ";
const SNOOZED: &str = ", after a snooze that ended at an age of ";
const RELEASED: &str = "an operator has let the job run without waiting for consumers";

/// Returns the history of a job with this `age` that waits for `consumer`.
pub(crate) fn waiting_for(history: &History, age: Duration, consumer: &str) -> History {
    let mut mark = format!("{WAITING}{consumer:?}");
    if is_snoozed(history) {
        let millis = age_when_due(history, age).as_micros().div_ceil(1000);
        mark = format!("{mark}{SNOOZED}{millis} ms");
    }
    with_mark(history, mark)
}

/// Returns an age by which a job that is due at this `age` had become due. An entry's age continues through a snooze,
/// so the worker that first sees the job again records it in the mark.
pub(crate) fn age_when_due(history: &History, age: Duration) -> Duration {
    if !is_snoozed(history) {
        return Duration::ZERO;
    }
    let recorded = || history.last_error.as_ref()?.rsplit_once(SNOOZED)?.1.strip_suffix(" ms")?.parse().ok();
    recorded().map_or(age, Duration::from_millis)
}

fn is_snoozed(history: &History) -> bool {
    without_mark(history).postponed > 0
}

/// Returns `history` with the mark of a job that need not wait.
pub(crate) fn released(history: &History) -> History {
    with_mark(history, RELEASED.to_owned())
}

fn with_mark(history: &History, mark: String) -> History {
    let History { failures, postponed, .. } = without_mark(history);
    // The early retries of failed messages leave a postponed entry alone.
    History { failures, postponed: postponed.saturating_add(1), last_error: Some(mark) }
}

pub(crate) fn without_mark(history: &History) -> History {
    if !is_waiting(history) && history.last_error.as_deref() != Some(RELEASED) {
        return history.clone();
    }
    History { failures: history.failures, postponed: history.postponed.saturating_sub(1), last_error: None }
}

pub(crate) fn is_waiting(history: &History) -> bool {
    history.last_error.as_deref().is_some_and(is_waiting_mark)
}

pub(crate) fn is_waiting_mark(error: &str) -> bool {
    error.starts_with(WAITING)
}

/// Returns whether a job has yet to pass its consumers. A job that has failed passed them before that attempt.
pub(crate) fn must_pass(history: &History) -> bool {
    history.last_error.is_none() || is_waiting(history)
}
