//! Decides which messages get a [stand-in ID](crate::message::stand_in), and whether a stored one still needs it.
//!
//! Such a message follows its key into the store like any other. In its turn it is claimed and dead-lettered as
//! `bad_id`, and the dead letter has the stand-in ID as its own, by which the placeholder finds it. If a deployment has
//! fixed the ID setting by then, the message runs under its real ID instead, so one redrive frees a whole key.
//!
//! Invariant: A message without an ID keeps its place in its key, until it has completed under another ID.
//! Tested by `messages_without_ids_keep_their_places_around_a_good_one`.

use super::stored_content::StoredJob;
use crate::cancellation::Stop;
use crate::claim::{Phase, Stage};
use crate::clock::Timestamp;
use crate::error::StoreError;
use crate::flow::execution::attempt::stop_reason;
use crate::flow::execution::expiry;
use crate::flow::execution::recover::permanent_failure;
use crate::flow::outcome::retries::other_sources;
use crate::flow::{AttemptError, Flow, Lease, LoadedMessage};
use crate::message::delivery::Delivery;
use crate::message::id::DedupKey;
use crate::message::identify::{Identity, MissingIdPolicy, NoId, NotNow};
use crate::message::stand_in::{StandInId, StandInKey};
use crate::outcome::{FailReason, truncate_reason};
use crate::queue_format::successors;
use crate::store::queued_entry::QueuedEntry;

/// The problem of a message whose ID can be read by now, although its stand-in ID has already failed.
const HAD_NO_ID: &str = "the message had no usable ID when it arrived";

/// The identity of a message, and why it has no ID of its own if that identity is a stand-in.
pub(in crate::flow) type Resolved = (Identity, Option<String>);

/// Returns the stand-in for a new `message` without an ID, if its dead letter must hold its key.
pub(in crate::flow) fn assign(flow: &Flow, message: LoadedMessage<'_>, no_id: &NoId) -> Option<Identity> {
    let identifier = &flow.identifier;
    let is_dead_lettered = !matches!(no_id, NoId::Skipped | NoId::Tombstone)
        && identifier.identify.missing() != MissingIdPolicy::Fail
        && flow.mode.get().is_enforced();
    let is_tombstone = message.delivery.data().is_none();
    if !is_dead_lettered || is_tombstone || !flow.dead_letter_holds_key() || !message.order().held.is_own() {
        return None;
    }
    flow.reports.unusable.record(&no_id.without_content());
    let stand_in = StandInId::new(message.delivery)?.in_scope(identifier.scope.clone());
    Some(with_key(stand_in.key().clone()))
}

/// Identifies a message that was stored under `stand_in`, with the worker's current settings.
pub(in crate::flow) async fn identify_stored(
    flow: &Flow,
    delivery: &Delivery,
    stand_in: &StandInKey,
    entry: &QueuedEntry,
) -> Result<Resolved, NotNow> {
    let key = stand_in.key();
    let Some(identifier) = flow.message_identifier() else { return Ok((with_key(key.clone()), None)) };
    let arrived_at =
        Timestamp::MIN.after(flow.clock.wall().since(Timestamp::MIN).saturating_sub(entry.age()));
    let delivery = match flow.intake_identifier.get() {
        Some(_) => &flow.restore(delivery, StoredJob::Arrived(arrived_at)),
        None => delivery,
    };
    let found = identifier.resolve(delivery, |_| {}).await?;
    match found.map_err(|no_id| flow.unless_skipped(delivery, no_id)) {
        // A producer has chosen an ID that looks like a stand-in.
        Ok(identity) if identity.key == *key => Ok((identity, None)),
        found => choose(flow, stand_in, found)
            .await
            .map_err(|error| NotNow::new(format!("the store failed: {error}"))),
    }
}

async fn choose(
    flow: &Flow,
    stand_in: &StandInKey,
    found: Result<Identity, NoId>,
) -> Result<Resolved, StoreError> {
    let key = stand_in.key();
    let store = &flow.client.timed();
    let problem = found.as_ref().map_or_else(NoId::to_string, |_| HAD_NO_ID.to_owned());
    let without_id = (with_key(key.clone()), Some(problem));
    let phase = flow.client.get(key).await?.map(|record| record.phase);
    // From then on, only a redrive of its dead letter may run the message.
    if matches!(
        phase,
        Some(Phase::Failed(_) | Phase::Owed(_) | Phase::InProgress { stage: Stage::DeadLetter(_), .. })
    ) {
        return Ok(without_id);
    }
    // The first ID that any worker has found stays, also on a replica that lacks the fix.
    let identity = match (successors::read(store, stand_in).await?.as_slice(), found) {
        ([successor], Ok(identity)) if identity.key == *successor => identity,
        ([successor], _) => with_key(successor.clone()),
        ([], Ok(identity)) => {
            successors::write(store, stand_in, std::slice::from_ref(&identity.key)).await?;
            identity
        }
        // Its attempt discards it.
        ([], Err(NoId::Skipped)) => return Ok((with_key(key.clone()), None)),
        _ => return Ok(without_id),
    };
    // An accepted record expires only after an outcome, which the stand-in will not get.
    if phase.is_some() {
        store.call(store.forget(key)).await?;
    }
    Ok((identity, None))
}

const fn with_key(key: DedupKey) -> Identity {
    Identity { key, fingerprint: None, content: None }
}

/// Returns how the attempt of a message with a stand-in ID ends. `problem` is why it has no ID.
pub(in crate::flow) fn refuse(
    flow: &Flow,
    lease: &mut Lease,
    delivery: &Delivery,
    stop: Stop<'_>,
    problem: &str,
) -> AttemptError {
    lease.permit = None;
    if let Stage::DeadLetter(reason) = &lease.claim().stage {
        return AttemptError::DeadLetterPending(reason.clone());
    }
    // If the message ahead of it has just become a dead letter, its turn has not come.
    if let Some(stopped) = stop_reason(lease, stop).or_else(|| other_sources::check(flow, lease)) {
        return stopped;
    }
    let (_, position, _) = lease.log_fields();
    tracing::warn!(position, problem, "the message has no usable ID");
    if expiry::must_dead_letter(flow, lease, delivery) {
        return expiry::failure();
    }
    permanent_failure(FailReason::Rejected(truncate_reason(problem.to_owned())))
}
