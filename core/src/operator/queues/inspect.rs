//! Derives what an operator sees of one entry.
//!
//! No state is stored with an entry. [`Progress`] derives it from the record of the entry's key if there is one, and
//! otherwise from the queue and the relays' reports.

use std::collections::HashSet;
use std::time::Duration;

use super::deliveries::Attempt;
use super::{EntryState, PLACEHOLDER, QueueEntry, StoredEntry, UNSTOPPABLE};
use crate::claim::{Phase, Record};
use crate::clock::Timestamp;
use crate::error::StoreError;
use crate::operator::Operator;
use crate::store::queue::{Listed, NoteRequest, QueueName};
use crate::store::system_tables::is_consumer_queue;

const ONLY_COPY: &str = "the store has the only copy of this message; dead-letter it instead";
const REDRIVEN: &str = "it came from a redrive, and cancelling would lose it; dead-letter it instead";
const DELAYED: &str = "it is scheduled for later, and has not failed; cancel it instead";
const UNKNOWN_SCOPE: &str = "it is a plain outbox message, and only its worker knows its scope; cancel it instead, \
     which makes it a dead letter";

/// How an entry came into its queue, which decides what an operator can do with it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// It stands for a dead letter that holds its ordering key.
    Placeholder,
    /// A dead letter that runs again. The dead letter is removed when the key has an outcome.
    Redriven,
    /// A broker's message that waits for a retry, or behind one.
    Consumed,
    /// A job, a request, a webhook or an MQTT message that was stored together with its key.
    Accepted,
    /// A job that was sent through the outbox. It has no record until it first runs.
    SentJob,
    /// An outbox message without a key of its own.
    Outgoing,
}

impl Kind {
    fn new(queue: &QueueName, stored: &StoredEntry, has_note: bool) -> Self {
        if stored.is_placeholder() {
            Self::Placeholder
        } else if stored.is_redriven {
            Self::Redriven
        } else if is_consumer_queue(queue) {
            Self::Consumed
        } else if stored.key.is_none() {
            Self::Outgoing
        } else if has_note {
            Self::Accepted
        } else {
            Self::SentJob
        }
    }

    /// Returns why an entry in this state can't be cancelled.
    pub(super) const fn refusal_to_cancel(self, state: EntryState) -> Option<&'static str> {
        match (self, state) {
            (Self::Placeholder, _) => Some(PLACEHOLDER),
            (Self::Redriven, _) => Some(REDRIVEN),
            (Self::Consumed, _) => Some(ONLY_COPY),
            (Self::SentJob, EntryState::Running) => Some(UNSTOPPABLE),
            _ => None,
        }
    }
}

impl StoredEntry {
    /// Returns why marking the entry's key as failed would not make a worker dead-letter it.
    pub(super) fn refusal_to_fail(&self, record: Option<&Record>) -> Option<&'static str> {
        if !self.delay.is_zero() && !self.awaits_retry() {
            Some(DELAYED)
        } else if self.key.is_none() && record.is_none() {
            Some(UNKNOWN_SCOPE)
        } else {
            None
        }
    }
}

/// An entry, with what the store knows about its key.
pub(super) struct Inspected {
    pub(super) stored: StoredEntry,
    pub(super) entry: QueueEntry,
    pub(super) record: Option<Record>,
    pub(super) kind: Kind,
    /// Whether it is a due job that a followed consumer holds back.
    pub(super) waits_for_consumer: bool,
}

/// An entry's state, and the time until it is due. The time is zero if it has passed or is not known.
struct Progress {
    state: EntryState,
    delay: Duration,
}

impl Progress {
    /// For an entry that has no record, such as an outbox message or a job that has never been claimed.
    fn without_record(stored: &StoredEntry, in_flight: &HashSet<Attempt>) -> Self {
        let Listed { number, history, .. } = &stored.listed;
        let delay = block_delay(stored).unwrap_or(stored.delay);
        // Without its key's block, the time of a relay's retry is not known.
        let awaits_relay = stored.is_for_destination() && stored.awaits_retry() && stored.block.is_none();
        if in_flight.contains(&Attempt::new(*number, history)) {
            Self { state: EntryState::Running, delay }
        } else if awaits_relay {
            Self { state: EntryState::Scheduled, delay }
        } else {
            Self::due_in(delay)
        }
    }

    /// For an entry whose key has been claimed. `is_held` is whether it waits behind another entry.
    fn with_record(stored: &StoredEntry, record: &Record, is_held: bool, store_time: Timestamp) -> Self {
        let delay = if is_held {
            Duration::ZERO
        } else {
            block_delay(stored).unwrap_or_else(|| backoff(record, store_time).max(stored.delay))
        };
        if record.is_live(store_time) {
            Self { state: EntryState::Running, delay }
        } else {
            Self::due_in(delay)
        }
    }

    const fn due_in(delay: Duration) -> Self {
        Self { state: if delay.is_zero() { EntryState::Waiting } else { EntryState::Scheduled }, delay }
    }
}

/// Returns the delay of the ordering key that `stored` blocks, if that decides when the entry is due.
fn block_delay(stored: &StoredEntry) -> Option<Duration> {
    let delay = stored.block?.delay;
    (stored.awaits_retry() || !delay.is_zero()).then_some(delay)
}

/// Returns the time until `record` allows the next attempt.
fn backoff(record: &Record, store_time: Timestamp) -> Duration {
    match record.phase {
        // Without a backoff, the record's time can be later than `store_time` only because it was read later.
        Phase::Released { not_before } if not_before > record.first_at => not_before.since(store_time),
        _ => Duration::ZERO,
    }
}

impl Operator {
    /// Reads the record and the note of `stored`, and describes it. `in_flight` is what the relays are delivering.
    pub(super) async fn inspect_entry(
        &self,
        queue: &QueueName,
        stored: StoredEntry,
        store_time: Timestamp,
        in_flight: &HashSet<Attempt>,
    ) -> Result<Inspected, StoreError> {
        let (stored, holder) = self.place_in_order(queue, stored).await?;
        let held_by = holder.as_ref().map(StoredEntry::id);
        let Listed { id, body, age, history, .. } = &stored.listed;
        let (record, note) = match &stored.claimed_key {
            Some(key) => (
                self.call(self.store.get(key)).await?,
                self.call(self.queue()?.note(*id, NoteRequest::Read)).await?,
            ),
            None => (None, None),
        };
        let Progress { state, delay } = match &record {
            // Its delay is only that of the next check for its dead letter.
            _ if stored.is_placeholder() => Progress { state: EntryState::Holding, delay: Duration::ZERO },
            Some(record) => Progress::with_record(&stored, record, held_by.is_some(), store_time),
            None => Progress::without_record(&stored, in_flight),
        };
        let kind = Kind::new(queue, &stored, note.is_some());
        let cancel_requested = note.is_some_and(|note| note.cancel);
        let is_changeable = kind != Kind::Placeholder && state != EntryState::Running;
        let can_fail = stored.refusal_to_fail(record.as_ref()).is_none();
        // `run-now` succeeds on a failed outbox message even if its backoff has just ended.
        let is_relays_retry = stored.is_for_destination() && stored.awaits_retry();
        let waits_for_consumer =
            is_changeable && held_by.is_none() && self.waits_for_consumer(queue, &stored).await?;
        let entry = QueueEntry {
            id: stored.id(),
            handle: stored.handle.clone(),
            key: stored.key.clone(),
            state,
            since: stored.delay.is_zero().then(|| self.now_minus(*age)),
            due_at: (!delay.is_zero()).then(|| self.now().after(delay)),
            failed_attempts: record
                .as_ref()
                .map_or(0, |record| record.counters.attempts())
                .max(history.failures),
            last_error: history.last_error.clone(),
            bytes: body.len(),
            cancel_requested,
            can_cancel: kind.refusal_to_cancel(state).is_none() && !cancel_requested,
            can_run_now: is_changeable
                && (state == EntryState::Scheduled || is_relays_retry || waits_for_consumer),
            can_dead_letter: stored.is_for_destination() && kind != Kind::Placeholder
                || is_changeable && can_fail,
            dead_letter_pending: record.as_ref().is_some_and(|record| matches!(record.phase, Phase::Owed(_))),
            held_by,
            holder_key: stored.holder_key(queue),
            held_by_key: holder.and_then(|holder| holder.lookup_key(queue)),
        };
        Ok(Inspected { stored, entry, record, kind, waits_for_consumer })
    }

    /// Looks up whether the ordering key of a due entry is blocked. The key's first entry is returned with its block,
    /// and a later one with the first.
    pub(super) async fn place_in_order(
        &self,
        queue: &QueueName,
        stored: StoredEntry,
    ) -> Result<(StoredEntry, Option<StoredEntry>), StoreError> {
        if stored.block.is_some() || !stored.delay.is_zero() {
            return Ok((stored, None));
        }
        Ok(match self.first_entry(queue, stored.order()).await? {
            Some(first) if first.listed.number == stored.listed.number => (first, None),
            first => (stored, first),
        })
    }
}
