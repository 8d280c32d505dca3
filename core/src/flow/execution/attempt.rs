//! Step 2b: runs the handler once under a claim, and turns its errors, panics and timeouts into an [`AttemptError`].

use std::time::Duration;

use tracing::Instrument;

use super::batch::BatchRole;
use super::start::StartGate;
use super::{crash_loop, early_messages, expiry, late_messages, lock_timeout, recover, replay};
use crate::cancellation::Stop;
use crate::claim::{Claim, Failing, SettleAnswer, Stage, Transition};
use crate::clock::jittered;
use crate::error::ErrorChain;
use crate::flow::admission::decode;
use crate::flow::disposition::Unsettled;
use crate::flow::outcome::deferral;
use crate::flow::outcome::retries::other_sources;
use crate::flow::{Flow, IsolationPermit, Lease, Starter};
use crate::handler::{AttemptTimer, Context, Effect, Failure, FailureKind, Run};
use crate::logs::without_span;
use crate::message::delivery::Delivery;
use crate::outbox::lost_jobs::marking_jobs;
use crate::outbox::suppress_if;
use crate::outcome::{CANCELLED, FailReason, truncate_reason};
use crate::policy::OnLate;
use crate::store::only;
use crate::store::tx_capacity::TxSlot;
use crate::unwind::{Caught, caught, drop_caught, panic_text};

/// Returns what may have kept a handler with this slot beyond its time limit.
pub(super) fn time_limit_hint(slot: Option<&TxSlot>) -> &'static str {
    match slot {
        Some(slot) if slot.may_be_silent() => "; connections to the database went silent while it ran",
        Some(slot) if slot.may_exhaust_pool() => {
            "; if it uses its pool besides its transaction, it may have waited for a connection while handlers held \
             all of them"
        }
        _ => "",
    }
}

/// Logs a retryable failure at `$level`, or at the debug level if durable retries have logged too many recently.
macro_rules! log_failure {
    ($level:ident, $flow:expr, $($event:tt)+) => {
        if $flow.retries.durable.is_none() || $flow.schedule.may_log() {
            tracing::$level!($($event)+);
        } else {
            tracing::debug!($($event)+);
        }
    };
}
pub(in crate::flow) use log_failure;

/// Why an attempt produced no completion.
#[derive(Debug)]
pub(crate) enum AttemptError {
    /// The handler failed. `failing` says whether the message is retried, `requested_delay` is the retry delay that
    /// the handler asked for, and `error` is its error.
    Failed { failing: Failing, requested_delay: Option<Duration>, error: Option<ErrorChain> },
    /// The handler ignored the message.
    Ignored,
    /// The message must wait for this long. No attempt is counted.
    Postponed(Duration),
    /// Like `Postponed`, because a dependency is unavailable. `error` is the text of the handler's error.
    Unavailable { delay: Duration, error: Option<String> },
    /// The operation failed permanently before this claim, and its dead letter is still pending.
    DeadLetterPending(FailReason),
    /// The handler did not [start](super::start), and the message needs a new admission.
    HeldBack,
    /// The run was cancelled or could not start. No attempt is counted.
    Stopped(Unsettled),
}

impl AttemptError {
    /// Returns whether the message is only delayed.
    pub(in crate::flow) const fn is_deferral(&self) -> bool {
        matches!(self, Self::Postponed(_) | Self::Unavailable { .. })
    }
}

/// The result of an attempt: the handler's output and the context in which it ran, or why there is no output.
pub(in crate::flow) type Attempt = Result<(Effect, Context), AttemptError>;

/// Makes one attempt under `lease`. If the message has already run in a batch, this returns the result of that run.
pub(in crate::flow) async fn attempt(
    flow: &Flow,
    handler: &dyn Run,
    lease: &mut Lease,
    delivery: &Delivery,
    stop: Stop<'_>,
    starter: Starter<'_>,
) -> Attempt {
    match std::mem::take(&mut lease.batch_role) {
        BatchRole::Ran(ran) => return ran.map(|(reply, context)| (reply.into(), context)),
        BatchRole::HeldBack => return Err(AttemptError::HeldBack),
        BatchRole::Open | BatchRole::Last | BatchRole::Single | BatchRole::Isolated | BatchRole::Skipped => {}
    }
    if let Stage::DeadLetter(reason) = &lease.claim().stage {
        return Err(AttemptError::DeadLetterPending(reason.clone()));
    }
    if let Some(stopped) = stop_reason(lease, stop) {
        return Err(stopped);
    }
    if crash_loop::is_suspected(flow, lease)
        && Box::pin(crash_loop::check(flow, lease)).await.map_err(AttemptError::Stopped)?
    {
        return Err(AttemptError::DeadLetterPending(FailReason::CrashLoop));
    }
    if let Some(left) = other_sources::check(flow, lease).or_else(|| decode::refusal(delivery)) {
        lease.permit = None;
        return Err(left);
    }
    // The start decides. This only saves the waits and the store calls that lead up to it.
    if starter.holds_back(flow, lease) {
        return Err(AttemptError::HeldBack);
    }
    // A late message may have completed before, which the reason `expired` would hide.
    if expiry::must_dead_letter(flow, lease, delivery)
        && late_messages::late_action(flow, lease, delivery) != Some(OnLate::DeadLetter)
    {
        lease.permit = None;
        return Err(expiry::failure());
    }
    if let Some(delay) = early_messages::delay(flow, lease, delivery) {
        lease.permit = None;
        return Err(AttemptError::Postponed(delay));
    }
    match late_messages::check_before_run(flow, lease, delivery) {
        Some(OnLate::DeadLetter) => {
            lease.permit = None;
            return Err(recover::permanent_failure(FailReason::late()));
        }
        Some(OnLate::Run) => Box::pin(replay::check(flow, lease, delivery, starter)).await?,
        _ => {}
    }
    if lease.permit.is_none() {
        lease.permit = Some(tokio::select! {
            biased;
            permit = acquire_permit(flow, lease) => permit.map_err(AttemptError::Stopped)?,
            stopped = wait_for_stop(lease, stop) => return Err(stopped),
        });
    }
    lease.start();
    let _running = flow.client.activity.progressing();
    let attempt = match recover::is_needed(flow, lease) {
        true => Box::pin(recover::attempt(flow, handler, lease, delivery, stop, starter)).await,
        false => run(flow, handler, lease, delivery, stop, starter).await,
    };
    // `recover` can end the attempt without a run.
    if !matches!(attempt, Err(AttemptError::HeldBack)) {
        lease.admission.spend();
    }
    if !lease.runs_in_isolation() {
        lease.permit = None;
    }
    attempt
}

/// Waits for a permit, and only then tells the store that the handler is starting.
async fn acquire_permit(flow: &Flow, lease: &Lease) -> Result<IsolationPermit, Unsettled> {
    let permit = if lease.runs_in_isolation() {
        IsolationPermit::exclusive().await
    } else {
        IsolationPermit::shared().await
    };
    if lease.must_announce() {
        let responses = flow
            .client
            .write(vec![lease.request(Transition::Started, None)], flow.client.call_timeout())
            .await;
        if let SettleAnswer::Refused(refusal) = only(responses).map_err(Unsettled::Store)? {
            return Err(flow.client.count_refusal(refusal));
        }
    }
    Ok(permit)
}

/// Runs the handler within its time limit, until it ends or must stop.
pub(in crate::flow) async fn run(
    flow: &Flow,
    handler: &dyn Run,
    lease: &mut Lease,
    delivery: &Delivery,
    stop: Stop<'_>,
    starter: Starter<'_>,
) -> Attempt {
    let context = lease.context(flow, delivery);
    let inherited = lease.tx_slot.take().map(|slot| *slot);
    let mut gate = StartGate::new(starter, flow, lease);
    let slot = tokio::select! {
        biased;
        slot = gate.start(handler, std::slice::from_ref(&context), inherited) => slot,
        stopped = wait_for_stop(lease, stop) => return Err(stopped),
    };
    let reservation = gate.reservation;
    let partition = gate.partition;
    let slot = slot.inspect_err(|_| {
        drop(lease.held.take_begun());
        lease.admission.refund(0);
    })?;
    // The start may have waited.
    if let Some(stopped) = stop_reason(lease, stop) {
        return Err(stopped);
    }
    let spent = lease.admission.spend();
    lease.set_effect_possible(true);
    let claim = lease.claim();
    let time_limit = flow.policy.time_limit();
    let mut gate = StartGate::new(starter, flow, lease);
    (gate.reservation, gate.partition) = (reservation, partition);
    let abort_guard = AbortGuard(std::slice::from_ref(&context));
    let span = flow.reports.spans.attempt(claim, delivery);
    let began = flow.clock.monotonic();
    let timer = AttemptTimer::new(&*flow.clock, time_limit, began)
        .reporting_to(&flow.client.activity)
        .with_slot(slot, &gate);
    let run = Caught::new(handler.run_within(context.clone(), claim, &timer)).instrument(span.clone());
    let run = marking_jobs(context.delivery().marks().settled_before, run);
    flow.reports.runs.add(1);
    let mut run_result = tokio::select! {
        biased;
        run_result = timer.run(suppress_if(lease.is_rebuilding, run)) => run_result,
        stopped = wait_for_stop(lease, stop) => return Err(stopped),
    };
    if let Some(hold) = timer.hold() {
        if !timer.has_started() {
            gate.cancel();
            lease.admission.refund(spent);
        }
        lease.set_effect_possible(false);
        return Err(hold.into());
    }
    let has_returned = matches!(run_result, Some(Ok(_)));
    lease.held.journal.overrule(&mut run_result);
    let slot = timer.into_slot();
    let took = flow.clock.monotonic().saturating_sub(began);
    flow.reports.handler_seconds.record(took);
    flow.reports.spans.record_run(std::slice::from_ref(&span), run_result.as_ref());
    let _in_span = span.enter();
    let attempt_error = match run_result {
        Some(Ok(Ok(mut effect))) => {
            std::mem::forget(abort_guard);
            if let Some(tx) = &mut effect.commit {
                tx.guards().spans = flow.reports.spans.until_commit(std::slice::from_ref(&span));
            }
            return Ok((effect.holding(slot), context));
        }
        Some(Ok(Err(failure))) => {
            let failure = lock_timeout::reclassify(flow, handler, lease, delivery, starter, took, failure);
            classify_failure(flow, lease, failure)
        }
        Some(Err(panic)) => {
            log_failure!(
                error,
                flow,
                key = without_span(&claim.key),
                panic = panic_text(&*panic),
                "the handler panicked"
            );
            let error = format!("the handler panicked: {}", panic_text(&*panic));
            drop_caught(panic);
            retry_error(flow, claim, None, Some(ErrorChain::from_display(&error)))
        }
        None => {
            if let Some(error) = lease.held.journal.outage() {
                return Err(AttemptError::Stopped(Unsettled::Store(error)));
            }
            let hint = time_limit_hint(slot.as_ref());
            log_failure!(
                error,
                flow,
                key = without_span(&claim.key),
                ?time_limit,
                "the handler exceeded its time limit (`Policy::time_limit`) and was cancelled{hint}"
            );
            let error = format!("the handler exceeded its time limit of {time_limit:?}{hint}");
            retry_error(flow, claim, None, Some(ErrorChain::from_display(&error)))
        }
    };
    // A handler's own `ignore()` and a `recover` check may have called the dependency that the rate limit protects.
    if matches!(attempt_error, AttemptError::Ignored)
        && flow.control.as_ref().is_some_and(|control| control.rate_interval().is_some())
        && !recover::is_needed(flow, lease)
        && caught(|| handler.__private_is_unrouted(&context)) == Some(true)
    {
        gate.cancel();
        lease.admission.refund(spent);
    }
    lease.has_failed_slowly =
        flow.clock.monotonic() >= began + crate::flow::outcome::retries::recent::SLOW_FAILURE;
    lease.set_effect_possible(!has_returned);
    Err(unless_stopped(attempt_error, lease, stop))
}

/// Replaces a retryable failure with `Stopped` if the handler had been told to stop, so that no attempt is counted.
pub(in crate::flow) fn unless_stopped(
    attempt_error: AttemptError,
    lease: &Lease,
    stop: Stop<'_>,
) -> AttemptError {
    let is_retry = matches!(attempt_error, AttemptError::Failed { failing: Failing::Retry { .. }, .. });
    stop_reason(lease, stop).filter(|_| is_retry).unwrap_or(attempt_error)
}

/// When dropped, discards the run's outbox messages and cancels the tasks that work for its handler. A successful run
/// disarms the guard with `mem::forget`.
pub(in crate::flow) struct AbortGuard<'a>(pub(in crate::flow) &'a [Context]);

impl Drop for AbortGuard<'_> {
    fn drop(&mut self) {
        self.0.iter().for_each(Context::abort);
    }
}

/// Waits until the handler must stop, and returns the reason.
pub(in crate::flow) async fn wait_for_stop(lease: &Lease, stop: Stop<'_>) -> AttemptError {
    AttemptError::Stopped(tokio::select! {
        biased;
        () = lease.held.lost.raised() => Unsettled::LeaseLost,
        () = stop.requested() => Unsettled::Cancelled,
    })
}

/// Returns the reason if the handler must stop now.
pub(in crate::flow) fn stop_reason(lease: &Lease, stop: Stop<'_>) -> Option<AttemptError> {
    if lease.held.lost.is_raised() {
        return Some(AttemptError::Stopped(Unsettled::LeaseLost));
    }
    stop.is_requested().then(|| AttemptError::Stopped(Unsettled::Cancelled))
}

/// Converts the handler's `failure` into an [`AttemptError`], and logs it. A store outage does not count as an
/// attempt.
pub(in crate::flow) fn classify_failure(flow: &Flow, lease: &Lease, mut failure: Failure) -> AttemptError {
    let claim = lease.claim();
    if let Some(fault) = lease.held.journal.fault() {
        drop_caught(std::mem::replace(&mut failure, fault));
        if lease.held.lost.is_raised() {
            return AttemptError::Stopped(Unsettled::LeaseLost);
        }
    }
    if let Some(error) = failure.store_error() {
        if !error.is_conflict() {
            flow.client.count_error(error);
        }
        return AttemptError::Stopped(Unsettled::Store(error.clone()));
    }
    let error = failure.chain();
    let key = without_span(&claim.key);
    let cause = error.as_ref().map(ToString::to_string);
    drop_caught(failure.source);
    let reason = match failure.kind {
        FailureKind::Ignore => {
            flow.reports.unusable.record_skip(cause.as_deref());
            return AttemptError::Ignored;
        }
        FailureKind::Postpone(delay) => {
            deferral::decline(flow, lease, delay);
            return AttemptError::Postponed(delay);
        }
        FailureKind::Snooze(delay) => return deferral::snooze(flow, lease, delay, error),
        kind @ (FailureKind::Unavailable | FailureKind::Unsupported) => {
            const EVENT: &str = "the message can't be handled yet, and waits without using up attempts";
            if flow.reports.outage.may_warn(flow.clock.monotonic()) {
                tracing::warn!(key, cause, "{EVENT}");
            } else {
                tracing::debug!(key, cause, "{EVENT}");
            }
            return deferral::unavailable(flow, lease, error, matches!(kind, FailureKind::Unsupported));
        }
        FailureKind::Retry(delay) => {
            log_failure!(warn, flow, key, cause, "the handler failed");
            return retry_error(flow, claim, delay, error);
        }
        FailureKind::Reject(reason) if reason == CANCELLED => FailReason::Rejected(reason),
        FailureKind::Reject(reason) => {
            tracing::warn!(key, cause, reason = ?reason, "the handler rejected the message");
            flow.reports.unusable.record_rejection(&reason);
            lease.rejection.get_or_init(|| truncate_reason(reason.clone()).into());
            FailReason::Rejected(reason)
        }
        FailureKind::Park(reason) => {
            tracing::warn!(key, cause, reason = ?reason, "the handler parked the message");
            FailReason::by_handler(reason)
        }
    };
    match flow.retry_rejected {
        true => {
            let causes = error.into_iter().flat_map(|error| error.parts);
            let chain = causes.fold(ErrorChain::from_display(&reason), ErrorChain::then);
            retry_error(flow, claim, None, Some(chain))
        }
        false => AttemptError::Failed { failing: Failing::ForGood(reason), requested_delay: None, error },
    }
}

/// Returns a failure that is retried after `requested_delay`, or else after the policy's backoff.
pub(in crate::flow) fn retry_error(
    flow: &Flow,
    claim: &Claim,
    requested_delay: Option<Duration>,
    error: Option<ErrorChain>,
) -> AttemptError {
    let failures = claim.counters.failures.saturating_add(1);
    let delay = requested_delay
        .unwrap_or_else(|| jittered(&*flow.clock, flow.policy.backoff().ceiling(failures), 0.0..1.0));
    AttemptError::Failed { failing: Failing::Retry { delay }, requested_delay, error }
}
