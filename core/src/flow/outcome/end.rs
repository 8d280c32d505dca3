//! The end of an attempt: its one result, from which the circuit breaker, the history and the retry follow.
//!
//! If the handler has a transaction, the result is known only after the commit, because the database can still refuse
//! the handler's writes. A run that is repeated after a conflict, or in a smaller batch, has no result.
//!
//! Invariant: An attempt succeeds only once its transaction is committed.
//! Tested by `refused_commits_open_the_breaker_and_lose_no_message`.

use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::claim::Failing;
use crate::flow::admission::window::Snooze;
use crate::flow::disposition::Unsettled;
use crate::flow::execution::batch;
use crate::flow::{AttemptError, Flow, Lease, Message};

/// The result of one attempt.
pub(in crate::flow) enum AttemptEnd<'a> {
    /// The handler succeeded, and its transaction is committed if it had one.
    Succeeded,
    /// An open breaker replaces this error with a delay, so record it before it is stored.
    Failed(&'a Lease, &'a mut AttemptError),
}

impl AttemptEnd<'_> {
    /// A permanent failure is left out, because its dead letter reports it.
    pub(in crate::flow) fn record_for_endpoint(&self, flow: &Flow, message: &Message) {
        let Some((endpoint, key)) = flow.reports.endpoint.get().zip(message.dedup_key()) else { return };
        let error = match self {
            Self::Succeeded => return endpoint.record_success(key),
            Self::Failed(lease, _) if !lease.has_started() => return,
            Self::Failed(_, AttemptError::Failed { failing: Failing::Retry { .. }, error, .. }) => {
                error.as_ref().map(ToString::to_string)
            }
            Self::Failed(_, AttemptError::Unavailable { error, .. }) => error.clone(),
            Self::Failed(_, AttemptError::Stopped(Unsettled::Store(error))) => Some(error.to_string()),
            Self::Failed(..) => return,
        };
        endpoint.record_failure(key, error.as_deref().unwrap_or("the handler asked for a retry"));
    }

    /// Tells the batch window, the search for failing keys and the outage detection about a message that ran in place
    /// of a batch.
    ///
    /// `is_from_bisection` is true if bisecting a batch has isolated the message, and false if it could not join one.
    pub(in crate::flow) fn record_single(
        &self,
        flow: &Flow,
        message: &Message,
        began: Duration,
        is_from_bisection: bool,
    ) {
        let Some(key) = message.dedup_key() else { return };
        let outage = &flow.batches.outage;
        match self {
            Self::Succeeded => outage.record_success(flow, [key]),
            Self::Failed(lease, error) if lease.has_started() => {
                outage.record_error(flow, lease.claim(), error, /* is_alone */ true);
            }
            Self::Failed(..) => {}
        }
        match self {
            Self::Succeeded => batch::record_success(flow, [key], began, /* is_repeat */ false),
            Self::Failed(lease, error) if lease.has_started() && error.is_deferral() => {
                if let AttemptError::Postponed(delay) = error {
                    // A message that keeps snoozing suggests a cause in its own key, and not a throttle.
                    let has_snoozed_before =
                        is_from_bisection || flow.batches.searches.were_all_refused([key]);
                    let snooze = Snooze { began, delay: *delay, has_snoozed_before, has_one_key: true };
                    flow.batches.window.record_snooze(flow, snooze);
                }
                flow.batches.searches.record_refusal(key);
            }
            Self::Failed(..) => {}
        }
    }

    pub(in crate::flow) fn record(self, flow: &Flow) {
        match self {
            Self::Succeeded => {
                flow.reports.unusable.record_usable();
                flow.batches.searches.record_success();
                flow.control.iter().for_each(|control| control.record_success(flow));
            }
            // The message ended without a run, for example because it is late.
            Self::Failed(lease, _) if !lease.has_started() => {}
            Self::Failed(lease, attempt_error) => {
                if matches!(attempt_error, AttemptError::Failed { .. } | AttemptError::Unavailable { .. }) {
                    flow.reports.unreported_failures.fetch_add(1, Ordering::Relaxed);
                }
                flow.control.iter().for_each(|control| control.record_error(lease, attempt_error));
            }
        }
    }
}
