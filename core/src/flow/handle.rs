//! Drives one message through the flow: identification, then the handler, transaction retries and failure handling.

use std::sync::Arc;
use std::time::Duration;

use super::attempt::attempt;
use super::claim::Claimed;
use super::disposition::{Disposition, Unsettled};
use super::unclaimed::dispose;
use super::{AttemptError, CommitResult, Completion, Flow, Lease, Message, SHORT_TIMEOUT, failure};
use crate::activity::Wait;
use crate::cancellation::Stop;
use crate::clock::{jittered, timeout};
use crate::handler::Run;
use crate::message::identify::NotNow;
use crate::mode::Mode;

/// Up to this many consecutive transaction conflicts are treated as ordinary contention.
const MAX_ORDINARY_CONFLICTS: u32 = 24;

/// Determines the key of `message` before its claim. Only `Enforce` waits the full timeout for an ID lookup.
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
    match found.unwrap_or_else(|| Err(NotNow::new(format!("no response within {limit:?}")))) {
        Err(not_now) if mode.is_enforced() => Err(Unsettled::NoIdNow(not_now)),
        _ => Ok(()),
    }
}

/// The result of [`handle`].
pub(crate) enum Handled {
    /// The handler succeeded. Pass the completion to a writer, and settle the delivery once it is stored.
    Succeeded(Completion),
    /// Nothing is left to store, and the delivery has this disposition.
    Decided(Disposition),
}

/// Hooks through which a lane coordinates this message with its neighbours. The defaults suit a single message.
pub(crate) trait Caller: Send {
    /// Polled while the handler runs. Completes when the handler must be cancelled.
    fn cancelled(&mut self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }

    /// Called after the handler has ended, before its transaction is committed or its failure is stored. Returns
    /// whether that write may proceed.
    fn before_write(&mut self, _failure: Option<&mut AttemptError>) -> impl Future<Output = bool> + Send {
        std::future::ready(true)
    }

    /// Returns the claim whose handler starts as soon as this message's outcome is stored.
    fn next_lease(&mut self) -> Option<&mut Lease> {
        None
    }
}

impl Caller for () {}

/// Processes `message` after its claim: runs the handler if the claim was granted, and otherwise decides without it.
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
    let (mut conflicts, mut conflict_wait) = (0, None);
    let attempt_error = loop {
        let ran = tokio::select! {
            biased;
            ran = attempt(flow, handler, &mut lease, &message.delivery, stop) => ran,
            () = caller.cancelled() => break CANCELLED,
        };
        let mut completion = match ran {
            Ok((effect, context)) => Completion::new(lease, effect, Some(context)),
            // Skip `before_write`, because there may be little time left to release the claim.
            Err(stopped @ AttemptError::Stopped(_)) => break stopped,
            Err(mut failure) => {
                lease.retain_rejection(flow, &failure);
                break if caller.before_write(Some(&mut failure)).await { failure } else { CANCELLED };
            }
        };
        let stored = match completion.is_in_tx() {
            false => match completion.send_without_outcome(flow).await {
                Ok(()) if completion.needs_write(flow) => return Handled::Succeeded(completion),
                sent => sent.map(|()| CommitResult::Committed),
            },
            true if caller.before_write(None).await => {
                let next = caller.next_lease().filter(|_| conflicts == 0 && handler.commits_on_server());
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
        // Data that the transaction read has changed, so run again under the same claim.
        conflicts += 1;
        // A single conflict is normal, and the handler may run for a long time after it.
        if conflicts > 2 {
            conflict_wait.get_or_insert_with(|| flow.client.activity.waiting(Wait::Conflicts));
        }
        tokio::select! {
            biased;
            () = after_conflict(flow, conflicts) => {}
            () = stop.requested() => {}
        }
    };
    drop(conflict_wait);
    Handled::Decided(Box::pin(failure::store(flow, lease, &message.delivery, attempt_error)).await)
}

/// Backs off from the second conflict on, so that transactions that compete for one key do not all retry together.
///
/// The waits grow to 200 ms, which is enough for ordinary contention. After [`MAX_ORDINARY_CONFLICTS`] conflicts, the
/// cause must be something else, and they grow to 10 s.
pub(crate) async fn after_conflict(flow: &Flow, conflicts: u32) {
    if let Some(exponent) = conflicts.checked_sub(2) {
        let ceiling = Duration::from_millis(match conflicts.checked_sub(MAX_ORDINARY_CONFLICTS) {
            None => 200.min(1 << exponent.min(10)),
            Some(further) => 10_000.min(200 << (further / 2).min(10)),
        });
        let wait = jittered(&*flow.clock, ceiling, 0.0..1.0);
        flow.clock.sleep(wait).await;
    }
}
