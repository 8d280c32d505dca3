//! How an outbox dead letter holds its ordering key.
//!
//! The message's entry stays first in its key as a [`placeholder`], which no relay ever delivers. It is blocked for
//! years, so that a relay of an earlier version does not read it. The dead letter is a second row with the same ID,
//! under an ordering key of its own. A plain `resend` therefore delivers it while the later messages still wait.
//!
//! The placeholder is removed once the store has no such row. That loses no message and can be repeated, so any relay
//! may do it without a lease.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::blocked::BlockedScan;
use super::{CANCELLED, StoredEntry, unfenced_location};
use crate::error::StoreError;
use crate::flow::outcome::retries::placeholder;
use crate::operator::Operator;
use crate::outbox::Content;
use crate::store::queue::{Entry, EntryId, EntryLocation, ListKind, Listed, QueueName, Taken, Verdict};

/// Precedes the message's ordering key in that of its dead letter. This is a stored format.
const KEY_PREFIX: &[u8] = b"\0held\0";

/// Returns the dead letter with which `taken` holds its key. Returns `None` if the message has no ordering key, can't be
/// read, or is such a dead letter that has been redriven.
pub(crate) fn holding_dead_letter(queue: &QueueName, taken: &Taken) -> Option<Entry> {
    let content = Content::decode(&taken.body)?;
    let own_key = dead_letter_key(&content)?;
    let order = xxh3_64(&own_key);
    // A destination must see the same key as before.
    let key = content.key.or(content.ordering_key);
    let body = Content { ordering_key: Some(own_key), is_ordered_by_key: false, key, ..content }.encode()?;
    Some(Entry { queue: queue.clone(), id: taken.id, order, delay: Duration::ZERO, body })
}

/// Returns the verdict that makes an entry a placeholder.
pub(crate) fn hold_key() -> Verdict {
    Verdict::Wait { delay: placeholder::RETENTION, history: placeholder::history() }
}

fn dead_letter_key(content: &Content) -> Option<Bytes> {
    let key = content.effective_ordering_key().filter(|key| !key.starts_with(KEY_PREFIX))?;
    Some([KEY_PREFIX, key].concat().into())
}

/// Returns the ordering key that a message had before it became a [`holding_dead_letter`], if it is one.
pub(in crate::operator) fn message_ordering_key(key: &[u8]) -> &[u8] {
    key.strip_prefix(KEY_PREFIX).unwrap_or(key)
}

/// Returns the ID of `row` if it is a [`holding_dead_letter`], redriven or not, that no operator has cancelled.
fn holder_id(row: &Listed) -> Option<EntryId> {
    let is_holder = Content::decode(&row.body)?.ordering_key?.starts_with(KEY_PREFIX);
    (is_holder && row.reason.as_deref() != Some(CANCELLED)).then_some(row.id)
}

pub(crate) struct Placeholder {
    pub(crate) location: EntryLocation,
    id: EntryId,
    dead_letter_order: u64,
}

impl Placeholder {
    fn new(first: &StoredEntry) -> Option<Self> {
        let key = dead_letter_key(&Content::decode(&first.listed.body)?)?;
        Some(Self {
            location: unfenced_location(first),
            id: first.listed.id,
            dead_letter_order: xxh3_64(&key),
        })
    }
}

/// The blocked keys of a destination.
#[derive(Default)]
pub(crate) struct BlockedKeys {
    pub(crate) placeholders: Vec<Placeholder>,
    /// The order hash of each other key, and the age of its first message.
    pub(crate) others: Vec<(u64, Duration)>,
}

/// A cache of the [`holder_id`] of each dead letter of a destination, by its number.
#[derive(Default)]
pub(crate) struct HolderIds(BTreeMap<u64, Option<EntryId>>);

impl Operator {
    pub(crate) async fn read_blocked_keys(&self, queue: &QueueName) -> Result<BlockedKeys, StoreError> {
        let mut keys = BlockedKeys::default();
        let mut scan = BlockedScan::unlimited(self, queue);
        while let Some(page) = scan.next().await? {
            for first in page {
                match first.is_outbox_placeholder() {
                    true => keys.placeholders.extend(Placeholder::new(&first)),
                    false => keys.others.push((first.order(), first.listed.age)),
                }
            }
        }
        Ok(keys)
    }

    /// Removes the placeholders whose dead letter has been delivered, archived, discarded or cancelled, and returns how
    /// many remain.
    pub(crate) async fn release_resolved_keys(
        &self,
        queue: &QueueName,
        mut resolved: Vec<Placeholder>,
        cache: &mut HolderIds,
    ) -> Result<usize, StoreError> {
        let total = resolved.len();
        // A redriven dead letter is ready, then perhaps blocked, and then perhaps a dead letter again. The reads follow
        // that order, so they find it even if it moves meanwhile.
        self.remove_dead_lettered(queue, &mut resolved, cache).await?;
        self.remove_waiting(queue, &mut resolved).await?;
        let mut unblocked = Vec::new();
        for placeholder in resolved {
            if self.first_entry(queue, placeholder.dead_letter_order).await?.is_none() {
                unblocked.push(placeholder);
            }
        }
        self.remove_dead_lettered(queue, &mut unblocked, cache).await?;
        for Placeholder { location, .. } in &unblocked {
            // The key keeps its delay when its first entry is removed, so that delay ends in the same write.
            let wake = Verdict::Wait { delay: Duration::ZERO, history: placeholder::history() };
            let verdicts = vec![(*location, wake), (*location, Verdict::Done)];
            self.call(self.queue()?.finish_pooled(queue, verdicts)).await?;
        }
        Ok(total - unblocked.len())
    }

    async fn remove_dead_lettered(
        &self,
        queue: &QueueName,
        placeholders: &mut Vec<Placeholder>,
        HolderIds(by_number): &mut HolderIds,
    ) -> Result<(), StoreError> {
        if !placeholders.is_empty() {
            self.refresh_dead_letters(queue, by_number, holder_id).await?;
            let ids: HashSet<_> = by_number.values().flatten().collect();
            placeholders.retain(|placeholder| !ids.contains(&placeholder.id));
        }
        Ok(())
    }

    /// No store call finds a ready entry by its ID, so this can read the whole queue.
    async fn remove_waiting(
        &self,
        queue: &QueueName,
        placeholders: &mut Vec<Placeholder>,
    ) -> Result<(), StoreError> {
        let mut missing: HashSet<_> = placeholders.iter().map(|placeholder| placeholder.id).collect();
        let mut rows = self.store.rows(queue.clone(), ListKind::Waiting);
        while !missing.is_empty()
            && let Some(row) = rows.next().await?
        {
            if missing.contains(&row.id) && holder_id(&row).is_some() {
                missing.remove(&row.id);
            }
        }
        placeholders.retain(|placeholder| missing.contains(&placeholder.id));
        Ok(())
    }
}
