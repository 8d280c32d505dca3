//! Identifies a dead letter that has no ID of its own, with the current settings of the worker that redrives it.
//! That includes a whole message in which the worker's format finds several events.

use xxhash_rust::xxh3::xxh3_128;

use crate::clock::Timestamp;
use crate::error::{StoreError, StoreErrorKind};
use crate::flow::Flow;
use crate::flow::admission::decode;
use crate::flow::claim::stored_content::StoredJob;
use crate::message::delivery::Delivery;
use crate::message::format::{ORDERING_KEY_HEADER, with_ordering_header};
use crate::message::identify::{Identity, MissingIdPolicy, NotNow};
use crate::message::stand_in::StandInId;
use crate::queue_format::{FOREIGN, Metadata, StoredDeadLetter};

pub(super) enum Found {
    /// `None` if the message has no new ID under which it can safely run.
    Message(Option<Identity>),
    /// Each event as a dead letter of its own. At least one of them has an ID.
    Events(Vec<(StoredDeadLetter, Option<Identity>)>),
}

/// `reason` is the dead letter's reason code.
pub(super) async fn identify(
    flow: &Flow,
    stored: &StoredDeadLetter,
    reason: &str,
    error: Option<&str>,
) -> Result<Found, StoreError> {
    let StoredDeadLetter { metadata, delivery, .. } = stored;
    let identifier = flow.message_identifier().unwrap_or(&flow.identifier);
    // A job's ID does not come from its message, and another worker may use the queue as its DLQ.
    let is_own_message = flow.message_identifier().is_some() && metadata.scope == identifier.scope;
    let can_identify = match reason {
        // It keeps its ID, unless it has several events.
        _ if metadata.is_operation => {
            // A message that was stored as a job has its queue as its position.
            let lacks_topic =
                identifier.identify.is_per_topic() && **delivery.position().source() == *flow.queue.as_str();
            flow.identifier.decoder.is_some() && is_own_message && !lacks_topic
        }
        _ if metadata.id.as_deref().and_then(StandInId::parse).is_some() => is_own_message,
        // A worker has saved it near the broker's delivery limit, with its original position.
        FOREIGN if error.is_some_and(|error| error.starts_with("backup of a message")) => true,
        // Its original position is unknown. An ID that depends on it would be new, and the message would run again.
        FOREIGN => {
            !identifier.identify.is_per_topic()
                && identifier.identify.missing() != MissingIdPolicy::Position
                && (identifier.identify.missing() != MissingIdPolicy::Content
                    || delivery.position().offset().is_none())
                && delivery.payload().is_some()
        }
        "bad_id" | "conflict" | "tombstone" => is_own_message,
        // The broker's client could not parse it. Its import has left out the properties that caused this.
        "unreadable" => is_own_message && metadata.id.is_some(),
        _ => false,
    };
    if !can_identify {
        return Ok(Found::Message(None));
    }
    let id = metadata.message_id.clone().filter(|_| metadata.is_operation);
    // A message with a stand-in ID may have waited for its turn before it was dead-lettered.
    let arrived_at = metadata.first_at.or(metadata.last_at).unwrap_or_default();
    let job = id.map_or(StoredJob::Arrived(arrived_at), StoredJob::WithId);
    let delivery = flow.restore(delivery, job);
    let events = decode::events(flow, &delivery).await.map_err(unavailable)?;
    if metadata.is_operation && events.len() == 1 {
        return Ok(Found::Message(None));
    }
    // The ID of a conflict belongs to the other message, even after its record has expired.
    let taken = metadata.message_id.as_ref().filter(|_| reason == "conflict");
    let mut identities = Vec::new();
    for event in &events {
        if let Some(problem) = event.decode_error() {
            tracing::warn!(position = %event.position(), problem, "a dead letter can't be redriven");
        }
        let identified = identifier.resolve(event, |_| {}).await.map_err(unavailable)?;
        identities.push(identified.ok().filter(|found| Some(found.key.id()) != taken));
    }
    if events.len() == 1 || identities.iter().all(Option::is_none) {
        return Ok(Found::Message(identities.pop().flatten()));
    }
    let whole_id = metadata.id.as_deref().unwrap_or_default();
    let dead_letters = events.iter().enumerate().map(|(index, event)| StoredDeadLetter {
        metadata: Metadata {
            id: Some(format!("{:032x}", xxh3_128(format!("{whole_id}#{index}").as_bytes()))),
            message_id: taken.cloned(),
            is_operation: false,
            ..metadata.clone()
        },
        // The headers select the event.
        delivery: stored
            .delivery
            .clone()
            .with_headers(event.headers().to_vec())
            .with_part(event.part().cloned()),
        failed_attempts: Vec::new(),
        is_unrecorded: stored.is_unrecorded,
    });
    Ok(Found::Events(dead_letters.zip(identities).collect()))
}

/// Adds the header of the ordering key to a dead letter that lacks it, because the broker has created it, or because the
/// consumer did not order by a field at the time.
pub(super) async fn with_field_order(flow: &Flow, delivery: Delivery) -> Result<Delivery, StoreError> {
    if flow.identifier.order_field.is_none() || delivery.header(ORDERING_KEY_HEADER).next().is_some() {
        return Ok(delivery);
    }
    let restored = flow.restore(&delivery, StoredJob::Arrived(Timestamp::default()));
    let events = decode::events(flow, &restored).await.map_err(unavailable)?;
    let [event] = events.as_slice() else { return Ok(delivery) };
    Ok(with_ordering_header(delivery, event.ordering_key()))
}

pub(super) fn unavailable(not_now: NotNow) -> StoreError {
    let message = format!("the ID lookup for a dead letter is unavailable: {not_now}");
    StoreError::new(StoreErrorKind::Unavailable, message)
}
