//! Identifies a dead letter that has no ID of its own, with the current settings of the worker that redrives it.

use crate::error::{StoreError, StoreErrorKind};
use crate::flow::{Flow, decode};
use crate::message::identify::{Identity, MissingIdPolicy, NotNow};
use crate::queue_format::{FOREIGN, StoredDeadLetter};
use crate::store::system_tables::consumer_queue;

/// Returns `None` if the message has no ID under which it can safely run. `reason` is the dead letter's reason code.
pub(super) async fn identify(
    flow: &Flow,
    StoredDeadLetter { metadata, delivery, .. }: &StoredDeadLetter,
    reason: &str,
    error: Option<&str>,
) -> Result<Option<Identity>, StoreError> {
    let identifier = &flow.identifier;
    let can_identify = match reason {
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
        return Ok(None);
    }
    let delivery = (flow.dead_letters.originals.restore)(delivery.clone());
    let unavailable = |not_now: NotNow| {
        StoreError::new(
            StoreErrorKind::Unavailable,
            format!("the ID lookup for a dead letter is unavailable: {not_now}"),
        )
    };
    let delivery = decode::one_event(flow, &delivery).await.map_err(unavailable)?;
    if let Some(problem) = delivery.decode_error() {
        tracing::warn!(position = %delivery.position(), problem, "a dead letter can't be redriven");
    }
    let identified = identifier.resolve(&delivery, |_| {}).await.map_err(unavailable)?;
    // The ID of a conflict belongs to the other message, even after its record has expired.
    let taken = metadata.message_id.as_ref().filter(|_| reason == "conflict");
    Ok(identified.ok().filter(|found| Some(found.key.id()) != taken))
}
