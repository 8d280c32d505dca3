//! Drives one message through the flow: identification, then the handler, transaction retries and failure handling.

use std::sync::Arc;
use std::time::Duration;

use super::admission::decode;
use super::claim::Claimed;
use super::claim::single_write::promote::{self, Purpose};
use super::claim::stand_in;
use super::claim::unclaimed::dispose;
use super::disposition::{Disposition, Unsettled};
use super::execution::attempt::attempt;
use super::execution::batch::BatchRole;
use super::outcome::end::AttemptEnd;
use super::outcome::failure;
use super::write::commit::count_conflict;
use super::{
    AttemptError, CommitResult, Completion, Flow, Lease, LoadedMessage, Message, SHORT_TIMEOUT, Starter,
};
use crate::activity::Wait;
use crate::cancellation::Stop;
use crate::clock::{jittered, timeout};
use crate::handler::Run;
use crate::message::delivery::Delivery;
use crate::message::identify::NotNow;
use crate::mode::Mode;
use crate::policy::Backoff;

/// Up to this many consecutive transaction conflicts are treated as ordinary contention.
const MAX_ORDINARY_CONFLICTS: u32 = 24;
const CONTENTION_BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(1), Duration::from_millis(200));
const LASTING_CONFLICT_BACKOFF: Backoff = Backoff::doubling(CONTENTION_BACKOFF.max, Duration::from_secs(10));
const CANCELLED: AttemptError = AttemptError::Stopped(Unsettled::Cancelled);

/// Decodes the `delivery` of `message`, which has lost its view while it was stored or offloaded. Every mode waits for
/// the format.
pub(crate) async fn decode(
    flow: &Flow,
    message: &mut Message,
    delivery: &Delivery,
    stop: Stop<'_>,
) -> Result<Delivery, Unsettled> {
    message.forget_sharing();
    let _decoding = message.queued().map(|entry| entry.ticket.decoding(&*flow.clock));
    let decoded = look_up(flow, flow.client.call_timeout(), stop, decode::one_event(flow, delivery)).await?;
    decoded.map_err(Unsettled::NoIdNow)
}

/// Determines the key of `message` from its decoded `delivery`, before its claim. Only `Enforce` waits the full timeout
/// for an ID lookup.
pub(crate) async fn identify(
    flow: &Flow,
    mode: Mode,
    message: &mut Message,
    delivery: &Delivery,
    stop: Stop<'_>,
) -> Result<(), Unsettled> {
    let mut limit = flow.client.call_timeout();
    if !mode.is_enforced() {
        limit = limit.min(SHORT_TIMEOUT);
    }
    match look_up(flow, limit, stop, message.identify(flow, delivery)).await? {
        Err(not_now) if mode.is_enforced() => Err(Unsettled::NoIdNow(not_now)),
        _ => Ok(()),
    }
}

/// Awaits `lookup` for at most `limit`. The outer error means that it was stopped.
async fn look_up<T>(
    flow: &Flow,
    limit: Duration,
    stop: Stop<'_>,
    lookup: impl Future<Output = Result<T, NotNow>>,
) -> Result<Result<T, NotNow>, Unsettled> {
    let found = tokio::select! {
        biased;
        found = timeout(&*flow.clock, limit, lookup) => found,
        () = stop.requested() => return Err(Unsettled::Cancelled),
    };
    Ok(found.unwrap_or_else(|| Err(NotNow::new(format!("no response within {limit:?}")))))
}

/// The result of [`handle`].
pub(crate) enum Handled {
    /// The handler succeeded. Pass the completion to a writer, and settle the delivery once it is stored.
    Succeeded(Completion),
    /// Nothing is left to store, and the delivery has this disposition. This includes a success that its transaction
    /// has committed.
    Decided(Disposition),
    /// A worker's handler did not start, and the claim is released. The message must queue for a new admission.
    HeldBack,
}

/// The signals that keep a handler from starting, or cancel it.
#[derive(Clone, Copy)]
pub(crate) struct Signals<'a> {
    pub(crate) starter: Starter<'a>,
    pub(crate) stop: Stop<'a>,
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
    message: LoadedMessage<'_>,
    mut claimed: Claimed,
    signals: Signals<'_>,
    caller: &mut impl Caller,
) -> Handled {
    message.mark_tried();
    let mut conflicts = 0;
    let mut conflict_wait = None;
    let unclaimed = loop {
        let lease = match claimed {
            Ok(lease) => lease,
            Err(unclaimed) => break unclaimed,
        };
        let recorder = Recorder::new(flow, message.state, &lease);
        let end = run_and_commit(flow, handler, message, lease, signals, caller, conflicts).await;
        let mut lease = match end {
            RunEnd::Succeeded(handled) => {
                recorder.record(AttemptEnd::Succeeded);
                return handled;
            }
            RunEnd::Conflict(lease) => lease,
            RunEnd::Failed(mut lease, AttemptError::HeldBack) => {
                lease.permit = None;
                lease.release().await;
                message.wait_for_slot();
                return Handled::HeldBack;
            }
            RunEnd::Failed(mut lease, mut attempt_error) => {
                drop(conflict_wait);
                recorder.record(AttemptEnd::Failed(&lease, &mut attempt_error));
                lease.retain_rejection(flow, &attempt_error);
                // A stopped run skips `before_write`, because there may be little time left to release the claim.
                let is_stopped = matches!(attempt_error, AttemptError::Stopped(_));
                if !is_stopped && !caller.before_write(Some(&mut attempt_error)).await {
                    attempt_error = CANCELLED;
                }
                let disposition = Box::pin(failure::store(flow, lease, message, attempt_error)).await;
                return Handled::Decided(disposition);
            }
        };
        lease.set_effect_possible(false);
        conflicts += 1;
        // A single conflict is normal, and the handler may run for a long time after it.
        if conflicts > 2 && conflict_wait.is_none() {
            conflict_wait = Some(flow.client.activity.waiting(Wait::Conflicts));
        }
        tokio::select! {
            biased;
            () = after_conflict(flow, conflicts) => {}
            () = signals.stop.requested() => {}
        }
        claimed = promote::one(flow, lease, Purpose::Run).await;
    };
    Handled::Decided(dispose(flow, message, unclaimed).await)
}

/// Reports the end of one attempt, which depends on the claim's role in batches when the attempt began.
struct Recorder<'a> {
    flow: &'a Flow,
    message: &'a Message,
    /// A batch records the results of its messages after its own commit.
    has_run_in_batch: bool,
    /// Whether bisection has left the message by itself.
    is_from_bisection: bool,
    /// When the attempt began, if it takes the place of a batch.
    single_since: Option<Duration>,
}

impl<'a> Recorder<'a> {
    fn new(flow: &'a Flow, message: &'a Message, lease: &Lease) -> Self {
        let is_single = matches!(lease.batch_role, BatchRole::Single | BatchRole::Isolated);
        Self {
            flow,
            message,
            has_run_in_batch: matches!(lease.batch_role, BatchRole::Ran(_)),
            is_from_bisection: matches!(lease.batch_role, BatchRole::Isolated),
            single_since: is_single.then(|| flow.clock.monotonic()),
        }
    }

    fn record(self, end: AttemptEnd<'_>) {
        if let Some(began) = self.single_since {
            end.record_single(self.flow, self.message, began, self.is_from_bisection);
        }
        end.record_for_endpoint(self.flow, self.message);
        if !self.has_run_in_batch {
            end.record(self.flow);
        }
    }
}

/// How one run of the handler ended, including its commit.
enum RunEnd {
    Succeeded(Handled),
    /// The transaction conflicted with another, so the handler must run again.
    Conflict(Lease),
    Failed(Lease, AttemptError),
}

/// Runs the handler once, and commits its transaction if it has one. `conflicts` is the number of earlier runs.
async fn run_and_commit(
    flow: &Arc<Flow>,
    handler: &dyn Run,
    message: LoadedMessage<'_>,
    mut lease: Lease,
    signals: Signals<'_>,
    caller: &mut impl Caller,
    conflicts: u32,
) -> RunEnd {
    if let Some(problem) = message.id_problem().filter(|_| lease.is_enforced()) {
        let refusal = stand_in::refuse(flow, &mut lease, message.delivery, signals.stop, problem);
        return RunEnd::Failed(lease, refusal);
    }
    let ran = tokio::select! {
        biased;
        ran = attempt(flow, handler, &mut lease, message.delivery, signals.stop, signals.starter) => ran,
        () = caller.cancelled() => Err(CANCELLED),
    };
    let mut completion = match ran {
        Ok((effect, context)) => Completion::new(lease, effect, Some(context)),
        Err(AttemptError::Stopped(Unsettled::Store(error))) if error.is_conflict() => {
            count_conflict(flow);
            return RunEnd::Conflict(lease);
        }
        Err(attempt_error) => return RunEnd::Failed(lease, attempt_error),
    };
    let stored = if !completion.is_in_tx() {
        let sent = completion.send_without_outcome(flow).await;
        if sent.is_ok() && completion.needs_write(flow) {
            return RunEnd::Succeeded(Handled::Succeeded(completion));
        }
        sent.map(|()| CommitResult::Committed)
    } else if caller.before_write(None).await {
        // The commit can also mark the next claim as started, which saves that claim a call.
        let next = caller.next_lease().filter(|_| conflicts == 0 && handler.commits_on_server());
        Box::pin(completion.commit(flow, next)).await
    } else {
        Err(Unsettled::Cancelled)
    };
    match stored {
        Ok(CommitResult::Committed) => {
            let settled = completion.finish(flow);
            RunEnd::Succeeded(Handled::Decided(Disposition::Settle(settled)))
        }
        Ok(CommitResult::Conflict) => RunEnd::Conflict(completion.lease),
        Err(unsettled) => {
            let attempt_error = failure::from_commit_error(flow, &completion.lease, unsettled);
            RunEnd::Failed(completion.lease, attempt_error)
        }
    }
}

/// Backs off from the second conflict on, so that transactions that compete for one key do not all retry together.
///
/// The waits grow to 200 ms, which is enough for ordinary contention. After [`MAX_ORDINARY_CONFLICTS`] conflicts, the
/// cause must be something else, and they grow to 10 s.
pub(crate) async fn after_conflict(flow: &Flow, conflicts: u32) {
    if conflicts >= 2 {
        let ceiling = match conflicts.checked_sub(MAX_ORDINARY_CONFLICTS) {
            None => CONTENTION_BACKOFF.ceiling(conflicts - 1),
            Some(further) => LASTING_CONFLICT_BACKOFF.ceiling(further / 2 + 1),
        };
        let wait = jittered(&*flow.clock, ceiling, 0.0..1.0);
        flow.clock.sleep(wait).await;
    }
}
