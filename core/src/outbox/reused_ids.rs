//! Reports different messages that got the same ID from [`sender_of`](crate::Idempotent::sender_of).
//!
//! That key is not claimed, so the store can't detect a conflict. Nor can the message be refused, because the
//! transaction of the earlier message may have been rolled back, and its retry may differ in a timestamp.

use std::collections::BTreeMap;
use std::sync::{Mutex, Once, PoisonError};

use super::Message;
use crate::message::fingerprint::Fingerprint;
use crate::message::id::DedupKey;
use crate::store::queue::EntryId;

const REMEDY: &str = "use `Idempotent::unique_sender`, or give each event its own key or `Message::named`";

/// The process remembers at least this many IDs, and at most twice as many.
const REMEMBERED: usize = 10_000;

/// The newer and the older IDs. An ID does not depend on the store, so the whole process shares them.
static SENT: Mutex<[BTreeMap<EntryId, Option<Fingerprint>>; 2]> =
    Mutex::new([BTreeMap::new(), BTreeMap::new()]);

pub(super) fn report(key: &DedupKey, id: EntryId, message: &Message) {
    // A job is deduplicated by its own ID.
    if message.job.is_some() {
        return;
    }
    // This also covers a reuse in another process, which can't be detected.
    if message.name.is_none() {
        static WARNED: Once = Once::new();
        WARNED.call_once(|| {
            tracing::warn!(%key, "the ID of an unnamed message from `sender_of` depends only on its key, so receivers drop later events with that key: {REMEDY}");
        });
    }
    let fingerprint = message.fingerprint();
    if remember(id, fingerprint).is_some_and(|earlier| earlier != fingerprint) {
        tracing::error!(%key, %id, "`sender_of` has already given this ID to a different message; unless that one was rolled back, receivers drop this one as a duplicate: {REMEDY}");
    }
}

/// Returns the previous fingerprint of `id`.
fn remember(id: EntryId, fingerprint: Option<Fingerprint>) -> Option<Option<Fingerprint>> {
    let [newer, older] = &mut *SENT.lock().unwrap_or_else(PoisonError::into_inner);
    if newer.len() >= REMEMBERED {
        *older = std::mem::take(newer);
    }
    newer.insert(id, fingerprint).or_else(|| older.remove(&id))
}
