//! Turns the entries of a take into deliveries.

use std::sync::{Arc, Mutex};

use xxhash_rust::xxh3::xxh3_64;

use super::ack::QueueAck;
use super::runs::Group;
use super::share::Permit;
use super::{InFlightEntries, QueueSource, Role};
use crate::dead_letter::DeadLetterReason;
use crate::flow::Message;
use crate::flow::ordering::{HeldKey, LaneKind, OrderingKey};
use crate::flow::outcome::retries::placeholder;
use crate::message::fingerprint::Fingerprint;
use crate::message::id::{DedupKey, MessageId};
use crate::message::identify::Identity;
use crate::message::stand_in::StandInKey;
use crate::process_state::server::ServerId;
use crate::queue_format::DecodedEntry;
use crate::queue_format::empty_key_order;
use crate::store::queue::Taken;
use crate::store::queued_entry::{EntryKind, EntryRun, QueuedEntry};
use crate::worker::Assignment;
use crate::worker::source::erased::ErasedIncoming;

impl QueueSource<'_> {
    pub(super) fn decode_group(&self, group: Group, server: Option<ServerId>) -> Vec<ErasedIncoming> {
        let lane = group.lane;
        let mut arrived = Vec::new();
        for entries in group.runs {
            let run = Arc::new(EntryRun { lane, server, ..EntryRun::default() });
            let count = entries.len();
            for (index, entry) in entries.into_iter().enumerate() {
                let ends = (index == 0, index + 1 == count);
                let incoming = self.decode(entry, &run, ends, group.permit.clone());
                arrived.extend(incoming.map(|incoming| (index, incoming)));
            }
        }
        // The runs take turns, because a batch ends before the second message of a key.
        if self.shared.batches_have_distinct_keys() {
            arrived.sort_by_key(|(index, _)| *index);
        }
        arrived.into_iter().map(|(_, incoming)| incoming).collect()
    }

    /// Turns an entry of `run` into a delivery. An unreadable entry is dead-lettered instead.
    fn decode(
        &self,
        Taken { place, id, body, age, history }: Taken,
        run: &Arc<EntryRun>,
        (is_first, is_last): (bool, bool),
        permit: Option<Arc<Permit>>,
    ) -> Option<ErasedIncoming> {
        let InFlightEntries { store, queue, taken, .. } = &*self.in_flight;
        let now = store.clock.monotonic();
        let decoded = DecodedEntry::read(queue, &body);
        let kind = match &decoded {
            Some(decoded) if self.role == Role::Consumer && decoded.is_stored_message() => EntryKind::Stored,
            Some(decoded) if decoded.metadata.is_some() => EntryKind::Redriven,
            _ => EntryKind::Job,
        };
        // An entry without an ordering key has the hash of its ID.
        let has_order = place.order != xxh3_64(id.as_bytes());
        let is_keyless = decoded.as_ref().is_some_and(|decoded| match kind {
            EntryKind::Stored => place.order == empty_key_order(decoded.delivery.position().source()),
            // This is an outbox message that only its record key orders.
            _ => decoded.key_and_fingerprint.is_none() && decoded.delivery.key().is_none(),
        });
        let held = match has_order {
            false => HeldKey::None,
            true if is_keyless => HeldKey::Shared(place.order),
            true => HeldKey::Own(place.order),
        };
        let stored_key = decoded.as_ref().and_then(|decoded| decoded.key_and_fingerprint.as_ref());
        // The IDs of plain jobs come from their producers.
        let may_have_stand_in = self.shared.flow.message_identifier().is_some();
        let stand_in = stored_key.filter(|_| may_have_stand_in).and_then(|(key, _)| StandInKey::parse(key));
        let is_placeholder = is_first && placeholder::is_marked(&history);
        let entry = Arc::new(QueuedEntry {
            kind,
            can_hold_key: held.is_own()
                && kind != EntryKind::Redriven
                && self.shared.flow.dead_letter_holds_key(),
            stand_in,
            has_other_source: kind == EntryKind::Stored
                && decoded
                    .as_ref()
                    .is_some_and(|decoded| !self.shared.flow.origins.may_read(decoded.delivery.position())),
            follows_consumers: self.gate.is_some(),
            run: Arc::clone(run),
            // In a lane, a wait in the worker would keep the whole run reserved, however long the delay is.
            waits_in_store: self.is_durable() || run.lane.is_some(),
            history: Mutex::new(history),
            store: store.clone(),
            queue: queue.clone(),
            id,
            place,
            ticket: taken.insert(place.number, run.closing.clone(), is_first.then_some(now)),
            retention: self.shared.flow.policy.rules().retention,
            taken: (now, age),
            initial_wait: Default::default(),
            uncancelled_at: Mutex::default(),
        });
        let may_free_key = kind == EntryKind::Redriven
            && self.role == Role::Jobs
            && self.shared.flow.dead_letter_holds_key();
        let ack = QueueAck {
            order_held_by_dead_letter: decoded
                .as_ref()
                .filter(|_| may_free_key)
                .and_then(|decoded| decoded.job_order(queue)),
            in_flight: Arc::clone(&self.in_flight),
            entry: Arc::clone(&entry),
            permit,
            ends_run: is_last && has_order,
            due_in: None,
            is_finished: false,
        };
        let Some(DecodedEntry { delivery, key_and_fingerprint, .. }) = decoded else {
            tracing::error!(queue = queue.as_str(), %id, "an entry can't be read; it becomes a dead letter");
            entry.start();
            ack.dead_letter(DeadLetterReason::Unreadable.code());
            return None;
        };
        let (key, fingerprint) = match key_and_fingerprint {
            Some(key_and_fingerprint) => key_and_fingerprint,
            None => (
                DedupKey::new(self.scope.clone(), MessageId::new(id.to_string()).ok()?),
                Some(Fingerprint::canonical_json(delivery.payload().map(AsRef::as_ref), &[])),
            ),
        };
        if is_placeholder {
            entry.start();
            ack.check_placeholder(key);
            return None;
        }
        let identity = Identity { key, fingerprint, content: None };
        let order = OrderingKey { lane: run.lane.map_or(LaneKind::None, LaneKind::Run), held, carried: None };
        let stored = Some(Box::new(Message::from_queue(order, identity, entry)));
        let delivery = (self.prepare)(delivery);
        let assignment = Assignment { closing: run.closing.clone(), ..Assignment::default() };
        Some(ErasedIncoming { delivery, stored, assignment, ack: Box::new(ack) })
    }
}
