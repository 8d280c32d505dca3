//! Step 3 for an unsuccessful run: counts the attempt, dead-letters the message, or releases the claim.

use std::sync::Arc;
use std::time::Duration;

use super::dead_letters;
use super::retries::first_attempt;
use super::retries::plan::{self, NextTry};
use crate::claim::{Failing, Standing, Transition};
use crate::error::ErrorChain;
use crate::flow::claim::single_write::promote::{self, Purpose};
use crate::flow::claim::unclaimed::dispose;
use crate::flow::disposition::{Disposition, Later, Settled, Unsettled};
use crate::flow::execution::attempt::{log_failure, retry_error};
use crate::flow::execution::expiry;
use crate::flow::reports::ended_tx;
use crate::flow::write::commit;
use crate::flow::write::writer::write_one;
use crate::flow::{AttemptError, Flow, Lease, LoadedMessage, Write, modes};
use crate::outcome::FailReason;

/// Records the unsuccessful attempt in the store, and returns what to do with the delivery.
pub(in crate::flow) async fn store(
    flow: &Arc<Flow>,
    lease: Lease,
    message: LoadedMessage<'_>,
    mut attempt_error: AttemptError,
) -> Disposition {
    message.set_failed_slowly(lease.has_failed_slowly);
    if let Some(reason) = lease.rejection.get() {
        message.rejection.get_or_init(|| reason.clone());
    }
    // A message that was postponed before its expiry was checked would otherwise be retried without any delay.
    let time_left = expiry::time_left(flow, &lease, message.delivery).filter(|_| lease.has_started());
    let claimed = match attempt_error {
        // These would only release the claim.
        AttemptError::Stopped(unsettled) if lease.is_provisional() => {
            if !matches!(unsettled, Unsettled::Cancelled) && lease.held.has_run_provisionally() {
                message.mark_interrupted();
            }
            // Such as a deadlock after the handler's own commit. In an outage, the message must not wait for the check.
            if matches!(unsettled, Unsettled::Store(_) | Unsettled::Cancelled)
                && lease.held.has_run_provisionally()
            {
                let flow = Arc::clone(flow);
                let held = Arc::clone(&lease.held);
                crate::task::spawn(async move { ended_tx::check_failed_run(&flow, &held).await });
            }
            return Disposition::Unsettled(unsettled);
        }
        AttemptError::Ignored if lease.is_provisional() => return Disposition::Settle(Settled::Ignored),
        _ => promote::one(flow, lease, Purpose::StoreFailure).await,
    };
    let mut lease = match claimed {
        Ok(lease) => lease,
        Err(unclaimed) => return dispose(flow, message, unclaimed).await,
    };
    // Publishing a dead letter is an effect too, so the lease counts as started even if the handler did not run.
    lease.start();
    // For a run that was stopped, the release does this.
    if !matches!(attempt_error, AttemptError::Stopped(_))
        && lease.held.has_unrecorded_calls()
        && let Err(error) = Box::pin(lease.held.record_interrupted_calls(flow.client.call_timeout())).await
    {
        return Disposition::Unsettled(Unsettled::Store(error));
    }
    let mut next_try =
        lease.is_enforced().then(|| plan::next_try(flow, &lease, &message, &mut attempt_error)).flatten();
    if let Some(left) = time_left {
        expiry::limit_delay(left, &mut attempt_error, next_try.as_mut());
    }
    let disposition = match lease.is_enforced() {
        false => modes::dispose_failure(flow, &lease, attempt_error),
        true => match write(flow, &mut lease, message, attempt_error).await {
            Ok(disposition) => {
                drop(lease);
                return schedule(flow, message, disposition, next_try).await;
            }
            Err(refused) if !refused.leaves_claim() => return Disposition::Unsettled(refused),
            Err(unsettled) => {
                // A store that grants claims but fails writes would otherwise make this look like a crash loop.
                if flow.retries.durable.is_some()
                    && lease.claim().counters.interruptions > 0
                    && unsettled.is_undecided()
                {
                    lease.release_until_stored(flow);
                }
                Disposition::Unsettled(unsettled)
            }
        },
    };
    // Release the claim. If it expired instead, that would count as an interruption of the message.
    lease.release().await;
    disposition
}

/// Applies `next_try` to a message that must wait, because the record's own delay is capped. Also paces failures.
async fn schedule(
    flow: &Flow,
    message: LoadedMessage<'_>,
    disposition: Disposition,
    next_try: Option<NextTry>,
) -> Disposition {
    let (&Disposition::Later { why, .. }, Some(NextTry { delay, history, follows_failure })) =
        (&disposition, next_try)
    else {
        return disposition;
    };
    let pause =
        if follows_failure { flow.schedule.record_failure(history.failures == 1) } else { Duration::ZERO };
    if let Some(entry) = message.queued() {
        Box::pin(first_attempt::store(flow, entry)).await;
    }
    message.set_retry_history(history);
    if !pause.is_zero() {
        flow.clock.sleep(pause).await;
    }
    Disposition::Later { why, retry_after: delay.saturating_sub(pause) }
}

async fn write(
    flow: &Arc<Flow>,
    lease: &mut Lease,
    message: LoadedMessage<'_>,
    attempt_error: AttemptError,
) -> Result<Disposition, Unsettled> {
    let is_declined = lease.held.queued.as_ref().is_some_and(|entry| entry.ticket.is_declined());
    let mut write = async |write: Write| write_one(flow, lease, write).await;
    let later = |retry_after| Ok(Disposition::Later { why: Later::Failed, retry_after });
    let (reason, ran) = match attempt_error {
        AttemptError::Stopped(unsettled) => return Err(unsettled),
        AttemptError::HeldBack => return Err(Unsettled::Cancelled),
        AttemptError::Ignored => {
            write(Write::ignored()).await?;
            lease.held.discard_steps().await;
            return Ok(Disposition::Settle(Settled::Ignored));
        }
        AttemptError::Postponed(delay) | AttemptError::Unavailable { delay, .. } => {
            write(Transition::Release { delay: if is_declined { Duration::ZERO } else { delay } }.into())
                .await?;
            return Ok(Disposition::Later { why: Later::NotYet, retry_after: delay });
        }
        AttemptError::Failed { failing, error, .. } => match write(Transition::Fail(failing).into()).await? {
            Standing::Owed(reason) => {
                flow.dead_letters.note_last_attempt(lease.claim(), &reason, error, flow.clock.wall());
                (reason, true)
            }
            Standing::Released { retry_after, .. } => {
                flow.dead_letters.note_attempt(lease.claim(), error.unwrap_or_default(), flow.clock.wall());
                return later(retry_after);
            }
            _ => return later(Duration::ZERO),
        },
        AttemptError::DeadLetterPending(reason) => (reason, false),
    };
    dead_letters::publish_failed_operation(flow, lease, message, reason, ran).await.map(Disposition::Settle)
}

/// Classifies a failed commit. Only a [refusal](commit::refusal) counts as a failed attempt.
pub(in crate::flow) fn from_commit_error(flow: &Flow, lease: &Lease, unsettled: Unsettled) -> AttemptError {
    let Some(error) = commit::refusal(&unsettled) else { return AttemptError::Stopped(unsettled) };
    let (key, position, attempt) = lease.log_fields();
    if let Some(reason) = ended_tx::reason_to_park(lease.claim(), error).filter(|_| !flow.retry_rejected) {
        tracing::warn!(%key, position, attempt, "the message is parked, because {reason}");
        let failing = Failing::ForGood(FailReason::Parked(reason));
        return AttemptError::Failed { failing, requested_delay: None, error: None };
    }
    log_failure!(warn, flow, %key, position, attempt, %error, "the handler's transaction was refused");
    retry_error(flow, lease.claim(), None, Some(ErrorChain::from_display(&error.to_string())))
}
