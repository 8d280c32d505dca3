//! The marks in the history of a job that waits for a consumer which its queue follows. They are stored formats.
//!
//! A worker removes a mark when it reads the entry, so the flow never sees one, and the wait counts as no attempt.

use crate::store::queue::History;

/// Operators see these as the entry's error.
const WAITING: &str = "the job waits for an earlier message in the store, of the consumer ";
const RELEASED: &str = "an operator has let the job run without waiting for consumers";

/// Returns `history` with the mark of a job that waits for a stored message of `consumer`.
pub(crate) fn waiting_for(history: &History, consumer: &str) -> History {
    with_mark(history, format!("{WAITING}{consumer}"))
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
    history.last_error.as_deref().is_some_and(|error| error.starts_with(WAITING))
}

/// Returns whether a job has yet to pass its consumers. A job that has failed passed them before that attempt.
pub(crate) fn must_pass(history: &History) -> bool {
    history.last_error.is_none() || is_waiting(history)
}
