//! Moves the payload of a split message out of its events' entries, and puts it back into their deliveries.
//!
//! An entry with a copy of the payload is always valid. Sharing is an optional step just before a write.

use std::collections::HashMap;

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

/// Stores the originals of `entries`, which are for one queue, and removes their copies. Write the entries right
/// afterwards, because an unused original is retained for only a minute.
pub(crate) async fn share(store: &TimedStore, mut entries: Vec<&mut Entry>) -> Result<(), StoreError> {
    entries.retain(|entry| Content::may_have_part(&entry.body));
    let Some(first) = entries.first() else { return Ok(()) };
    let table = OriginalTable { store, name: originals_queue(&first.queue) };
    let mut indexes = HashMap::new();
    let mut originals = Vec::new();
    let mut events = Vec::new();
    for entry in entries {
        let Some(mut content) = Content::decode(&entry.body) else { continue };
        let Some(id) = content.part.as_ref().and_then(|part| part.original) else { continue };
        let payload = content.payload.take();
        let index = *indexes.entry(id).or_insert_with(|| {
            originals.push((id, payload));
            originals.len() - 1
        });
        events.push((entry, content, index));
    }
    let mut calls = Vec::new();
    for (id, payload) in &originals {
        calls.push(Box::pin(retain(&table, *id, payload.as_deref())));
    }
    let is_stored = try_join_all(calls).await?;
    for (entry, content, index) in events {
        if is_stored.get(index) == Some(&true) {
            entry.body = content.encode().ok_or_else(encoding_error)?;
        }
    }
    Ok(())
}

async fn retain(
    table: &OriginalTable<'_>,
    id: OriginalId,
    payload: Option<&[u8]>,
) -> Result<bool, StoreError> {
    let Some(payload) = payload else { return Ok(table.touch(id).await? == Some(true)) };
    match table.insert(id, payload).await {
        // A copy may still be accepted, for example if the store has no room for the original.
        Err(error) if matches!(error.kind(), StoreErrorKind::Full | StoreErrorKind::Misuse) => Ok(false),
        result => result,
    }
}

/// Returns the original that an entry refers to instead of having a copy.
pub(crate) fn original_of(body: &[u8]) -> Option<OriginalId> {
    let content = Content::may_have_part(body).then(|| Content::decode(body))??;
    content.part?.original.filter(|_| content.payload.is_none())
}

/// Gives a delivery from `queue` its payload, if that is stored separately.
pub(crate) async fn load(store: &TimedStore, queue: &str, delivery: &mut Delivery) -> Result<(), StoreError> {
    let Some(id) = delivery.unloaded_original() else { return Ok(()) };
    let table = OriginalTable { store, name: originals_queue(&QueueName::checked(queue.to_owned())) };
    *delivery = match Box::pin(table.read(id)).await? {
        Some(payload) => delivery.clone().with_payload(Some(payload)),
        // The event must not be lost, but its handler must not get another payload unasked.
        None => {
            let data = delivery.part().map(|part| part.data.clone());
            delivery
                .clone()
                .with_payload(data)
                .with_part(None)
                .with_view(View::Unreadable(MISSING.to_owned()))
        }
    };
    Ok(())
}
