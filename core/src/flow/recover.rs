//! Around a run, where that is asked for: what became of one that was cut off or of a late message, and whether a job is
//! still wanted.
//!
//! Only a lapse tells the next claim of a run that was cut off. So here a start is durable before its handler begins, and a
//! claim whose effect is open is not given back, also not at a shutdown.

use std::time::Duration;

use tracing::Instrument;

use super::attempt::{Attempt, CutOff, failed, retry, run, stopped};
use super::disposition::Unsettled;
use super::{Flow, Lease, NotDone, late};
use crate::claim::{Failing, SettleAnswer, Verb};
use crate::clock::timeout;
use crate::handler::{Context, OnLate, OnUnknown, Recovered, Reply, Run};
use crate::message::delivery::Delivery;
use crate::outcome::FailReason;
use crate::stop::Stop;
use crate::unwind::{Caught, drop_caught, panic_text};

/// Jobs can run for hours. For as long, one that runs alone would stop every queue of its process, and so would one that
/// waits to run alone behind it. What takes its process with it mostly does so at once.
const JOB_HOLDS_PERMIT: Duration = Duration::from_secs(1);

/// Whether [`attempt`] has anything to add to the run of `lease`.
pub(super) fn is_needed(flow: &Flow, lease: &Lease) -> bool {
    lease.is_enforced() && (flow.recovers() || lease.held.job.is_some())
}

/// Whether a run before this one may have had its effect.
pub(super) fn was_cut_off(lease: &Lease) -> bool {
    lease.claim().interrupted || lease.is_effect_open
}

pub(super) async fn attempt(
    flow: &Flow,
    handler: &dyn Run,
    lease: &mut Lease,
    delivery: &Delivery,
    stop: Stop<'_>,
) -> Attempt {
    let mut permit = lease.permit.take_if(|_| lease.held.job.is_some());
    let lets_go = async {
        if permit.is_some() {
            flow.clock.sleep(JOB_HOLDS_PERMIT).await;
            permit = None;
        }
        std::future::pending().await
    };
    let attempt = tokio::select! {
        biased;
        attempt = unless_done(flow, handler, lease, delivery, stop) => attempt,
        never = lets_go => never,
    };
    lease.permit = lease.permit.take().or(permit);
    attempt
}

async fn unless_done(
    flow: &Flow,
    handler: &dyn Run,
    lease: &mut Lease,
    delivery: &Delivery,
    stop: Stop<'_>,
) -> Attempt {
    let parks = flow.policy.on_unknown() == OnUnknown::Park;
    let asks = was_cut_off(lease) || late::verdict(flow, lease, delivery) == Some(OnLate::Recover);
    let before = if asks { ask(flow, lease, delivery, stop).await? } else { Recovered::NotDone };
    let is_unknown = match before {
        Recovered::Done((reply, context)) => return Ok((reply.into(), context)),
        Recovered::Unknown if parks => return Err(given_up(doubt(lease))),
        Recovered::Unknown => true,
        Recovered::NotDone => false,
    };
    if is_cancelled(flow, lease).await.map_err(NotDone::Stopped)? {
        // "Cancelled" says that nothing has happened.
        return Err(given_up(if is_unknown { FailReason::interrupted() } else { FailReason::cancelled() }));
    }
    sync_starts(flow, &[lease]).await.map_err(NotDone::Stopped)?;
    lease.is_effect_open = false;
    match run(flow, handler, lease, delivery, stop).await {
        // It has panicked or run for too long. That is charged as a failure, of which the next attempt would not be told.
        Err(failure @ NotDone::Failed { .. }) if lease.is_effect_open && flow.recovers() => {
            match ask(flow, lease, delivery, stop).await? {
                Recovered::Done((reply, context)) => Ok((reply.into(), context)),
                Recovered::Unknown if parks => Err(given_up(FailReason::interrupted())),
                Recovered::Unknown | Recovered::NotDone => Err(failure),
            }
        }
        ran => ran,
    }
}

/// Why `recover` was asked, as the reason of a dead letter.
fn doubt(lease: &Lease) -> FailReason {
    if was_cut_off(lease) { FailReason::interrupted() } else { FailReason::late() }
}

pub(super) const fn given_up(reason: FailReason) -> NotDone {
    NotDone::Failed { failing: Failing::ForGood(reason), asked: None, error: None }
}

/// What the user's function says, and the context in which it may have sent something.
async fn ask(
    flow: &Flow,
    lease: &Lease,
    delivery: &Delivery,
    stop: Stop<'_>,
) -> Result<Recovered<(Reply, Context)>, NotDone> {
    let Some(recover) = &flow.recover else { return Ok(Recovered::Unknown) };
    let (claim, context) = (lease.claim(), lease.context(flow, delivery));
    let (cut_off, span) = (CutOff(std::slice::from_ref(&context)), flow.spans.attempt(claim, delivery));
    let asked = Caught::new(recover.ask(context.clone())).instrument(span.clone());
    let answer = tokio::select! {
        biased;
        answer = timeout(&*flow.clock, flow.policy.max_run(), asked) => answer,
        stopped = stopped(lease, stop) => return Err(stopped),
    };
    let _in_span = span.enter();
    let not_done = match answer {
        Some(Ok(Ok(recovered))) => {
            let why = if was_cut_off(lease) { "a run was cut off" } else { "the message is late" };
            tracing::info!(?recovered, "{why}, and `recover` has answered");
            if matches!(recovered, Recovered::Done(_)) {
                std::mem::forget(cut_off);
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
    Err(match not_done {
        NotDone::Failed { failing: Failing::Retry { .. }, error, .. }
            if claim.counters.failures + 1 >= claim.rules.max_failures =>
        {
            NotDone::Failed { failing: Failing::ForGood(doubt(lease)), asked: None, error }
        }
        // The store has not counted this interruption, and only a lapse brings the question back.
        NotDone::Failed { failing: Failing::Retry { .. }, .. }
            if lease.is_effect_open && !claim.interrupted =>
        {
            NotDone::Stopped(Unsettled::OutcomeUnknown(None))
        }
        other => other,
    })
}

/// Whether it is a job that somebody has asked to cancel.
pub(super) async fn is_cancelled(flow: &Flow, lease: &Lease) -> Result<bool, Unsettled> {
    let Some(job) = &lease.held.job else { return Ok(false) };
    flow.client.call(job.is_cancelled(), flow.client.longest_call()).await.map_err(Unsettled::Store)
}

/// Makes it survive a power loss that these handlers start, where somebody will ask.
pub(super) async fn sync_starts(flow: &Flow, leases: &[&Lease]) -> Result<(), Unsettled> {
    if !flow.recovers() {
        return Ok(());
    }
    let (client, limit) = (&flow.client, flow.client.longest_call());
    // A server may have answered the claim ahead of its disk. It does not so with this.
    let started = leases.iter().map(|lease| lease.request(Verb::Started, None)).collect();
    for answer in client.write(started, limit).await {
        if let SettleAnswer::Refused(refusal) = answer.map_err(Unsettled::Store)? {
            return Err(client.refused(refusal));
        }
    }
    let claims: Vec<_> = leases.iter().map(|lease| lease.claim().clone()).collect();
    client.call(client.store.sync_starts(&claims), limit).await.map_err(Unsettled::Store)
}
