//! The steps in their order, for one message of a batch.

use std::sync::Arc;
use std::time::Duration;

use crate::activity::Wait;
use super::unclaimed::dispose;
use super::attempt::attempt;
use super::claim::Claimed;
use super::disposition::{Disposition, Unsettled};
use super::{AttemptError, CommitResult, Completion, Flow, Lease, Message, SHORT_TIMEOUT, failure};
use crate::clock::{jittered, timeout};
use crate::handler::Run;
use crate::message::identify::NotNow;
use crate::mode::Mode;
use crate::cancellation::Stop;

/// This many conflicts in a row are put down to ordinary contention.
const CONTENTION_CONFLICTS: u32 = 24;

/// Before the claim: finds out what `message` is. Only under `Enforce` does it have to wait for a look-up.
pub(crate) async fn identify(
    flow: &Flow,
    mode: Mode,
    message: &mut Message,
    stop: Stop<'_>,
) -> Result<(), Unsettled> {
    let limit =
        flow.client.call_timeout().min(if mode.is_enforced() { Duration::MAX } else { SHORT_TIMEOUT });
    let found = tokio::select! {
        biased;
        found = timeout(&*flow.clock, limit, message.identify(flow)) => found,
        () = stop.requested() => return Err(Unsettled::Cancelled),
    };
    match found.unwrap_or_else(|| Err(NotNow::new(format!("no answer within {limit:?}")))) {
        Err(not_now) if mode.is_enforced() => Err(Unsettled::NoIdNow(not_now)),
        _ => Ok(()),
    }
}

/// What [`handle`] leaves to its caller.
pub(crate) enum Handled {
    /// Give it to a writer, and settle when that has stored it.
    Done(Completion),
    Decided(Disposition),
}

/// Where the messages around this one have a say in it. By default there are none.
pub(crate) trait Caller: Send {
    /// Polled while the handler runs. Ends when that must be cancelled.
    fn cancelled(&mut self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }

    /// The handler has ended, and a transaction or a `failure` is stored next. Whether that may be.
    fn before_write(&mut self, _failure: Option<&mut AttemptError>) -> impl Future<Output = bool> + Send {
        std::future::ready(true)
    }

    /// The claim whose handler starts as soon as this one's outcome is stored.
    fn next(&mut self) -> Option<&mut Lease> {
        None
    }
}

impl Caller for () {}

/// After the claim: answers `message`, or runs its handler.
pub(crate) async fn handle(
    flow: &Arc<Flow>,
    handler: &dyn Run,
    message: &Message,
    claimed: Claimed,
    stop: Stop<'_>,
    caller: &mut impl Caller,
) -> Handled {
    const CANCELLED: AttemptError = AttemptError::Stopped(Unsettled::Cancelled);
    let mut lease = match claimed {
        Ok(lease) => lease,
        Err(unclaimed) => return Handled::Decided(dispose(flow, message, unclaimed).await),
    };
    let (mut conflicts, mut in_conflict) = (0, None);
    let attempt_error = loop {
        let ran = tokio::select! {
            biased;
            ran = attempt(flow, handler, &mut lease, &message.delivery, stop) => ran,
            () = caller.cancelled() => break CANCELLED,
        };
        let mut completion = match ran {
            Ok((effect, context)) => Completion::new(lease, effect, Some(context)),
            // Given back before anything else: there may be little time left.
            Err(stopped @ AttemptError::Stopped(_)) => break stopped,
            Err(mut failure) => {
                lease.retain_rejection(flow, &failure);
                break if caller.before_write(Some(&mut failure)).await { failure } else { CANCELLED };
            }
        };
        let stored = match completion.is_in_tx() {
            false => match completion.send_without_outcome(flow).await {
                Ok(()) if completion.needs_write(flow) => return Handled::Done(completion),
                sent => sent.map(|()| CommitResult::Committed),
            },
            true if caller.before_write(None).await => {
                let next = caller.next().filter(|_| conflicts == 0 && handler.commits_on_server());
                Box::pin(completion.commit(flow, next)).await
            }
            true => Err(Unsettled::Cancelled),
        };
        if let Ok(CommitResult::Committed) = stored {
            return Handled::Decided(Disposition::Settle(completion.finish(flow)));
        }
        lease = completion.lease;
        if let Err(unsettled) = stored {
            break failure::from_commit_error(flow, &lease, unsettled);
        }
        lease.set_effect_possible(false);
        // What the transaction had read has changed: again, under the same claim.
        conflicts += 1;
        // One conflict is normal, and the handler can run for long after it.
        if conflicts > 2 {
            in_conflict.get_or_insert_with(|| flow.client.activity.waiting(Wait::Conflicts));
        }
        tokio::select! {
            biased;
            () = after_conflict(flow, conflicts) => {}
            () = stop.requested() => {}
        }
    };
    drop(in_conflict);
    Handled::Decided(Box::pin(failure::store(flow, lease, &message.delivery, attempt_error)).await)
}

/// Backs off from the second conflict on, so that transactions that compete for one key do not all retry together.
///
/// Ordinary contention ends within a few short waits. Conflicts that go on have another cause, and the waits grow to 10 s.
pub(crate) async fn after_conflict(flow: &Flow, conflicts: u32) {
    if let Some(exponent) = conflicts.checked_sub(2) {
        let ceiling = Duration::from_millis(match conflicts.checked_sub(CONTENTION_CONFLICTS) {
            None => 200.min(1 << exponent.min(10)),
            Some(further) => 10_000.min(200 << (further / 2).min(10)),
        });
        let wait = jittered(&*flow.clock, ceiling, 0.0..1.0);
        flow.clock.sleep(wait).await;
    }
}
