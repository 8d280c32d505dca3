//! Identifies a dead letter that has no ID of its own, with the current settings of the worker that redrives it.
//! That includes a whole message in which the worker's format finds several events.

use xxhash_rust::xxh3::xxh3_128;

use crate::error::{StoreError, StoreErrorKind};
use crate::flow::{Flow, decode};
use crate::message::identify::{Identity, MissingIdPolicy, NotNow};
use crate::queue_format::{FOREIGN, Metadata, StoredDeadLetter};
use crate::store::system_tables::consumer_queue;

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
    let identifier = &flow.identifier;
    let can_identify = match reason {
        // It keeps its ID, unless it has several events.
        _ if metadata.is_operation => {
            identifier.decoder.is_some() && flow.queue == consumer_queue(&identifier.scope)
        }
        // A worker has saved it near the broker's delivery limit, with its original position.
        FOREIGN if error.is_some_and(|error| error.starts_with("backup of a message")) => true,
        // Its original position is unknown. An ID that depends on it would be new, and the message would run again.
        FOREIGN => {
            !identifier.identify.is_per_topic()
                && identifier.identify.missing() != MissingIdPolicy::Position
                && delivery.payload().is_some()
        }
        // A job's ID does not come from its message.
        "bad_id" | "conflict" | "tombstone" => flow.queue == consumer_queue(&identifier.scope),
        _ => false,
    };
    if !can_identify {
        return Ok(Found::Message(None));
    }
    let delivery = (flow.dead_letters.originals.restore)(delivery.clone());
    let unavailable = |not_now: NotNow| {
        StoreError::new(
            StoreErrorKind::Unavailable,
            format!("the ID lookup for a dead letter is unavailable: {not_now}"),
        )
    };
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
        delivery: stored.delivery.clone().with_headers(event.headers().to_vec()),
        failed_attempts: Vec::new(),
    });
    Ok(Found::Events(dead_letters.zip(identities).collect()))
}
