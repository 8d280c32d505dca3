//! Around a run, where that is asked for: what became of one that was cut off or of a late message, and whether a job is
//! still wanted.
//!
//! Only a lapse tells the next claim of a run that was cut off. So here a start is durable before its handler begins, and a
//! claim whose effect is open is not given back, also not at a shutdown.

use std::time::Duration;

use tracing::Instrument;

use super::attempt::{Attempt, AbortGuard, failed, retry, run, stopped};
use super::disposition::Unsettled;
use super::{Flow, Lease, AttemptError, late_messages};
use crate::claim::{Failing, SettleAnswer, Verb};
use crate::clock::timeout;
use crate::handler::{Context, Recovered, Reply, Run};
use crate::policy::{OnLate, OnUnknown};
use crate::message::delivery::Delivery;
use crate::outcome::FailReason;
use crate::cancellation::Stop;
use crate::unwind::{Caught, drop_caught, panic_text};

/// Jobs can run for hours. For as long, one that runs alone would stop every queue of its process, and so would one that
/// waits to run alone behind it. What takes its process with it mostly does so at once.
const JOB_HOLDS_PERMIT: Duration = Duration::from_secs(1);

/// Whether [`attempt`] has anything to add to the run of `lease`.
pub(super) fn is_needed(flow: &Flow, lease: &Lease) -> bool {
    lease.is_enforced() && (flow.recovers() || lease.is_queued())
}

/// Whether a run before this one may have had its effect.
pub(super) fn was_interrupted(lease: &Lease) -> bool {
    lease.claim().interrupted || lease.is_effect_possible()
}

pub(super) async fn attempt(
    flow: &Flow,
    handler: &dyn Run,
    lease: &mut Lease,
    delivery: &Delivery,
    stop: Stop<'_>,
) -> Attempt {
    let is_queued = lease.is_queued();
    let mut permit = lease.permit.take_if(|_| is_queued);
    let lets_go = async {
        if permit.is_some() {
            flow.clock.sleep(JOB_HOLDS_PERMIT).await;
            permit = None;
        }
        std::future::pending().await
    };
    let attempt = tokio::select! {
        biased;
        attempt = run_with_recovery(flow, handler, lease, delivery, stop) => attempt,
        never = lets_go => never,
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
) -> Attempt {
    let parks = flow.policy.on_unknown() == OnUnknown::Park;
    let needs_recovery = was_interrupted(lease) || late_messages::policy_for(flow, lease, delivery) == Some(OnLate::Recover);
    let before = if needs_recovery { call(flow, lease, delivery, stop).await? } else { Recovered::NotDone };
    let is_unknown = match before {
        Recovered::Done((reply, context)) => return Ok((reply.into(), context)),
        Recovered::Unknown if parks => return Err(permanent_failure(unknown_outcome_reason(lease))),
        Recovered::Unknown => true,
        Recovered::NotDone => false,
    };
    if is_cancelled(flow, lease).await.map_err(AttemptError::Stopped)? {
        // "Cancelled" says that nothing has happened.
        return Err(permanent_failure(if is_unknown { FailReason::interrupted() } else { FailReason::cancelled() }));
    }
    sync_starts(flow, &[lease]).await.map_err(AttemptError::Stopped)?;
    lease.set_effect_possible(false);
    match run(flow, handler, lease, delivery, stop).await {
        // It has panicked or run for too long. That is charged as a failure, of which the next attempt would not be told.
        Err(failure @ AttemptError::Failed { .. }) if lease.is_effect_possible() && flow.recovers() => {
            match call(flow, lease, delivery, stop).await? {
                Recovered::Done((reply, context)) => Ok((reply.into(), context)),
                Recovered::Unknown if parks => Err(permanent_failure(FailReason::interrupted())),
                Recovered::Unknown | Recovered::NotDone => Err(failure),
            }
        }
        ran => ran,
    }
}

/// Why `recover` was asked, as the reason of a dead letter.
fn unknown_outcome_reason(lease: &Lease) -> FailReason {
    if was_interrupted(lease) { FailReason::interrupted() } else { FailReason::late() }
}

pub(super) const fn permanent_failure(reason: FailReason) -> AttemptError {
    AttemptError::Failed { failing: Failing::ForGood(reason), requested_delay: None, error: None }
}

/// What the user's function says, and the context in which it may have sent something.
async fn call(
    flow: &Flow,
    lease: &Lease,
    delivery: &Delivery,
    stop: Stop<'_>,
) -> Result<Recovered<(Reply, Context)>, AttemptError> {
    let Some(recover) = &flow.recover else { return Ok(Recovered::Unknown) };
    let (claim, context) = (lease.claim(), lease.context(flow, delivery));
    let (abort_guard, span) = (AbortGuard(std::slice::from_ref(&context)), flow.spans.attempt(claim, delivery));
    let requested_delay = Caught::new(recover.call(context.clone())).instrument(span.clone());
    let response = tokio::select! {
        biased;
        response = timeout(&*flow.clock, flow.policy.max_run(), requested_delay) => response,
        stopped = stopped(lease, stop) => return Err(stopped),
    };
    let _in_span = span.enter();
    let attempt_error = match response {
        Some(Ok(Ok(recovered))) => {
            let reason = if was_interrupted(lease) { "a run was cut off" } else { "the message is late" };
            tracing::info!(?recovered, "{reason}, and `recover` has answered");
            if matches!(recovered, Recovered::Done(_)) {
                std::mem::forget(abort_guard);
            }
            return Ok(recovered.map(|reply| (reply, context.clone())));
        }
        Some(Ok(Err(failure))) => failed(flow, claim, failure),
        other => {
            let problem = match &other {
                Some(Err(panic)) => format!("`recover` panicked: {}", panic_text(&**panic)),
                _ => "`recover` ran for longer than max_run".to_owned(),
            };
            drop_caught(other);
            tracing::error!("{problem}");
            retry(flow, claim, None, Some(problem))
        }
    };
    Err(match attempt_error {
        AttemptError::Failed { failing: Failing::Retry { .. }, error, .. }
            if claim.counters.failures + 1 >= claim.rules.max_failures =>
        {
            AttemptError::Failed { failing: Failing::ForGood(unknown_outcome_reason(lease)), requested_delay: None, error }
        }
        // The store has not counted this interruption, and only a lapse brings the question back.
        AttemptError::Failed { failing: Failing::Retry { .. }, .. }
            if lease.is_effect_possible() && !claim.interrupted =>
        {
            AttemptError::Stopped(Unsettled::OutcomeUnknown(None))
        }
        other => other,
    })
}

/// Whether it is a job that somebody has asked to cancel.
pub(super) async fn is_cancelled(flow: &Flow, lease: &Lease) -> Result<bool, Unsettled> {
    let Some(entry) = &lease.held.queued else { return Ok(false) };
    flow.client.call(entry.is_cancelled(), flow.client.call_timeout()).await.map_err(Unsettled::Store)
}

/// Makes it survive a power loss that these handlers start, where somebody will ask.
pub(super) async fn sync_starts(flow: &Flow, leases: &[&Lease]) -> Result<(), Unsettled> {
    if !flow.recovers() {
        return Ok(());
    }
    let (client, limit) = (&flow.client, flow.client.call_timeout());
    // A server may have answered the claim ahead of its disk. It does not so with this.
    let started = leases.iter().map(|lease| lease.request(Verb::Started, None)).collect();
    for response in client.write(started, limit).await {
        if let SettleAnswer::Refused(refusal) = response.map_err(Unsettled::Store)? {
            return Err(client.refused(refusal));
        }
    }
    let claims: Vec<_> = leases.iter().map(|lease| lease.claim().clone()).collect();
    client.call(client.store.sync_starts(&claims), limit).await.map_err(Unsettled::Store)
}
