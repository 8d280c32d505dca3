//! Publishes dead letters. The destination confirms a dead letter first, and only then is the key marked as failed.

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tracing::Instrument;

use super::failed_attempts::FailedAttempts;
use super::hook;
use crate::activity::Wait;
use crate::claim::{Claim, Fence, Transition};
use crate::clock::Timestamp;
use crate::dead_letter::{DeadLetter, DeadLetterError, DeadLetterReason, DeadLetters, FailedAttempt};
use crate::error::ErrorChain;
use crate::flow::disposition::{Disposition, Settled, Unsettled};
use crate::flow::ordering::Lanes;
use crate::flow::write::writer::write_one;
use crate::flow::{Flow, Lease, LoadedMessage, Message};
use crate::logs::repeats::log_repeated;
use crate::message::delivery::Delivery;
use crate::message::id::DedupKey;
use crate::names;
use crate::outcome::FailReason;
use crate::queue_format::{StoredDeadLetter, history, split};
use crate::store::queued_entry::{EntryKind, QueuedEntry};
use crate::unwind::{Caught, drop_caught, panic_text};

/// The size at which `last_errors` is cleared. By then, most of its entries belong to dead letters that other
/// processes have published.
const MAX_CACHED_ERRORS: usize = 4096;

/// Converts a broker's original message to and from its stored form. See [`Settings::originals`](crate::Settings::originals).
#[derive(Clone, Copy, Debug)]
pub(crate) struct Originals {
    pub(crate) to_stored: fn(Delivery) -> Delivery,
    pub(crate) restore: fn(Delivery) -> Delivery,
}

impl Default for Originals {
    fn default() -> Self {
        Self { to_stored: std::convert::identity, restore: std::convert::identity }
    }
}

/// Where a dead letter goes.
#[derive(Clone, Debug)]
pub(crate) enum Route {
    /// Publishing fails, so the message stays unsettled.
    Nowhere,
    Store,
    Destination(Arc<dyn DeadLetters>),
    /// The destination comes first: it is unavailable more often, and each retry would store the dead letter again.
    DestinationThenStore(Arc<dyn DeadLetters>),
}

/// The routes of one flow, resolved when it is built.
#[derive(Debug)]
pub(crate) struct Routes {
    /// For messages from a broker or a caller, also after they have waited in the store.
    external: Route,
    /// For jobs and redriven dead letters.
    queued: Route,
}

impl Routes {
    /// Returns the routes of a broker's consumer. If a redriven dead letter fails again, it goes only to the store.
    pub(crate) fn for_consumer(destination: Option<Arc<dyn DeadLetters>>, also_store: bool) -> Self {
        let external = match (destination, also_store) {
            (Some(destination), true) => Route::DestinationThenStore(destination),
            (Some(destination), false) => Route::Destination(destination),
            (None, true) => Route::Store,
            (None, false) => Route::Nowhere,
        };
        Self { external, queued: Route::Store }
    }

    /// Returns the routes of a job worker. Its default destination is already the store, so `also_store` applies only
    /// if there is no destination.
    pub(crate) fn for_jobs(destination: Option<Arc<dyn DeadLetters>>, also_store: bool) -> Self {
        let fallback = if also_store { Route::Store } else { Route::Nowhere };
        let route = destination.map_or(fallback, Route::Destination);
        Self { external: route.clone(), queued: route }
    }

    /// A message that has only waited in the store takes the same route as one that fails immediately.
    fn select(&self, entry: Option<&Arc<QueuedEntry>>) -> &Route {
        match entry.map(|entry| entry.kind) {
            None => &self.external,
            Some(EntryKind::Stored) if !matches!(self.external, Route::Nowhere) => &self.external,
            Some(_) => &self.queued,
        }
    }
}

#[derive(Debug)]
pub(crate) struct Publisher {
    routes: Routes,
    pub(crate) originals: Originals,
    /// The last handler error of each operation whose dead letter is pending. A key's record has no field for it.
    last_errors: Mutex<HashMap<(DedupKey, Fence), String>>,
    /// Separate from `last_errors`, so that many retries can't displace the error of a pending dead letter.
    failed_attempts: Mutex<FailedAttempts>,
}

impl Publisher {
    pub(crate) fn new(routes: Routes, originals: Originals) -> Self {
        Self { routes, originals, last_errors: Mutex::default(), failed_attempts: Mutex::default() }
    }

    fn last_errors(&self) -> MutexGuard<'_, HashMap<(DedupKey, Fence), String>> {
        self.last_errors.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn failed_attempts(&self) -> MutexGuard<'_, FailedAttempts> {
        self.failed_attempts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether a dead letter of `message` has anywhere to go.
    pub(in crate::flow) fn has_route(&self, message: &Message) -> bool {
        !matches!(self.routes.select(message.queued()), Route::Nowhere)
    }

    pub(crate) fn take_latest_error(&self) -> Option<String> {
        self.failed_attempts().latest.take()
    }

    /// Remembers the `error` of the attempt under `claim`.
    pub(in crate::flow) fn note_attempt(&self, claim: &Claim, error: ErrorChain, at: Timestamp) {
        if !error.parts.is_empty() {
            let failed = FailedAttempt { attempt: claim.attempt(), at, chain: error.parts };
            self.failed_attempts().add((claim.key.clone(), claim.generation), failed);
        }
    }

    /// Caches the handler's `error` for the dead letter of `claim`.
    pub(in crate::flow) fn note_last_attempt(
        &self,
        claim: &Claim,
        reason: &FailReason,
        error: Option<ErrorChain>,
        at: Timestamp,
    ) {
        let shortened = error.as_ref().map(ErrorChain::shortened);
        let parts = reason.detail().map(str::to_owned).into_iter().chain(error.unwrap_or_default().parts);
        self.note_attempt(claim, parts.fold(ErrorChain::default(), ErrorChain::then), at);
        let mut errors = self.last_errors();
        if errors.len() >= MAX_CACHED_ERRORS {
            errors.clear();
        }
        errors.extend(shortened.map(|error| ((claim.key.clone(), claim.generation), error)));
    }
}

/// Publishes the pending dead letter of a failed operation, and records the confirmation in the store. After any
/// error, the dead letter is still pending. `ran` says whether the handler ran for this delivery.
pub(in crate::flow) async fn publish_failed_operation(
    flow: &Arc<Flow>,
    lease: &mut Lease,
    message: LoadedMessage<'_>,
    reason: FailReason,
    ran: bool,
) -> Result<Settled, Unsettled> {
    let delivery = message.delivery;
    let has_stand_in_id = message.id_problem().is_some();
    let ran = ran && !has_stand_in_id;
    let Claim { key, generation, counters, first_at, .. } = lease.claim();
    let mut dead_letter = DeadLetter::from_operation(
        delivery.clone(),
        key.clone(),
        *generation,
        reason.clone(),
        flow.clock.wall(),
    );
    let operation = (key.clone(), *generation);
    dead_letter.last_error = flow.dead_letters.last_errors().get(&operation).cloned();
    dead_letter.failed_attempts = flow.dead_letters.failed_attempts().get(&operation);
    // The claim's counters include neither the current run nor a run that rejected or parked the message.
    let uncounted =
        ran || matches!(reason, FailReason::Rejected(_) | FailReason::Parked(_)) && !reason.is_by_operator();
    let attempts = counters.attempts().saturating_add(u32::from(uncounted));
    dead_letter = dead_letter.with_history(attempts, *first_at);
    if has_stand_in_id {
        // Its redrive needs a real ID, like that of any message without one.
        dead_letter.id = key.id().as_str().to_owned();
        dead_letter.key = None;
        dead_letter.reason = DeadLetterReason::BadId(reason.detail().unwrap_or_default().to_owned());
        dead_letter.attempts = 0;
        dead_letter.failed_attempts.clear();
    }
    // A cancelled job needs no operator's attention.
    let is_cancelled_job = lease.is_queued() && reason == FailReason::cancelled();
    if !is_cancelled_job {
        let route = flow.dead_letters.routes.select(lease.held.queued.as_ref());
        tokio::select! {
            biased;
            sent = publish(flow, route, dead_letter) => sent?,
            () = lease.held.lost.raised() => return Err(Unsettled::LeaseLost),
        }
    }
    lease.holds_key = flow.dead_letter_holds_key() && reason.may_hold_key() && has_key_to_hold(flow, message);
    // The confirmation must reach the store even if this write fails. Otherwise, during a store outage, the
    // dead letter would be published again each time the lease expires.
    lease.unstored_transition = Some(Box::new((Arc::clone(flow), Transition::DeadLettered)));
    write_one(flow, lease, Transition::DeadLettered).await?;
    flow.client.store.count_outcome(&flow.client.scope_label);
    flow.dead_letters.last_errors().remove(&operation);
    flow.dead_letters.failed_attempts().remove(&operation);
    if is_cancelled_job {
        lease.held.discard_steps().await;
    }
    Ok(Settled::DeadLettered { reason: DeadLetterReason::Failed(reason), ran })
}

/// A redriven message runs under an ordering key of its own, but its dead letter holds the key of its original.
fn has_key_to_hold(flow: &Flow, message: LoadedMessage<'_>) -> bool {
    let is_redriven = message.queued().is_some_and(|entry| entry.kind == EntryKind::Redriven);
    let order =
        if is_redriven { flow.order_rule.apply(Lanes::Key, message.delivery) } else { message.order() };
    order.held.is_own()
}

/// Publishes a dead letter for a message that could not be claimed, without writing a record. If the message has a
/// key, that key belongs to another message or its record is unreadable. The key is then included only for diagnosis.
pub(in crate::flow) async fn publish_unclaimed(
    flow: &Flow,
    message: LoadedMessage<'_>,
    reason: DeadLetterReason,
) -> Disposition {
    let mut dead_letter =
        DeadLetter::from_message(message.delivery.clone(), reason.clone(), flow.clock.wall());
    if reason == DeadLetterReason::Conflict {
        dead_letter.last_error = crate::flow::claim::unclaimed::conflict_advice(flow).map(str::to_owned);
    }
    if reason == DeadLetterReason::Tombstone {
        dead_letter.last_error = message.delivery.decode_error().map(str::to_owned);
    }
    let route = flow.dead_letters.routes.select(message.queued());
    match publish(flow, route, dead_letter.naming(message.dedup_key().cloned())).await {
        Ok(()) => Disposition::Settle(Settled::DeadLettered { reason, ran: false }),
        Err(unsettled) => Disposition::Unsettled(unsettled),
    }
}

/// Sends `dead_letter` along `route`, with its span, log line and metric.
async fn publish(flow: &Flow, route: &Route, mut dead_letter: DeadLetter) -> Result<(), Unsettled> {
    let span = flow.reports.spans.dead_letter(&flow.identifier.scope, dead_letter.key.as_ref(), &dead_letter);
    let key = dead_letter.key.as_ref().map(ToString::to_string);
    let position = dead_letter.delivery.position().clone();
    let scope = flow.client.scope_label.clone();
    let reason = dead_letter.reason.code();
    let attempts = dead_letter.attempts;
    let _waiting = flow.client.activity.waiting(Wait::DeadLetter);
    let send = async {
        if !matches!(route, Route::Nowhere) {
            Box::pin(hook::before_publish(flow, &mut dead_letter)).await?;
        }
        match route {
            Route::Nowhere => Err(DeadLetterError::no_destination(dead_letter.reason)),
            Route::Store => send_to_store(flow, dead_letter).await,
            Route::Destination(destination) | Route::DestinationThenStore(destination) => {
                match send_to(&**destination, dead_letter.clone()).await {
                    Err(error) if error.is_too_large && flow.client.store.queue().is_some() => {
                        tracing::warn!(key, %position, "the dead letter is too large for the broker, so it goes to the store");
                    }
                    Ok(()) if matches!(route, Route::DestinationThenStore(_)) => {}
                    result => return result,
                }
                send_to_store(flow, dead_letter).await
            }
        }
    };
    let sent = send.instrument(span.clone()).await;
    let _in_span = span.enter();
    if let Err(error) = sent {
        log_repeated!(error, flow.client.repeats, error;
            key, %position, attempts, reason, %error, "dead letter not confirmed");
        metrics::counter!(names::DEAD_LETTER_ERRORS, "scope" => scope).increment(1);
        return Err(Unsettled::DeadLetter(error));
    }
    // A dead letter needs a person, and many programs show only the errors of their dependencies. This is its only
    // error, so the lines that describe its cause are warnings.
    tracing::error!(key, %position, attempts, reason, "dead letter published");
    metrics::counter!(names::DEAD_LETTERED, "scope" => scope, "reason" => reason).increment(1);
    if reason == FailReason::Attempts.code() {
        flow.reports.exhausted_messages.fetch_add(1, Ordering::Relaxed);
    }
    Ok(())
}

async fn send_to(destination: &dyn DeadLetters, dead_letter: DeadLetter) -> Result<(), DeadLetterError> {
    Caught::new(destination.publish(dead_letter)).await.unwrap_or_else(|panic| {
        let error = DeadLetterError::new(format!("its destination panicked: {}", panic_text(&*panic)));
        drop_caught(panic);
        Err(error)
    })
}

async fn send_to_store(flow: &Flow, mut dead_letter: DeadLetter) -> Result<(), DeadLetterError> {
    dead_letter.delivery = (flow.dead_letters.originals.to_stored)(dead_letter.delivery);
    let entry = StoredDeadLetter::new(&dead_letter, &flow.identifier.scope).entry(&flow.queue);
    let mut entry = entry.ok_or_else(|| DeadLetterError::new("it can't be encoded for the store"))?;
    let reason = dead_letter.reason.code().to_owned();
    let history = history(dead_letter.attempts, dead_letter.error_message().as_deref());
    let client = &flow.client;
    let write = async {
        split::share(&client.timed(), vec![&mut entry]).await?;
        client.store.queue().ok_or_else(crate::store::no_queue_error)?.bury(entry, reason, history).await
    };
    let written = client.call(write, client.call_timeout()).await;
    written.map_err(|error| DeadLetterError::new(error.to_string()).with_source(error))
}
