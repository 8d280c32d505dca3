//! Optional checks around a run: whether an interrupted or late message has already had its effect, and whether a job
//! was cancelled.
//!
//! Only an expired claim tells the next attempt about an interruption. So when recovery is on, the start is made
//! durable before the handler begins, and a claim whose effect may have happened is never released, not even at
//! shutdown.

use std::time::Duration;

use tracing::Instrument;

use super::attempt::{AbortGuard, Attempt, classify_failure, retry_error, run, wait_for_stop};
use super::late_messages;
use super::start::RECHECK_INTERVAL;
use crate::cancellation::Stop;
use crate::claim::{Failing, SettleAnswer, Transition};
use crate::clock::timeout;
use crate::error::ErrorChain;
use crate::flow::disposition::Unsettled;
use crate::flow::{AttemptError, Flow, Lease, Starter};
use crate::handler::{Context, Recovered, Reply, Run};
use crate::logs::escape::escaped;
use crate::logs::without_span;
use crate::message::delivery::Delivery;
use crate::outbox::lost_jobs::marking_jobs;
use crate::outbox::suppress_if;
use crate::outcome::FailReason;
use crate::policy::{OnLate, OnUnknown};
use crate::unwind::{Caught, drop_caught, panic_text};

/// How long a queued message, such as a job, may hold its isolation permit. Jobs can run for hours. Without this limit, an
/// isolated job, or one that is waiting for isolation, would block every handler in the process for that long. A job
/// that crashes its process usually does so immediately.
const MAX_JOB_PERMIT_TIME: Duration = Duration::from_secs(1);

/// Returns whether the run of `lease` needs the checks in [`attempt`].
pub(in crate::flow) fn is_needed(flow: &Flow, lease: &Lease) -> bool {
    lease.is_enforced() && (flow.recovers() || lease.is_queued())
}

/// Returns whether an earlier run may have had its effect.
pub(in crate::flow) fn was_interrupted(lease: &Lease) -> bool {
    lease.claim().interrupted || lease.is_effect_possible()
}

/// Runs the handler with the checks of this module. A queued message gives up its permit after
/// [`MAX_JOB_PERMIT_TIME`].
pub(in crate::flow) async fn attempt(
    flow: &Flow,
    handler: &dyn Run,
    lease: &mut Lease,
    delivery: &Delivery,
    stop: Stop<'_>,
    starter: Starter<'_>,
) -> Attempt {
    let is_queued = lease.is_queued();
    let mut permit = lease.permit.take_if(|_| is_queued);
    let release_permit = async {
        if permit.is_some() {
            flow.clock.sleep(MAX_JOB_PERMIT_TIME).await;
            permit = None;
        }
        std::future::pending().await
    };
    let attempt = tokio::select! {
        biased;
        attempt = run_with_recovery(flow, handler, lease, delivery, stop, starter) => attempt,
        never = release_permit => never,
    };
    lease.permit = lease.permit.take().or(permit);
    attempt
}

async fn run_with_recovery(
    flow: &Flow,
    handler: &dyn Run,
    lease: &mut Lease,
    delivery: &Delivery,
    stop: Stop<'_>,
    starter: Starter<'_>,
) -> Attempt {
    let parks_unknown = flow.policy.on_unknown() == OnUnknown::Park;
    let needs_recovery =
        was_interrupted(lease) || late_messages::late_action(flow, lease, delivery) == Some(OnLate::Recover);
    let recovered =
        if needs_recovery { call_recover(flow, lease, delivery, stop).await? } else { Recovered::NotDone };
    let is_unknown = match recovered {
        Recovered::Done((reply, context)) => return Ok((reply.into(), context)),
        Recovered::Unknown if parks_unknown => return Err(permanent_failure(unknown_outcome_reason(lease))),
        Recovered::Unknown => true,
        Recovered::NotDone => false,
    };
    if needs_recovery && let Some(entry) = &lease.held.queued {
        // `recover` may itself have led to a cancellation.
        *entry.uncancelled_at() = None;
    }
    if is_cancelled(flow, lease).await.map_err(AttemptError::Stopped)? {
        // The reason "cancelled" promises that the job had no effect, so it is not used if that is unknown.
        return Err(permanent_failure(if is_unknown {
            FailReason::interrupted()
        } else {
            FailReason::cancelled()
        }));
    }
    sync_starts(flow, &[lease]).await.map_err(AttemptError::Stopped)?;
    lease.set_effect_possible(false);
    match run(flow, handler, lease, delivery, stop, starter).await {
        // The handler panicked or timed out. That is stored as an ordinary failure, so the next attempt would not
        // call `recover`. Call it now instead.
        Err(failure @ AttemptError::Failed { .. }) if lease.is_effect_possible() && flow.recovers() => {
            match call_recover(flow, lease, delivery, stop).await? {
                Recovered::Done((reply, context)) => Ok((reply.into(), context)),
                Recovered::Unknown if parks_unknown => Err(permanent_failure(FailReason::interrupted())),
                Recovered::Unknown | Recovered::NotDone => Err(failure),
            }
        }
        ran => ran,
    }
}

/// Returns the reason for the dead letter of a message whose effect is unknown: it was either interrupted or late.
fn unknown_outcome_reason(lease: &Lease) -> FailReason {
    if was_interrupted(lease) { FailReason::interrupted() } else { FailReason::late() }
}

pub(in crate::flow) const fn permanent_failure(reason: FailReason) -> AttemptError {
    AttemptError::Failed { failing: Failing::ForGood(reason), requested_delay: None, error: None }
}

/// Calls the user's `recover` function. A `Done` result comes with its context, which holds any outbox messages.
async fn call_recover(
    flow: &Flow,
    lease: &Lease,
    delivery: &Delivery,
    stop: Stop<'_>,
) -> Result<Recovered<(Reply, Context)>, AttemptError> {
    let Some(recover) = &flow.recover else { return Ok(Recovered::Unknown) };
    let claim = lease.claim();
    let context = lease.context(flow, delivery);
    let abort_guard = AbortGuard(std::slice::from_ref(&context));
    let span = flow.reports.spans.attempt(claim, delivery);
    let recovery = Caught::new(recover.call(context.clone())).instrument(span.clone());
    let recovery = marking_jobs(delivery.marks().settled_before, recovery);
    let recovery = suppress_if(lease.is_rebuilding, recovery);
    let mut response = tokio::select! {
        biased;
        response = timeout(&*flow.clock, flow.policy.time_limit(), recovery) => response,
        stopped = wait_for_stop(lease, stop) => return Err(stopped),
    };
    lease.held.journal.overrule(&mut response);
    let _in_span = span.enter();
    let attempt_error = match response {
        Some(Ok(Ok(recovered))) => {
            let reason = if was_interrupted(lease) { "a run was interrupted" } else { "the message is late" };
            tracing::info!(?recovered, "{reason}, and `recover` has returned");
            if matches!(recovered, Recovered::Done(_)) {
                std::mem::forget(abort_guard);
            }
            return Ok(recovered.map(|reply| (reply, context.clone())));
        }
        Some(Ok(Err(failure))) => classify_failure(flow, lease, failure),
        other => {
            let problem = match &other {
                Some(Err(panic)) => format!("`recover` panicked: {}", panic_text(&**panic)),
                _ => "`recover` exceeded the time limit".to_owned(),
            };
            drop_caught(other);
            tracing::error!(key = without_span(&claim.key), "{}", escaped(&problem));
            retry_error(flow, claim, None, Some(ErrorChain::from_display(&problem)))
        }
    };
    Err(match attempt_error {
        AttemptError::Failed { failing: Failing::Retry { .. }, error, .. }
            if claim.counters.failures + 1 >= claim.rules.max_failures =>
        {
            AttemptError::Failed {
                failing: Failing::ForGood(unknown_outcome_reason(lease)),
                requested_delay: None,
                error,
            }
        }
        // The store has not counted this interruption, so the claim must expire for `recover` to be called again.
        AttemptError::Failed { failing: Failing::Retry { .. }, .. }
        | AttemptError::Postponed(_)
        | AttemptError::Unavailable { .. }
            if lease.is_effect_possible() && !claim.interrupted =>
        {
            AttemptError::Stopped(Unsettled::OutcomeUnknown(None))
        }
        other => other,
    })
}

/// Returns whether the message is a job whose cancellation was requested. It trusts a recent response of the store,
/// which may have come with the claim.
pub(in crate::flow) async fn is_cancelled(flow: &Flow, lease: &Lease) -> Result<bool, Unsettled> {
    let Some(entry) = &lease.held.queued else { return Ok(false) };
    let now = flow.clock.monotonic();
    if entry.uncancelled_at().is_some_and(|at| now <= at + RECHECK_INTERVAL) {
        return Ok(false);
    }
    let read = flow.client.call(entry.is_cancelled(), flow.client.call_timeout());
    let is_cancelled = read.await.map_err(Unsettled::Store)?;
    *entry.uncancelled_at() = (!is_cancelled).then_some(now);
    Ok(is_cancelled)
}

/// Makes the start of these handlers survive a power loss, if recovery is on.
pub(in crate::flow) async fn sync_starts(flow: &Flow, leases: &[&Lease]) -> Result<(), Unsettled> {
    if !flow.recovers() {
        return Ok(());
    }
    let client = &flow.client;
    let limit = flow.client.call_timeout();
    // A server may confirm a claim before it is on disk, but not a `Started` write.
    let started = leases.iter().map(|lease| lease.request(Transition::Started, None)).collect();
    for response in client.write(started, limit).await {
        if let SettleAnswer::Refused(refusal) = response.map_err(Unsettled::Store)? {
            return Err(client.count_refusal(refusal));
        }
    }
    let claims: Vec<_> = leases.iter().map(|lease| lease.claim().clone()).collect();
    client.call(client.store.sync_starts(&claims), limit).await.map_err(Unsettled::Store)
}
