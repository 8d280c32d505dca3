//! Handles deliveries that can't be finished yet. They wait with backoff, holding neither a slot nor a claim, and the
//! cause is reported as a health issue.

pub(super) mod in_place;
mod in_store;
pub(super) mod location;
pub(super) mod offload;

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use self::in_store::wait_in_store;
use self::location::{Cause, WaitLocation};
use self::offload::OFFLOAD_AFTER;
use crate::cancellation::Stop;
use crate::clock::jittered;
use crate::error::SendLimit;
use crate::flow::disposition::{Later, Unsettled};
use crate::flow::{Message, Order};
use crate::health::IssueText;
use crate::logs::repeats::log_repeated;
use crate::names;
use crate::policy::Backoff;
use crate::task;
use crate::worker::state::Shared;
use crate::worker::state::budget::BlockCause;
use crate::worker::state::in_flight::InFlight;
use crate::worker::state::wait_state::{Wait, WaitState};

const INITIAL_DELAY: Duration = Duration::from_millis(50);
const MAX_DELAY: Duration = Duration::from_secs(1);
/// The maximum delay while a server is unavailable.
const OUTAGE_MAX_DELAY: Duration = Duration::from_secs(10);
/// After this many runs in a row that did not count as attempts, a delivery is reported in the health.
const UNCOUNTED_LIMIT: u32 = 3;

/// Returns a token that is cancelled when this process releases the message's key, or `None` if this process does not
/// hold the key. Call it right after the claim was refused. Later, the key may be released already, and the duplicate
/// would seem to run in another process.
pub(super) fn key_release_token(shared: &Shared, message: &Message) -> Option<CancellationToken> {
    shared.flow.client.store.released(message.dedup_key()?)
}

/// Waits as `reason` requires, or leaves that to the store or the broker. Returns `item` if it must be processed again. It
/// may be offloaded by then.
pub(super) async fn wait(
    shared: &Shared,
    mut item: InFlight,
    reason: Wait,
    key_released: Option<CancellationToken>,
    order: Order,
) -> Option<InFlight> {
    let flow = &shared.flow;
    let mut wait_state = item.wait_state.take().unwrap_or_default();
    let was_claimed = std::mem::take(&mut item.was_claimed);
    // A partition's previous owner may store the message meanwhile.
    item.handover.is_stored = None;
    let is_duplicate = matches!(reason, Wait::Later { why: Later::InProgress, .. });
    let (cause, why, delay) = match reason {
        Wait::Unsettled(unsettled) => {
            item.record_unsettled(&unsettled);
            let pause = wait_state.record_unsettled(shared, &item, unsettled, was_claimed)?;
            let cause = match wait_state.dead_letter {
                Some(_) => Cause::DeadLetter { is_long: pause >= OUTAGE_MAX_DELAY / 2 },
                None => Cause::Fault,
            };
            (cause, Later::NotYet, pause)
        }
        Wait::Later { why: Later::InProgress, retry_after } if key_released.is_some() => {
            (Cause::LocalDuplicate, Later::InProgress, retry_after)
        }
        Wait::Later { why: why @ (Later::NotYet | Later::Failed), retry_after } => {
            let delay = flow.batches.outage.align(retry_after, flow.clock.monotonic());
            (item.cause_of_wait(why, delay, wait_state.duplicate_wait), why, delay)
        }
        Wait::Later { why, retry_after } => {
            (item.cause_of_wait(why, retry_after, wait_state.duplicate_wait), why, retry_after)
        }
    };
    // The caller has already tried a handover.
    let location = location::choose(item.origin(/* may_hand_over */ false), cause, order);
    if location == WaitLocation::Store {
        wait_state.end(shared, cause, delay);
        Box::pin(wait_in_store(shared, item, why, delay)).await;
        return None;
    }
    if order == Order::Strict && matches!(cause, Cause::Retry { .. }) {
        item.report_retry_without_handover(delay);
    }
    let scheduled_pause = wait_state.record_scheduled(shared, &item, cause, delay);
    let mut is_scheduled = scheduled_pause.is_some();
    let pause = scheduled_pause.unwrap_or(delay);
    if is_duplicate && let Some(reason) = wait_state.stuck_claim_reason(shared, &item) {
        flow.client.activity.record_setback(reason);
        is_scheduled = false;
    }
    if location == WaitLocation::Requeue && item.return_later(why, delay).await {
        return None;
    }
    let may_offload = item.can_offload() && location::may_offload(cause, order);
    wait_state.has_run = false;
    // A wait for a duplicate in this process usually ends long before `pause`.
    if cause != Cause::LocalDuplicate {
        wait_state.loaded_wait = wait_state.loaded_wait.saturating_add(pause);
    }
    let offload_delay = if wait_state.loaded_wait >= OFFLOAD_AFTER { Duration::ZERO } else { OFFLOAD_AFTER };
    item.wait_state = Some(wait_state);
    let began = flow.clock.monotonic();
    let closing = item.assignment.closing.clone();
    let _scheduled = is_scheduled.then(|| flow.client.activity.progressing());
    tokio::select! {
        biased;
        () = Stop(&closing, Some(&shared.closing)).requested() => return None,
        () = key_released.unwrap_or_default().cancelled_owned(), if is_duplicate => {}
        () = flow.clock.sleep(pause) => {}
        never = item.offload_after(offload_delay), if may_offload => match never {},
    }
    if is_duplicate && let Some(mut wait_state) = item.wait_state.take() {
        wait_state.record_duplicate_wait(shared, &item, flow.clock.monotonic().saturating_sub(began));
        item.wait_state = Some(wait_state);
    }
    // The other waits that end now need a moment to join its batch.
    if item.is_excused() {
        item.lingers_from = flow.clock.monotonic();
    }
    item.message.wait_for_slot();
    Some(item)
}

/// Describes a message for a health issue. The key is included, because a position in a queue does not identify a
/// message.
fn describe_message(item: &InFlight) -> IssueText {
    let position = item.position();
    let key = item.message.dedup_key().map(|key| format!("{key} at ")).unwrap_or_default();
    IssueText::default().then_detail(key).then(position.to_string())
}

impl InFlight {
    /// `duplicate_wait` is how long it has already waited for a duplicate.
    pub(super) fn cause_of_wait(&self, why: Later, delay: Duration, duplicate_wait: Duration) -> Cause {
        let max_wait = self.shared.flow.policy.max_wait();
        match why {
            Later::InProgress => Cause::RemoteDuplicate { is_long: duplicate_wait >= max_wait },
            Later::FailedUncharged => Cause::UncountedRetry,
            Later::NotYet | Later::Failed => {
                Cause::Retry { is_long: delay > max_wait || self.message.is_declined() }
            }
        }
    }
}

impl WaitState {
    /// Ends the history of a delivery that returns to the store. A pending dead letter stays a health issue meanwhile.
    fn end(self, shared: &Shared, cause: Cause, delay: Duration) {
        if let (Cause::DeadLetter { .. }, Some(issue)) = (cause, self.dead_letter) {
            let clock = Arc::clone(&shared.flow.clock);
            task::spawn(async move {
                clock.sleep(delay + 2 * MAX_DELAY).await;
                drop(issue);
            });
        }
    }

    /// Records a wait for a retry or a duplicate, and returns its length. Returns `None` for other causes.
    fn record_scheduled(
        &mut self,
        shared: &Shared,
        item: &InFlight,
        cause: Cause,
        delay: Duration,
    ) -> Option<Duration> {
        let pause = match cause {
            Cause::Fault | Cause::DeadLetter { .. } => return None,
            Cause::LocalDuplicate => delay.max(INITIAL_DELAY),
            Cause::RemoteDuplicate { .. } => self.next_delay(shared, MAX_DELAY).min(delay.max(INITIAL_DELAY)),
            // There is no stored backoff in this mode, but a busy loop must be avoided.
            Cause::UncountedRetry => {
                self.record_uncounted_run(shared, item, "the handler failed, and the mode is not `Enforce`");
                self.next_delay(shared, MAX_DELAY).max(delay)
            }
            Cause::Retry { .. } => {
                (self.rounds, self.uncounted_runs) = (0, 0);
                (self.retries, self.last_error) = (None, None);
                delay
            }
        };
        (self.store, self.dead_letter, self.waiting) =
            (None, None, Some(shared.budget.hold(BlockCause::Waiting)));
        Some(pause)
    }

    /// Records a run that did not count as an attempt. No attempt limit ends such retries, so repeated ones become a
    /// health issue.
    fn record_uncounted_run(&mut self, shared: &Shared, item: &InFlight, cause: impl Display) {
        self.uncounted_runs = self.uncounted_runs.saturating_add(1);
        if self.uncounted_runs >= UNCOUNTED_LIMIT {
            let runs = self.uncounted_runs;
            let reason = describe_message(item)
                .then(format!(" has been tried {runs} times without an attempt being counted"))
                .then_detail(format_args!(": {cause}"));
            self.retries = Some(shared.budget.hold(BlockCause::Retries).with_reason(reason));
        }
    }

    /// Returns an explanation if the claim that this delivery waits for is probably not held by a running handler.
    /// Waiting for such a claim does not count as progress.
    fn stuck_claim_reason(&self, shared: &Shared, item: &InFlight) -> Option<IssueText> {
        let policy = &shared.flow.policy;
        match &self.last_error {
            Some(error) => Some(
                describe_message(item)
                    .then(" is still claimed or locked in the store")
                    .then_detail(format_args!(", after: {error}")),
            ),
            None => (self.duplicate_wait > policy.time_limit() + policy.rules().lease).then(|| {
                describe_message(item)
                    .then(" has been claimed or locked in the store for longer than the handler's time limit")
            }),
        }
    }

    /// Returns the next delay. It grows exponentially, with jitter to spread out deliveries that wait together.
    fn next_delay(&mut self, shared: &Shared, max: Duration) -> Duration {
        self.rounds = self.rounds.saturating_add(1);
        let ceiling = Backoff::doubling(INITIAL_DELAY, max).ceiling(self.rounds);
        jittered(&*shared.flow.clock, ceiling, 0.5..1.0)
    }

    fn record_duplicate_wait(&mut self, shared: &Shared, item: &InFlight, time: Duration) {
        self.duplicate_wait += time;
        if self.duplicate_wait >= shared.flow.policy.max_wait()
            && !std::mem::replace(&mut self.timed_out, true)
        {
            let key = item.message.dedup_key().map(tracing::field::display);
            let position = item.position();
            tracing::warn!(
                key,
                %position,
                "the ID is still claimed after `max_wait`, so the message waits until that claim is released or its \
                 lease ends"
            );
            metrics::counter!(names::WAIT_TIMED_OUT, "scope" => shared.flow.client.scope_label.clone())
                .increment(1);
        }
    }

    /// Reports the error and returns the delay before the retry, or `None` if the delivery is not retried.
    fn record_unsettled(
        &mut self,
        shared: &Shared,
        item: &InFlight,
        unsettled: Unsettled,
        was_claimed: bool,
    ) -> Option<Duration> {
        let key = item.message.dedup_key().map(tracing::field::display);
        let position = item.position();
        let hold = |cause| shared.budget.hold(cause);
        let reason = match &unsettled {
            // The error of a handler's transaction can quote the handler.
            Unsettled::Store(error) if was_claimed => {
                IssueText::from("the store failed").then_detail(format_args!(": {error}"))
            }
            unsettled => unsettled.into(),
        };
        if self.has_run && !matches!(unsettled, Unsettled::DeadLetter(_) | Unsettled::Cancelled) {
            self.record_uncounted_run(shared, item, &unsettled);
        }
        if !matches!(unsettled, Unsettled::Cancelled) {
            shared.flow.client.activity.record_setback(reason.clone());
            // A claim that failed has left nothing behind that a later claim could wait for.
            if self.has_run || !matches!(unsettled, Unsettled::Store(_) | Unsettled::NoIdNow(_)) {
                self.last_error = Some(unsettled.to_string());
            }
        }
        let max = match unsettled {
            Unsettled::Cancelled => return None,
            fatal if fatal.is_fatal() => {
                tracing::error!(key, %position, "the message stays unsettled");
                shared.fail(fatal);
                return None;
            }
            // The store has just granted the claim, so the cause is elsewhere, such as a full pool or a lock. If the
            // store is unavailable by now, the next claim fails readiness.
            Unsettled::Store(error) if was_claimed => {
                log_repeated!(warn, shared.flow.client.repeats, error;
                    key, %position, %error, "the store failed; the message waits for it");
                let reason = || {
                    describe_message(item)
                        .then(" is retried without an attempt being counted")
                        .then_detail(format_args!(": {error}"))
                };
                self.retries.get_or_insert_with(|| hold(BlockCause::Retries).with_reason(reason()));
                self.store = Some(hold(BlockCause::Store));
                return Some(self.next_delay(shared, OUTAGE_MAX_DELAY));
            }
            Unsettled::Store(error) => {
                log_repeated!(warn, shared.flow.client.repeats, error;
                    key, %position, %error, "the store failed; the message waits for it");
                let cause = match error.send_limit() {
                    Some(SendLimit::Outbox) => BlockCause::OutboxLimit,
                    Some(SendLimit::JobQueue) => BlockCause::JobLimit,
                    None => BlockCause::Store,
                };
                self.store = Some(hold(cause).with_reason(reason));
                return Some(self.next_delay(shared, OUTAGE_MAX_DELAY));
            }
            Unsettled::DeadLetter(_) => {
                self.store = None;
                self.dead_letter = Some(hold(BlockCause::DeadLetters).with_reason(reason));
                OUTAGE_MAX_DELAY
            }
            Unsettled::NoIdNow(not_now) => {
                log_repeated!(warn, shared.flow.client.repeats, not_now;
                    %position, %not_now, "the message ID lookup is unavailable; the message waits");
                self.id_lookup = Some(hold(BlockCause::IdLookup).with_reason(reason));
                OUTAGE_MAX_DELAY
            }
            other => {
                log_repeated!(warn, shared.flow.client.repeats, other;
                    key, %position, problem = %other, "the message was not settled, and will be processed again");
                // Usually the store was unreachable, which the next claim will report.
                self.store = matches!(other, Unsettled::LeaseLost | Unsettled::OutcomeUnknown(_))
                    .then(|| hold(BlockCause::Store));
                if self.uncounted_runs < UNCOUNTED_LIMIT { MAX_DELAY } else { OUTAGE_MAX_DELAY }
            }
        };
        self.waiting = Some(hold(BlockCause::Waiting));
        Some(self.next_delay(shared, max))
    }
}
