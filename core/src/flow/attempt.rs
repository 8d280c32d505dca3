//! Step 2, with a claim: one run of the handler, whatever the handler does.

use std::time::Duration;

use tracing::Instrument;

use super::batch::Part;
use super::disposition::Unsettled;
use super::{Flow, Lease, RunPermit, late, recover};
use crate::claim::{Claim, Failing, SettleAnswer, Stage, Verb};
use crate::clock::jittered;
use crate::error::ErrorChain;
use crate::handler::{Context, Effect, Failure, FailureKind, MaxRun, OnLate, Run};
use crate::message::delivery::Delivery;
use crate::outcome::{CANCELLED, FailReason};
use crate::stop::Stop;
use crate::store::only;
use crate::unwind::{Caught, drop_caught, panic_text};

/// Why an attempt leaves no completion.
#[derive(Debug)]
pub(crate) enum NotDone {
    /// `asked` is the wait that the handler asked for itself, `error` what it failed of.
    Failed { failing: Failing, asked: Option<Duration>, error: Option<String> },
    /// The handler does not want the message.
    Ignored,
    /// It is to wait for so long, uncharged.
    Postponed(Duration),
    /// The operation was given up before, and its dead letter is owed.
    GivenUp(FailReason),
    /// It was stopped from outside, or could not be started. Charged to nobody.
    Stopped(Unsettled),
}

pub(super) type Attempt = Result<(Effect, Context), NotDone>;

pub(super) async fn attempt(
    flow: &Flow,
    handler: &dyn Run,
    lease: &mut Lease,
    delivery: &Delivery,
    stop: Stop<'_>,
) -> Attempt {
    if let Part::Ran(ran) = std::mem::take(&mut lease.part) {
        return ran.map(|(reply, context)| (reply.into(), context));
    }
    if let Stage::DeadLetter(reason) = &lease.claim().stage {
        return Err(NotDone::GivenUp(reason.clone()));
    }
    if let Some(stopped) = is_stopped(lease, stop) {
        return Err(stopped);
    }
    if late::at_turn(flow, lease, delivery) == Some(OnLate::DeadLetter) {
        lease.permit = None;
        return Err(recover::given_up(FailReason::late()));
    }
    if lease.permit.is_none() {
        lease.permit = Some(tokio::select! {
            biased;
            permit = may_start(flow, lease) => permit.map_err(NotDone::Stopped)?,
            stopped = stopped(lease, stop) => return Err(stopped),
        });
    }
    lease.start();
    let _running = flow.client.activity.progressing();
    let attempt = match recover::is_needed(flow, lease) {
        true => Box::pin(recover::attempt(flow, handler, lease, delivery, stop)).await,
        false => run(flow, handler, lease, delivery, stop).await,
    };
    if !lease.runs_alone() {
        lease.permit = None;
    }
    attempt
}

/// Waits for a permit, and only then tells the store that the handler starts.
async fn may_start(flow: &Flow, lease: &Lease) -> Result<RunPermit, Unsettled> {
    let permit = if lease.runs_alone() { RunPermit::alone().await } else { RunPermit::among_others().await };
    if lease.must_announce {
        let answers =
            flow.client.write(vec![lease.request(Verb::Started, None)], flow.client.longest_call()).await;
        if let SettleAnswer::Refused(refusal) = only(answers).map_err(Unsettled::Store)? {
            return Err(flow.client.refused(refusal));
        }
    }
    Ok(permit)
}

pub(super) async fn run(
    flow: &Flow,
    handler: &dyn Run,
    lease: &mut Lease,
    delivery: &Delivery,
    stop: Stop<'_>,
) -> Attempt {
    lease.is_effect_open = true;
    let (claim, max_run) = (lease.claim(), flow.policy.max_run());
    let context = lease.context(flow, delivery);
    let cut_off = CutOff(std::slice::from_ref(&context));
    let span = flow.spans.attempt(claim, delivery);
    let began = flow.clock.monotonic();
    let limit = MaxRun::new(&*flow.clock, max_run, began).reporting_to(&flow.client.activity);
    let run = Caught::new(handler.run_within(context.clone(), claim, &limit)).instrument(span.clone());
    flow.runs.add(1);
    let ended = tokio::select! {
        biased;
        ended = limit.of(run) => ended,
        stopped = stopped(lease, stop) => return Err(stopped),
    };
    flow.handler_seconds.record(flow.clock.monotonic().saturating_sub(began));
    let _in_span = span.enter();
    let has_answered = matches!(ended, Some(Ok(_)));
    let not_done = match ended {
        Some(Ok(Ok(effect))) => {
            std::mem::forget(cut_off);
            return Ok((effect, context));
        }
        Some(Ok(Err(failure))) => failed(flow, claim, failure),
        Some(Err(panic)) => {
            tracing::error!(panic = panic_text(&*panic), "the handler panicked");
            let error = format!("the handler panicked: {}", panic_text(&*panic));
            drop_caught(panic);
            retry(flow, claim, None, Some(error))
        }
        None => {
            tracing::error!(?max_run, "the handler ran too long and was cancelled");
            retry(flow, claim, None, Some(format!("the handler ran for longer than max_run, {max_run:?}")))
        }
    };
    lease.is_effect_open = !has_answered;
    Err(unless_stopped(not_done, lease, stop))
}

/// A handler that fails because it was told to stop is not to blame.
pub(super) fn unless_stopped(not_done: NotDone, lease: &Lease, stop: Stop<'_>) -> NotDone {
    let is_retry = matches!(not_done, NotDone::Failed { failing: Failing::Retry { .. }, .. });
    is_stopped(lease, stop).filter(|_| is_retry).unwrap_or(not_done)
}

/// A run that has not ended well. Dropped, it tells whoever works for its handler.
pub(super) struct CutOff<'a>(pub(super) &'a [Context]);

impl Drop for CutOff<'_> {
    fn drop(&mut self) {
        self.0.iter().for_each(Context::cut_off);
    }
}

/// Ends with the reason when a handler must not go on.
pub(super) async fn stopped(lease: &Lease, stop: Stop<'_>) -> NotDone {
    NotDone::Stopped(tokio::select! {
        biased;
        () = lease.held.lost.raised() => Unsettled::LeaseLost,
        () = stop.asked() => Unsettled::Cancelled,
    })
}

/// The same, if it is so now.
pub(super) fn is_stopped(lease: &Lease, stop: Stop<'_>) -> Option<NotDone> {
    if lease.held.lost.is_raised() {
        return Some(NotDone::Stopped(Unsettled::LeaseLost));
    }
    stop.is_asked().then(|| NotDone::Stopped(Unsettled::Cancelled))
}

pub(super) fn failed(flow: &Flow, claim: &Claim, failure: Failure) -> NotDone {
    if let Some(error) = failure.of_store() {
        flow.client.count(error);
        return NotDone::Stopped(Unsettled::Store(error.clone()));
    }
    let chain = failure.chain();
    let error = chain.as_ref().map(ErrorChain::shortened);
    let cause = chain.map_or_else(|| "not given".to_owned(), |chain| chain.to_string());
    drop_caught(failure.source);
    let reason = match failure.kind {
        FailureKind::Ignore => return NotDone::Ignored,
        FailureKind::Postpone(delay) => return NotDone::Postponed(delay),
        FailureKind::Retry(delay) => {
            tracing::warn!(cause, "the handler failed");
            return retry(flow, claim, delay, error);
        }
        FailureKind::Reject(words) if words == CANCELLED => FailReason::Rejected(words),
        FailureKind::Reject(words) => {
            tracing::warn!(cause, reason = ?words, "the handler rejected the message");
            FailReason::Rejected(words)
        }
        FailureKind::Park(words) => {
            tracing::warn!(cause, reason = ?words, "the handler parked the message");
            FailReason::Parked(words)
        }
    };
    match flow.retry_rejected {
        true => {
            let chain = error.into_iter().fold(ErrorChain::from_display(&reason), ErrorChain::then);
            retry(flow, claim, None, Some(chain.shortened()))
        }
        false => NotDone::Failed { failing: Failing::ForGood(reason), asked: None, error },
    }
}

pub(super) fn retry(flow: &Flow, claim: &Claim, asked: Option<Duration>, error: Option<String>) -> NotDone {
    let failures = claim.counters.failures.saturating_add(1);
    let delay =
        asked.unwrap_or_else(|| jittered(&*flow.clock, flow.policy.backoff().ceiling(failures), 0.0..1.0));
    NotDone::Failed { failing: Failing::Retry { delay }, asked, error }
}
