//! Erases messages that have several events. Every stored event needs the whole message, so the data remains for as
//! long as any of them does.
//!
//! Invariant: An erasure removes another event of the same message only on request.
//! Tested by `erasure_removes_the_other_events_of_a_message_only_on_request`.

use std::collections::HashMap;

use serde_json::value::RawValue;

use super::{Obstacle, Redaction};
use crate::error::StoreError;
use crate::message::format::is_unsplit_event;
use crate::message::payload;
use crate::operator::Operator;
use crate::operator::originals::tables;
use crate::queue_format::{DecodedEntry, StoredDeadLetter, split};
use crate::store::originals::OriginalTable;
use crate::store::queue::{ListKind, Listed, QueueName};
use crate::store::system_tables::originals_queue;

/// How a stored message matches an erasure.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::operator) enum Match {
    None,
    /// It has the data, but may be another person's event.
    Shared,
    Own,
}

impl Redaction<'_> {
    /// Returns whether deleting a matching message may destroy an event that does not match.
    fn affects_others(&self, stored: &StoredDeadLetter) -> bool {
        let delivery = &stored.delivery;
        let has_key = |key: &bytes::Bytes| self.erasure.record_keys.iter().any(|wanted| wanted.is_key(key));
        let is_own_id = |key| {
            self.is_named_by(&key) || stored.metadata.is_operation && self.matched_in_steps.contains(&key)
        };
        if self.erasure.whole_messages
            || delivery.key().is_some_and(has_key)
            || stored.message_key().is_some_and(is_own_id)
        {
            return false;
        }
        match delivery.part() {
            Some(part) => !self.has_text(&part.data),
            // Only the worker's format knows which data the event's index selects.
            None if is_unsplit_event(delivery) => true,
            None => {
                !stored.metadata.is_operation && delivery.json().is_some_and(|json| self.is_mixed_list(json))
            }
        }
    }

    /// Returns whether `json` is or has a list of objects, only some of which match. A message that never ran may have
    /// failed before it was split.
    fn is_mixed_list(&self, json: &[u8]) -> bool {
        let matches = |value: &&RawValue| self.has_text(value.get().as_bytes());
        let is_mixed = |list: &[u8]| {
            let elements: Vec<&RawValue> = payload::read(list).unwrap_or_default();
            elements.iter().any(matches)
                && elements.iter().any(|element| element.get().starts_with('{') && !matches(element))
        };
        let members: HashMap<String, &RawValue> = payload::read(json).unwrap_or_default();
        match members.into_values().filter(matches).collect::<Vec<_>>().as_slice() {
            [member] => is_mixed(member.get().as_bytes()),
            _ => is_mixed(json),
        }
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
        Ok(if !redaction.is_in_message(row, stored.as_ref(), note) {
            Match::None
        } else if stored.is_some_and(|stored| redaction.affects_others(&stored)) {
            Match::Shared
        } else {
            Match::Own
        })
    }

    /// Removes the originals that have the data, unless an event still needs them.
    pub(super) async fn erase_originals(&self, redaction: &mut Redaction<'_>) -> Result<(), StoreError> {
        let describe = || "the original of a message with several events".to_owned();
        for name in tables(&self.store.all_counts().await?) {
            let (mut rows, mut matches) = (self.store.rows(name.clone(), ListKind::Waiting), Vec::new());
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
            // One scan can miss an event that is moving.
            let mut references = self.references(&table.name).await?.counts;
            references.extend(self.references(&table.name).await?.counts);
            for (order, has_text, erased, last_touch) in matches {
                let is_unused = references.get(&order).copied() <= erased.filter(|_| redaction.is_preview);
                if is_unused && (redaction.is_preview || table.remove(order, &last_touch).await?) {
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
