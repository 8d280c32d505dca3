//! Step 2b for several claims: one call of a batch handler, or one shared transaction.
//!
//! The batch runs first and leaves each message's result in its lease. Every message then goes through the
//! single-message path (`handle`), which stores that result as if the handler had just returned. A message that can't
//! join a batch takes that path from the start.
//!
//! If a batch fails as a whole, no attempt is counted. It is bisected until a single message fails, and only that
//! failure counts. If it snoozes or its dependency is unavailable, [`refusal`] decides whether it is bisected, within
//! the limits of [`searches`]. Otherwise it waits as a whole. In a total [`outage`], ordinary errors count as
//! unavailable too.
//!
//! Invariant: The writes of a failed message are not committed with its batch.
//! Tested by `writes_of_a_failed_message_are_not_committed_with_its_batch`.

pub(in crate::flow) mod outage;
mod refusal;
mod results;
pub(crate) mod routes;
pub(in crate::flow) mod searches;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use tracing::{Instrument, Span};

use self::refusal::{Next, Refusal, is_refusal};
use self::results::record_results;
use self::searches::Search;
use super::attempt::{AbortGuard, stop_reason, time_limit_hint, wait_for_stop};
use super::start::StartGate;
use super::{expiry, late_messages, recover};
use crate::cancellation::Stop;
use crate::claim::Stage;
use crate::error::StoreError;
use crate::flow::admission::decode;
use crate::flow::claim::single_write::SingleWrite;
use crate::flow::claim::single_write::promote::{self, Purpose};
use crate::flow::claim::{Claimed, NoLease};
use crate::flow::reports::ended_tx;
use crate::flow::{
    AttemptError, BatchSlot, Completion, Flow, IsolationPermit, Lease, LoadedMessage, Order, Starter,
};
use crate::handler::{AttemptTimer, Batch, Context, Effects, Failure, FailureKind, Reply, Run, TxGuards};
use crate::logs::repeats::log_repeated;
use crate::message::id::DedupKey;
use crate::outbox::lost_jobs::marking_jobs;
use crate::outbox::suppress_if;
use crate::policy::OnLate;
use crate::unwind::{Caught, drop_caught, panic_text};

/// The cause of a conflict with another transaction, which is routine at a high isolation level.
const CONFLICT: &str = "a claim, or data that the transaction had read, has changed";

/// How a claim takes part in batches.
#[derive(Debug, Default)]
pub(in crate::flow) enum BatchRole {
    #[default]
    /// It can join a batch.
    Open,
    /// It can join a batch, but no message after it can. This marks the end of each half of a failed batch.
    Last,
    /// It must run by itself.
    Single,
    /// Bisection has left it by itself.
    Isolated,
    /// Its router [skips](routes) it. It joins no batch, and ends none.
    Skipped,
    /// Its batch did not [start](super::start).
    HeldBack,
    /// It has run in a batch, with this result.
    Ran(Box<Result<(Reply, Context), AttemptError>>),
}

/// A message that was claimed together with others.
pub(crate) struct BatchMember<'a> {
    pub(crate) claimed: &'a mut Claimed,
    pub(crate) message: LoadedMessage<'a>,
    pub(crate) stop: Stop<'a>,
    pub(crate) starter: Starter<'a>,
}

impl BatchMember<'_> {
    fn is_provisional(&self) -> bool {
        self.claimed.as_ref().is_ok_and(Lease::is_provisional)
    }

    fn set_role(&mut self, batch_role: BatchRole) {
        if let Ok(lease) = self.claimed {
            lease.batch_role = batch_role;
        }
    }
}

/// Returns whether `claimed` can still join a batch.
pub(crate) const fn can_join_batch(claimed: &Claimed) -> bool {
    matches!(claimed, Ok(Lease { batch_role: BatchRole::Open | BatchRole::Last, .. }))
}

/// Returns whether `claimed` would run in one call with other messages. A message that has failed before does not,
/// because it could fail every batch that it joins, unless an outage excuses it.
pub(crate) fn can_share_call(flow: &Flow, claimed: &Claimed) -> bool {
    can_join_batch(claimed)
        && claimed.as_ref().is_ok_and(|lease| {
            lease.runs_concurrently()
                && (lease.claim().counters.failures == 0 || flow.batches.outage.excuses(&lease.claim().key))
                && !(flow.recovers() && recover::was_interrupted(lease))
        })
}

/// Returns whether the batch of `claimed` did not start, so that it needs a new admission.
pub(crate) const fn is_held_back(claimed: &Claimed) -> bool {
    matches!(claimed, Ok(Lease { batch_role: BatchRole::HeldBack, .. }))
}

/// Returns whether a batch has passed over `claimed`, because its router skips it.
pub(crate) const fn is_skipped(claimed: &Claimed) -> bool {
    matches!(claimed, Ok(Lease { batch_role: BatchRole::Skipped, .. }))
}

/// Returns whether the handler has yet to run for `claimed`.
pub(crate) fn awaits_run(claimed: &Claimed) -> bool {
    claimed.as_ref().is_ok_and(|lease| {
        lease.claim().stage == Stage::Run && !matches!(lease.batch_role, BatchRole::Ran(_))
    })
}

/// Takes the completion that a batch produced for `claimed`, if it has yet to be stored. `claimed` is left as
/// `Behind`.
pub(crate) fn take_completion(claimed: &mut Claimed) -> Option<Completion> {
    claimed.as_ref().is_ok_and(has_succeeded).then_some(())?;
    let mut lease = std::mem::replace(claimed, Err(NoLease::Behind)).ok()?;
    let BatchRole::Ran(ran) = std::mem::take(&mut lease.batch_role) else { return None };
    let (reply, context) = ran.ok()?;
    Some(Completion::new(lease, reply.into(), Some(context)))
}

/// Returns whether a batch has left a failure in `claimed`.
pub(crate) fn has_failed(claimed: &Claimed) -> bool {
    matches!(claimed, Ok(Lease { batch_role: BatchRole::Ran(ran), .. }) if ran.is_err())
}

/// Returns whether a batch has left a delay in `claimed` that counts no attempt.
pub(crate) fn is_deferred(claimed: &Claimed) -> bool {
    matches!(claimed, Ok(Lease { batch_role: BatchRole::Ran(ran), .. })
        if ran.as_ref().as_ref().is_err_and(AttemptError::is_deferral))
}

/// Returns whether that delay is a snooze.
pub(crate) fn is_snoozed(claimed: &Claimed) -> bool {
    matches!(claimed, Ok(Lease { batch_role: BatchRole::Ran(ran), .. })
        if matches!(**ran, Err(AttemptError::Postponed(_))))
}

/// Records the success of a call that `began` at this time.
pub(in crate::flow) fn record_success<'a>(
    flow: &Flow,
    keys: impl IntoIterator<Item = &'a DedupKey>,
    began: Duration,
    is_repeat: bool,
) {
    let has_recovered = flow.batches.searches.forget_refusals(keys);
    flow.batches.window.record_success(flow, began, has_recovered || is_repeat);
}

fn has_succeeded(lease: &Lease) -> bool {
    matches!(&lease.batch_role, BatchRole::Ran(ran) if ran.is_ok())
}

/// Runs the first of `members` in a batch with as many others as possible. Returns when that member has a result, or
/// has to run by itself. Once `until` has passed, it also returns instead of retrying a failed batch.
/// `batch_slot` is `None` for a shared transaction, which has no window.
///
/// Returns `false` if anything has failed, or the member could not join a batch.
pub(crate) async fn run(
    flow: &Arc<Flow>,
    handler: &dyn Run,
    mut members: Vec<BatchMember<'_>>,
    order: Order,
    mut until: Option<&mut Duration>,
    mut batch_slot: Option<&mut BatchSlot>,
) -> bool {
    // A waiting message must not hold a permit, because an isolated run would wait for that permit and block all
    // other handlers meanwhile. So the batch takes one permit, and the others are dropped.
    let leases = members.iter_mut().filter_map(|member| member.claimed.as_mut().ok());
    let mut permit = leases.fold(None, |permit, lease| lease.permit.take().or(permit));
    for member in &mut members {
        let delivery = member.message.delivery;
        let is_untimely = member.claimed.as_ref().is_ok_and(|lease| {
            expiry::must_dead_letter(flow, lease, delivery)
                || super::early_messages::delay(flow, lease, delivery).is_some()
        });
        let is_refused = || decode::refusal(delivery).is_some() || member.message.id_problem().is_some();
        if can_join_batch(member.claimed) && (is_untimely || is_refused()) {
            member.set_role(BatchRole::Single);
        }
    }
    if flow.policy.on_late() != OnLate::Run {
        exclude_late_messages(flow, &mut members);
    }
    if handler.has_routes() {
        routes::assign_roles(flow, handler, &mut members);
    }
    // A long search could exceed the broker's deadline, unless `until` ends it or the messages are in the store.
    let has_deadline = until.is_none() && members.first().is_some_and(|first| !first.message.is_queued());
    let max_search_time = if has_deadline { flow.policy.time_limit() } else { Duration::MAX };
    let mut is_healthy = true;
    let mut search = Search::MayBegin(max_search_time);
    let mut repeats = 0;
    while members.first().is_some_and(|first| can_join_batch(first.claimed)) {
        let mut batch = form_batch(flow, &mut members, order);
        let is_from_bisection = batch
            .last()
            .is_some_and(|last| matches!(last.claimed, Ok(Lease { batch_role: BatchRole::Last, .. })));
        if repeats == 0
            && let Some(batch_slot) = &mut batch_slot
        {
            batch_slot.record_call();
        }
        // A lone message must be able to wait in place too, or the batches that have waited would always pass it.
        let min_len =
            if batch_slot.is_some() && !is_from_bisection && flow.batches.window.is_shrunk() { 1 } else { 2 };
        if batch.len() < min_len || flow.tx.has_stopped_sharing.load(Ordering::Relaxed) {
            if let Some(first) = members.first_mut() {
                first.set_role(if is_from_bisection { BatchRole::Isolated } else { BatchRole::Single });
            }
            return false;
        }
        if batch
            .iter()
            .any(|member| member.claimed.as_ref().is_ok_and(|lease| recover::is_needed(flow, lease)))
            && !Box::pin(check_before_batch(flow, &mut batch)).await
        {
            continue;
        }
        let mut began = flow.clock.monotonic();
        let mut end =
            run_handler(flow, handler, &mut batch, order, permit.take(), &mut began, max_search_time).await;
        let now = flow.clock.monotonic();
        let earlier_repeats = std::mem::take(&mut repeats);
        if let BatchEnd::Refused(ran, cause, snooze) = end {
            let refusal =
                Refusal { snooze, began, is_from_bisection, repeats: earlier_repeats, order, search };
            let next = Box::pin(refusal.decide(flow, &batch, batch_slot.as_deref_mut())).await;
            until.iter_mut().for_each(|until| **until += flow.clock.monotonic().saturating_sub(now));
            end = match next {
                Next::Repeat => {
                    repeats = earlier_repeats + 1;
                    continue;
                }
                Next::Bisect => BatchEnd::Refused(ran, cause, snooze),
                Next::Wait => BatchEnd::Ran(ran),
            };
        }
        let batch_result = match end {
            BatchEnd::Ran(ran) => {
                let results = || ran.effects.results.iter().zip(&ran.contexts);
                if results().any(|(result, _)| !result.as_ref().is_err_and(is_refusal)) {
                    let done = results().filter(|(result, _)| result.is_ok());
                    record_success(flow, done.map(|(_, context)| context.key()), began, earlier_repeats > 0);
                }
                is_healthy &= results().all(|(result, _)| result.is_ok());
                record_results(flow, &mut batch, ran).await
            }
            BatchEnd::HeldBack => {
                let waiting = members.iter_mut().filter(|member| awaits_run(member.claimed));
                waiting.for_each(|member| member.set_role(BatchRole::HeldBack));
                return is_healthy;
            }
            BatchEnd::Failed(cause) => {
                outage::record_failed_batch(flow, &batch, &cause);
                Err(cause)
            }
            BatchEnd::Refused(_, cause, snooze) => {
                let scope = &flow.identifier.scope;
                let messages = batch.len();
                const EVENT: &str = "a dependency is unavailable for a batch, which is retried in halves";
                if snooze.is_some() {
                    tracing::debug!(%scope, messages, "a batch has snoozed again, and is retried in halves");
                } else if flow.reports.outage.may_warn(now) {
                    tracing::warn!(%scope, messages, cause, "{EVENT}");
                } else {
                    tracing::debug!(%scope, messages, cause, "{EVENT}");
                }
                (is_healthy, search) = (false, Search::Continues);
                bisect(&mut batch, /* into_singles */ false);
                Ok(())
            }
            BatchEnd::EndedByHandler => {
                // Only under a provisional claim does the handler's own commit include the outcome.
                batch
                    .iter()
                    .filter(|member| member.is_provisional())
                    .for_each(|member| member.message.forget_try());
                Ok(())
            }
            BatchEnd::Contended => {
                permit = Some(Box::pin(promote_batch(flow, &mut batch, order)).await);
                Ok(())
            }
            BatchEnd::Interrupted(cause) => {
                let leases = batch.iter_mut().filter_map(|member| member.claimed.as_mut().ok());
                leases.for_each(|lease| lease.set_effect_possible(true));
                cause.map_or(Ok(()), Err)
            }
        };
        if let Err(cause) = batch_result {
            is_healthy = false;
            let scope = &flow.identifier.scope;
            let messages = batch.len();
            let position =
                batch.first().map(|first| tracing::field::display(first.message.delivery.position()));
            const EVENT: &str = "a batch failed as a whole, and is retried in halves";
            if cause == CONFLICT {
                tracing::debug!(%scope, position, messages, cause, "{EVENT}");
            } else {
                log_repeated!(warn, flow.client.repeats, cause; %scope, position, messages, cause, "{EVENT}");
            }
            // If a half timed out too, stop bisecting: the remaining halves together could exceed the broker's
            // deadline.
            let stops_bisecting =
                is_from_bisection && flow.clock.monotonic() >= began + flow.policy.time_limit();
            bisect(&mut batch, stops_bisecting);
        }
        if !is_healthy && until.as_ref().is_some_and(|until| flow.clock.monotonic() >= **until) {
            break;
        }
    }
    is_healthy
}

/// Makes `batch` run again in two halves, or else `into_singles`.
fn bisect(batch: &mut [&mut BatchMember<'_>], into_singles: bool) {
    let messages = batch.len();
    for (index, member) in (1..).zip(batch) {
        let is_last = into_singles || index == messages / 2 || index == messages;
        member.set_role(if is_last { BatchRole::Last } else { BatchRole::Open });
    }
}

/// Replaces the provisional claims of `batch` with ordinary ones, and returns the permit with which they start.
async fn promote_batch(flow: &Flow, batch: &mut [&mut BatchMember<'_>], order: Order) -> IsolationPermit {
    let permit = IsolationPermit::shared().await;
    let leases =
        batch.iter_mut().flat_map(|member| std::mem::replace(member.claimed, Err(NoLease::Behind))).collect();
    let promoted = promote::many(flow, leases, Purpose::RunBatch(order)).await;
    batch.iter_mut().zip(promoted).for_each(|(member, claimed)| *member.claimed = claimed);
    permit
}

/// Marks late messages to run by themselves, so that the single-message path applies `on_late` to them.
fn exclude_late_messages(flow: &Flow, members: &mut [BatchMember<'_>]) {
    for member in members.iter_mut().filter(|member| can_join_batch(member.claimed)) {
        if member
            .claimed
            .as_ref()
            .is_ok_and(|lease| late_messages::late_action(flow, lease, member.message.delivery).is_some())
        {
            member.set_role(BatchRole::Single);
        }
    }
}

/// Does the checks of [`recover`] for one call: whether a job was cancelled, and whether the starts are durable.
/// Returns whether all messages pass. A message that fails a check runs by itself, and is checked again then.
async fn check_before_batch(flow: &Flow, batch: &mut [&mut BatchMember<'_>]) -> bool {
    let leases: Vec<_> = batch.iter().filter_map(|member| member.claimed.as_ref().ok()).collect();
    let cancelled = join_all(leases.iter().map(|lease| recover::is_cancelled(flow, lease))).await;
    let are_synced = recover::sync_starts(flow, &leases).await.is_ok();
    for (member, cancelled) in batch.iter_mut().zip(cancelled) {
        if !are_synced || !matches!(cancelled, Ok(false)) {
            member.set_role(BatchRole::Single);
        }
    }
    batch.iter().all(|member| can_join_batch(member.claimed))
}

/// Returns the batch that starts with the first of `members`. Provisional and ordinary claims are never mixed, and
/// neither are rebuilt and new messages.
fn form_batch<'m, 'a>(
    flow: &Flow,
    members: &'m mut [BatchMember<'a>],
    order: Order,
) -> Vec<&'m mut BatchMember<'a>> {
    let is_provisional = members.first().is_some_and(BatchMember::is_provisional);
    let is_rebuilding =
        members.first().is_some_and(|first| matches!(first.claimed, Ok(Lease { is_rebuilding: true, .. })));
    let mut batch = Vec::new();
    for member in members {
        match &*member.claimed {
            Ok(lease)
                if can_share_call(flow, member.claimed)
                    && lease.is_provisional() == is_provisional
                    && lease.is_rebuilding == is_rebuilding
                    && stop_reason(lease, member.stop).is_none() =>
            {
                let is_last = matches!(lease.batch_role, BatchRole::Last);
                batch.push(member);
                if is_last {
                    break;
                }
            }
            Err(NoLease::Completed(_) | NoLease::Failed(_) | NoLease::Duplicate(_) | NoLease::Skipped) => {}
            Ok(Lease { batch_role: BatchRole::Skipped, .. }) | Err(NoLease::SettledByBatch(_)) => {}
            _ if order == Order::Strict || batch.is_empty() => break,
            _ => {}
        }
    }
    batch
}

/// The output of a batch that ran, with the context and the span of each message.
struct Ran {
    effects: Effects,
    contexts: Vec<Context>,
    spans: Vec<Span>,
}

/// How the run of a batch ended.
enum BatchEnd {
    Ran(Ran),
    HeldBack,
    /// The batch failed as a whole, with this cause.
    Failed(String),
    /// The handler has delayed the whole batch. This has the result of each message in case the batch is not searched,
    /// the cause, and the delay if it was a snooze.
    Refused(Ran, String, Option<Duration>),
    /// The transaction could not begin under provisional claims.
    Contended,
    /// A handler has ended the shared transaction. No attempt is counted, and each message runs by itself.
    EndedByHandler,
    /// The run panicked or timed out, with this cause. `None` means that one of its messages was cancelled.
    Interrupted(Option<String>),
}

/// Runs the batch once, and sets `began` to the time at which its handler starts.
async fn run_handler(
    flow: &Flow,
    handler: &dyn Run,
    batch: &mut [&mut BatchMember<'_>],
    order: Order,
    permit: Option<IsolationPermit>,
    began: &mut Duration,
    max_search_time: Duration,
) -> BatchEnd {
    let single_write =
        flow.tx.single_write.as_ref().filter(|_| batch.first().is_some_and(|first| first.is_provisional()));
    let has_savepoints = single_write.is_none_or(SingleWrite::next_batch_needs_savepoints);
    let is_in_outage = outage::applies_to(flow, batch);
    let mut contexts = Vec::with_capacity(batch.len());
    let mut spans = Vec::with_capacity(batch.len());
    let mut stops = FuturesUnordered::new();
    let span = crate::logs::span!(tracing::Level::ERROR, "einmal.batch", scope = %flow.identifier.scope, messages = batch.len());
    let mut last_stop = None;
    let mut head = None;
    for member in batch {
        let Ok(lease) = member.claimed else { continue };
        late_messages::check_before_run(flow, lease, member.message.delivery);
        // If the batch fails and is claimed again, it needs ordinary claims. With provisional ones, the locks of a
        // slow rollback would end its bisection every time.
        member.message.mark_tried();
        lease.start();
        let lease = &*lease;
        head.get_or_insert((lease, member.starter));
        contexts.push(lease.context(flow, member.message.delivery));
        spans.push(flow.reports.spans.attempt(lease.claim(), member.message.delivery));
        span.follows_from(spans.last().and_then(Span::id));
        // The provisional claims of one lookup can only be lost together, so one of them can wait for the others.
        if last_stop.replace(member.stop) != Some(member.stop) || !lease.is_provisional() {
            stops.push(wait_for_stop(lease, member.stop));
        }
    }
    let Some((lease, starter)) = head else {
        return BatchEnd::Interrupted(None);
    };
    let abort_guard = AbortGuard(&contexts);
    let clock = &*flow.clock;
    let time_limit = flow.policy.time_limit();
    let mut gate = StartGate::new(starter, flow, lease);
    let start = async {
        let permit = match permit {
            Some(permit) => permit,
            None => IsolationPermit::shared().await,
        };
        let running = flow.client.activity.progressing();
        gate.start(handler, &contexts, None).await.ok().map(|slot| (slot, permit, running))
    };
    let started = tokio::select! {
        biased;
        _ = stops.next() => None,
        started = start => started,
    };
    let Some((slot, _permit, _running)) = started else { return BatchEnd::HeldBack };
    *began = clock.monotonic();
    let timer = AttemptTimer::new(clock, time_limit, *began)
        .reporting_to(&flow.client.activity)
        .with_slot(slot, &gate);
    let first = lease.claim();
    let in_order = order == Order::Strict;
    let batch = Batch {
        first,
        contexts: &contexts,
        spans: &spans,
        in_order,
        has_savepoints,
        clock,
        time_limit: &timer,
    };
    let run = suppress_if(lease.is_rebuilding, Caught::new(handler.run_batch(batch)));
    let run =
        marking_jobs(contexts.iter().find_map(|context| context.delivery().marks().settled_before), run);
    let mut run_result = tokio::select! {
        biased;
        run_result = timer.run(run.instrument(span)) => run_result,
        _ = stops.next() => return BatchEnd::Interrupted(None),
    };
    if timer.hold().is_some() {
        gate.cancel();
        return BatchEnd::HeldBack;
    }
    let hint = if run_result.is_none() { time_limit_hint(timer.slot()) } else { "" };
    let call_time = clock.monotonic().saturating_sub(*began);
    flow.reports.handler_seconds.record(call_time);
    let ran = if let Some(Ok(Ok(effects))) = &run_result { effects.results.len() } else { contexts.len() };
    flow.reports.runs.add(ran as u64);
    if let Some(Ok(Ok(effects))) = &mut run_result {
        apply_step_faults(effects, &contexts);
    }
    if let Some(Ok(Ok(Effects { tx: Some(tx), .. }))) = &mut run_result {
        let spans = flow.reports.spans.until_commit(spans.get(..ran).unwrap_or_default());
        *tx.guards() = TxGuards { slot: timer.into_slot(), spans };
    }
    flow.reports.spans.record_run(&spans, run_result.as_ref());
    // Without a search, one poison message would hold its batch, and no success could end the outage.
    if is_in_outage
        && searches::ends_within(max_search_time, call_time)
        && let Some(Ok(result)) = &mut run_result
    {
        outage::mark_unavailable(result);
    }
    match run_result {
        Some(Ok(Ok(Effects { ended_by_handler: Some(affected), .. }))) => {
            ended_tx::stop_sharing(flow, contexts.get(affected).unwrap_or_default());
            BatchEnd::EndedByHandler
        }
        Some(Ok(Ok(effects))) if single_write.is_some() && is_contended(&effects) => BatchEnd::Contended,
        Some(Ok(Ok(effects))) => {
            std::mem::forget(abort_guard);
            single_write.iter().for_each(|state| state.record_batch(&effects, contexts.len()));
            BatchEnd::Ran(Ran { effects, contexts, spans })
        }
        Some(Ok(Err(failure))) if is_refusal(&failure) => {
            let kind = failure.kind.clone();
            let error = failure.chain().map(|chain| chain.to_string());
            let copy = |_| Err(Failure::from_parts(kind.clone(), error.clone().map(Into::into)));
            let effects = Effects::new(contexts.iter().map(copy).collect());
            drop(abort_guard);
            let snooze = if let FailureKind::Snooze(delay) = kind { Some(delay) } else { None };
            BatchEnd::Refused(Ran { effects, contexts, spans }, describe_failure(failure), snooze)
        }
        Some(Ok(Err(failure))) => BatchEnd::Failed(describe_failure(failure)),
        Some(Err(panic)) => {
            let cause = format!("the handler panicked: {}", panic_text(&*panic));
            drop_caught(panic);
            BatchEnd::Interrupted(Some(cause))
        }
        None => BatchEnd::Interrupted(Some(format!(
            "the handler exceeded its time limit (`Policy::time_limit`) of {time_limit:?}{hint}"
        ))),
    }
}

/// Fails each message whose handler has returned `Ok` although a step was refused. Its writes can't be separated from
/// the others any more, so a transaction is rolled back.
fn apply_step_faults(effects: &mut Effects, contexts: &[Context]) {
    for (result, context) in effects.results.iter_mut().zip(contexts).filter(|(result, _)| result.is_ok()) {
        if let Some(fault) = context.held().journal.fault() {
            *result = Err(fault);
            effects.is_rolled_back |= effects.tx.take().is_some();
        }
    }
}

fn is_contended(effects: &Effects) -> bool {
    matches!(effects.results.first(), Some(Err(failure)) if failure.store_error().is_some_and(StoreError::is_conflict))
}

fn describe_failure(failure: Failure) -> String {
    if failure.store_error().is_some_and(StoreError::is_conflict) {
        return CONFLICT.to_owned();
    }
    let cause = failure.chain().map(|chain| chain.to_string());
    drop_caught(failure.source);
    cause.unwrap_or_else(|| format!("{:?}", failure.kind))
}
