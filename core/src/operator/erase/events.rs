//! Erases messages that have several events. Every stored event needs the whole message, so the data remains for as
//! long as any of them does.
//!
//! Invariant: An erasure removes another event of the same message only on request.
//! Tested by `erasure_removes_the_other_events_of_a_message_only_on_request`.

use std::collections::{HashMap, HashSet};

use serde_json::value::RawValue;

use super::{Obstacle, Redaction};
use crate::error::StoreError;
use crate::flow::admission::decode::SEVERAL_EVENTS;
use crate::message::format::{EVENT_HEADER, is_unsplit_event};
use crate::message::id::DedupKey;
use crate::message::payload;
use crate::operator::originals::tables;
use crate::operator::record_key::{KeyMatch, MessageKeys};
use crate::operator::{Operator, archive};
use crate::queue_format::{DecodedEntry, StoredDeadLetter, split};
use crate::store::originals::OriginalTable;
use crate::store::queue::{ListKind, Listed, QueueName};
use crate::store::system_tables::{archive_queue, is_internal, originals_queue};

/// How deep in a JSON payload a list of events is looked for.
const MAX_DEPTH: u8 = 8;

/// How a stored message matches an erasure.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::operator) enum Match {
    None,
    /// It has the data, but may be another person's event.
    Shared,
    Own,
}

/// The hashes of the messages whose events are stored separately.
#[derive(Default)]
pub(super) struct SplitMessages {
    /// Those with an event that matches.
    matching: HashSet<u64>,
    /// Those with an event that does not match by itself, and that this erasure won't remove.
    staying: HashSet<u64>,
    /// The matching events that stay with those. They keep their steps, by which they may have matched.
    kept_keys: HashSet<DedupKey>,
}

/// Returns the hash of the message in which a stored event came.
fn message_hash(StoredDeadLetter { delivery, .. }: &StoredDeadLetter) -> Option<u64> {
    let (_, hash) = str::from_utf8(delivery.header(EVENT_HEADER).last()??).ok()?.split_once(':')?;
    u64::from_str_radix(hash, 16).ok().filter(|_| delivery.part().is_some() || is_unsplit_event(delivery))
}

/// Returns whether `json` is an object that has the operation's ID, so that its lists are its own, like line items.
fn is_one_event(StoredDeadLetter { metadata, .. }: &StoredDeadLetter, json: &[u8]) -> bool {
    let Some(id) = metadata.message_id.as_ref().filter(|_| metadata.is_operation) else { return false };
    let members: HashMap<String, &RawValue> = payload::read(json).unwrap_or_default();
    members.values().any(|value| value.get().trim_matches('"') == id.as_str())
}

impl Redaction<'_> {
    /// Returns whether deleting a matching message may destroy an event that does not match.
    fn affects_others(&self, row: &Listed, stored: &StoredDeadLetter) -> bool {
        let delivery = &stored.delivery;
        let is_own_id = |key| {
            self.is_named_by(&key) || stored.metadata.is_operation && self.matched_in_steps.contains(&key)
        };
        if self.erasure.whole_messages
            || self.compare_record_keys(&MessageKeys::new(delivery, &row.body)) == KeyMatch::Exact
            || stored.message_key().is_some_and(is_own_id)
        {
            return false;
        }
        match delivery.part() {
            Some(part) => !self.has_text(&part.data),
            // Only the worker's format knows which data the event's index selects.
            None if is_unsplit_event(delivery) => true,
            None if row.history.last_error.as_ref().is_some_and(|error| error.contains(SEVERAL_EVENTS)) => {
                true
            }
            None => delivery
                .json()
                .is_some_and(|json| !is_one_event(stored, json) && self.is_mixed(json, MAX_DEPTH)),
        }
    }

    /// Returns whether `json` matches only within lists that also have other objects. Those may be events that were
    /// never split.
    fn is_mixed(&self, json: &[u8], depth: u8) -> bool {
        let Some(depth) = depth.checked_sub(1) else { return false };
        let matches = |value: &&RawValue| self.has_text(value.get().as_bytes());
        let is_mixed = |value: &&RawValue| self.is_mixed(value.get().as_bytes(), depth);
        if let Ok(members) = payload::read::<HashMap<String, &RawValue>>(json) {
            let matching: Vec<_> = members.into_values().filter(matches).collect();
            return !matching.is_empty() && matching.iter().all(is_mixed);
        }
        let lines = json.split(|byte| *byte == b'\n').filter_map(|line| payload::read(line).ok());
        let elements: Vec<&RawValue> = payload::read(json).unwrap_or_else(|_| lines.collect());
        let (matching, others): (Vec<_>, Vec<_>) = elements.into_iter().partition(matches);
        !matching.is_empty() && others.iter().any(|other| other.get().starts_with('{'))
            || matching.iter().any(is_mixed)
    }

    /// Returns whether a repeated erasure needs the steps of `key`.
    pub(super) fn keeps_steps(&self, key: &DedupKey) -> bool {
        self.split_messages.kept_keys.contains(key)
    }

    /// Records that the entry with this `body` is erased.
    pub(in crate::operator) fn release_original(&mut self, queue: &QueueName, body: &[u8]) {
        if let Some(id) = split::original_of(body) {
            *self.erased_references.entry((originals_queue(queue), id.order())).or_default() += 1;
        }
    }
}

impl Operator {
    /// Searches a queue entry or dead letter together with its original, and a job's progress `note`.
    pub(in crate::operator) async fn match_message(
        &self,
        (queue, row): (&QueueName, &Listed),
        note: &[u8],
        redaction: &mut Redaction<'_>,
    ) -> Result<Match, StoreError> {
        let mut stored = DecodedEntry::read(queue, &row.body).and_then(DecodedEntry::into_dead_letter);
        if let Some(stored) = &mut stored {
            split::load(&self.store, queue.as_str(), &mut stored.delivery).await?;
        }
        let matches = redaction.is_in_message((queue, row), stored.as_ref(), note);
        let SplitMessages { matching, staying, .. } = &redaction.split_messages;
        let hash = stored.as_ref().and_then(message_hash).filter(|hash| matching.contains(hash));
        Ok(match (matches, hash) {
            (false, None) => Match::None,
            (false, Some(_)) if redaction.erasure.whole_messages => Match::Own,
            (false, Some(_)) => Match::Shared,
            // A repeated erasure needs this event to find the others.
            (true, Some(hash)) if staying.contains(&hash) => {
                redaction.split_messages.kept_keys.extend(stored.as_ref().and_then(StoredDeadLetter::key));
                Match::Shared
            }
            _ if stored.is_some_and(|stored| redaction.affects_others(row, &stored)) => Match::Shared,
            _ => Match::Own,
        })
    }

    /// Finds the messages of the matching events. An event can match by something that the others lack, such as its ID,
    /// although they all have its data.
    pub(super) async fn find_split_messages(&self, redaction: &mut Redaction<'_>) -> Result<(), StoreError> {
        let erasure = redaction.erasure;
        let found = &mut redaction.split_messages;
        // This pass must not count anything in the report.
        let mut search = Redaction::new(erasure, true);
        search.matched_in_steps.clone_from(&redaction.matched_in_steps);
        let mut all = self.store.all_counts().await?;
        all.retain(|counts| !is_internal(&counts.queue) || counts.queue == archive_queue());
        for (kind, is_removable) in [(ListKind::Waiting, erasure.cancels_pending), (ListKind::Dead, true)] {
            for counts in &all {
                let mut rows = self.store.rows(counts.queue.clone(), kind);
                while let Some(mut row) = rows.next().await? {
                    let mut queue = counts.queue.clone();
                    if let Some(unpacked) = is_internal(&queue).then(|| archive::unpack(&row)).flatten() {
                        (queue, _, row.body) = unpacked;
                    }
                    let stored =
                        DecodedEntry::read(&queue, &row.body).and_then(DecodedEntry::into_dead_letter);
                    let Some((hash, mut stored)) = stored.as_ref().and_then(message_hash).zip(stored) else {
                        continue;
                    };
                    split::load(&self.store, queue.as_str(), &mut stored.delivery).await?;
                    if search.is_in_message((&queue, &row), Some(&stored), &[]) {
                        found.matching.insert(hash);
                    } else if !(erasure.whole_messages && is_removable) {
                        found.staying.insert(hash);
                    }
                }
            }
        }
        Ok(())
    }

    /// Removes the originals that have the data, unless an event still needs them.
    pub(super) async fn erase_originals(&self, redaction: &mut Redaction<'_>) -> Result<(), StoreError> {
        let describe = || "the original of a message with several events".to_owned();
        for name in tables(&self.store.all_counts().await?) {
            let mut rows = self.store.rows(name.clone(), ListKind::Waiting);
            let mut matches = Vec::new();
            let table = OriginalTable { store: &self.store, name };
            while let Some(row) = rows.next().await? {
                let Some((id, payload)) = OriginalTable::unpack(&row.body) else { continue };
                let erased = redaction.erased_references.get(&(table.name.clone(), id.order())).copied();
                let has_text = redaction.is_in(&[&payload]);
                if has_text || erased.is_some() {
                    matches.push((id.order(), has_text, erased, table.last_touch(id.order()).await?));
                }
                redaction.end_place(describe);
            }
            if matches.is_empty() {
                continue;
            }
            let mut references = self.references(&table.name).await?.counts;
            let unused = matches.iter().filter(|(order, ..)| !references.contains_key(order));
            let wait =
                unused.map(|(.., last_touch)| table.write_time_left(last_touch)).max().unwrap_or_default();
            if !redaction.is_preview && !wait.is_zero() {
                tracing::info!(
                    ?wait,
                    "the erasure waits, because more events of a recent message may be on their way"
                );
                self.store.clock.sleep(wait).await;
            }
            // One scan can also miss an event that is moving.
            references.extend(self.references(&table.name).await?.counts);
            for (order, has_text, erased, last_touch) in matches {
                let stored_events = references.get(&order).copied().unwrap_or(0);
                let is_erased = if redaction.is_preview {
                    // A preview removes nothing, so the scans have also counted the events that it would erase.
                    stored_events <= erased.unwrap_or(0)
                } else if stored_events == 0 {
                    // The removal is refused if a writer has touched the original for another event meanwhile.
                    table.remove(order, &last_touch).await?
                } else {
                    false
                };
                if is_erased {
                    redaction.report.originals += 1;
                } else if has_text && redaction.report.remaining == 0 {
                    // Its events were stored during the erasure.
                    redaction.leave(describe(), Obstacle::SharedMessage);
                }
            }
        }
        Ok(())
    }
}
