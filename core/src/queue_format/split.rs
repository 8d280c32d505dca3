//! Moves the payload of a split message out of its events' entries, and puts it back into their deliveries.
//!
//! An entry with a copy of the payload is always valid. Sharing is an optional step just before a write.

use std::collections::HashSet;

use bytes::Bytes;
use futures_util::future::try_join_all;

use crate::error::{StoreError, StoreErrorKind};
use crate::message::delivery::Delivery;
use crate::message::format::{OriginalId, View};
use crate::outbox::Content;
use crate::store::originals::OriginalTable;
use crate::store::queue::{Entry, QueueName};
use crate::store::system_tables::{encoding_error, originals_queue};
use crate::store::timed::TimedStore;

const MISSING: &str = "the message that this event came in is no longer in the store, so the payload is now only \
    the event's own data: redrive it if the format reads that, or export it and send it again";

/// The payload of a split message, which its events share.
struct Original {
    id: OriginalId,
    /// `None` if the event's entry has no copy, because it already refers to the stored original.
    payload: Option<Bytes>,
}

/// One event of a split message.
struct Event<'a> {
    entry: &'a mut Entry,
    content_without_payload: Content,
    original_id: OriginalId,
}

/// Stores the originals of `entries`, which are for one queue, and removes their copies. Write the entries right
/// afterwards, because an unused original is retained for only a minute.
pub(crate) async fn share(store: &TimedStore, mut entries: Vec<&mut Entry>) -> Result<(), StoreError> {
    entries.retain(|entry| Content::may_have_part(&entry.body));
    let Some(first) = entries.first() else { return Ok(()) };
    let table = OriginalTable { store, name: originals_queue(&first.queue) };
    let (originals, events) = separate(entries);
    let stored_ids = retain_all(&table, &originals).await?;
    for event in events {
        // The entry keeps its copy if the original could not be stored.
        if stored_ids.contains(&event.original_id) {
            event.entry.body = event.content_without_payload.encode().ok_or_else(encoding_error)?;
        }
    }
    Ok(())
}

/// Returns the distinct originals of `entries`, and the events that have them. No entry is changed yet.
fn separate(entries: Vec<&mut Entry>) -> (Vec<Original>, Vec<Event<'_>>) {
    let mut seen_ids = HashSet::new();
    let mut originals = Vec::new();
    let mut events = Vec::new();
    for entry in entries {
        let Some(mut content) = Content::decode(&entry.body) else { continue };
        let Some(id) = content.part.as_ref().and_then(|part| part.original) else { continue };
        let payload = content.payload.take();
        if seen_ids.insert(id) {
            originals.push(Original { id, payload });
        }
        events.push(Event { entry, content_without_payload: content, original_id: id });
    }
    (originals, events)
}

/// Retains the originals concurrently, and returns the IDs of those that entries may now refer to.
async fn retain_all(
    table: &OriginalTable<'_>,
    originals: &[Original],
) -> Result<HashSet<OriginalId>, StoreError> {
    let mut calls = Vec::new();
    for original in originals {
        calls.push(Box::pin(retain(table, original)));
    }
    let stored_ids = try_join_all(calls).await?;
    Ok(stored_ids.into_iter().flatten().collect())
}

/// Stores an original, or extends its retention. Returns its ID if entries may now refer to it.
async fn retain(table: &OriginalTable<'_>, original: &Original) -> Result<Option<OriginalId>, StoreError> {
    let is_stored = match original.payload.as_deref() {
        None => table.touch(original.id).await? == Some(true),
        Some(payload) => match table.insert(original.id, payload).await {
            // A copy may still be accepted, for example if the store has no room for the original.
            Err(error) if matches!(error.kind(), StoreErrorKind::Full | StoreErrorKind::Misuse) => false,
            result => result?,
        },
    };
    Ok(is_stored.then_some(original.id))
}

/// Returns the original that an entry refers to instead of having a copy.
pub(crate) fn original_of(body: &[u8]) -> Option<OriginalId> {
    if !Content::may_have_part(body) {
        return None;
    }
    let content = Content::decode(body)?;
    if content.payload.is_some() {
        return None;
    }
    content.part?.original
}

/// Gives a delivery from `queue` its payload, if that is stored separately.
pub(crate) async fn load(store: &TimedStore, queue: &str, delivery: &mut Delivery) -> Result<(), StoreError> {
    let Some(id) = delivery.unloaded_original() else { return Ok(()) };
    let table = OriginalTable { store, name: originals_queue(&QueueName::checked(queue.to_owned())) };
    let payload = Box::pin(table.read(id)).await?;
    *delivery = match payload {
        Some(payload) => delivery.clone().with_payload(Some(payload)),
        None => without_original(delivery),
    };
    Ok(())
}

/// Returns an event whose original is missing. It has only its own data, so that it is not lost, and is marked as
/// unreadable, so that its handler does not get another payload unasked.
fn without_original(delivery: &Delivery) -> Delivery {
    let own_data = delivery.part().map(|part| part.data.clone());
    let unreadable = View::Unreadable(MISSING.to_owned());
    delivery.clone().with_payload(own_data).with_part(None).with_view(unreadable)
}
