//! Decides whether a dead letter may be redriven, and under which key. The preview and the real redrive use the same
//! rules.
//!
//! Invariant: A dead letter can be redriven after any sequence of operator decisions.
//! Tested by `no_sequence_of_decisions_strands_a_dead_letter`.

use serde::Serialize;

use super::RedriveOptions;
use super::identify::{Found, identify};
use super::log::LogEntry;
use super::split::Split;
use crate::claim::{Fence, Phase, Record};
use crate::dead_letter::operation_id;
use crate::error::StoreError;
use crate::flow::Flow;
use crate::message::fingerprint::Fingerprint;
use crate::message::id::{DedupKey, MessageId};
use crate::message::identify::Identity;
use crate::operator::index::NumberedRows;
use crate::operator::markers::{REDRIVEN_WITH_ID, marker};
use crate::operator::{DeadLetterInfo, DeadLetterKind, Operator, Result, Selection, Task, join_calls};
use crate::queue_format::{StoredDeadLetter, redrive_key, with_ordering_key};
use crate::store::queue::{AcceptRequest, Listed, MAX_BYTES, QueueName};
use crate::store::system_tables::encoding_error;

/// What a redrive would do now. The counts add up to the size of the selection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Preview {
    /// Dead letters that would run, because their ID is still marked as failed by the attempt that produced them, or
    /// was forced and has not been delivered since.
    pub run: u64,
    /// Dead letters that would run although their record has expired, so it is unknown whether they were completed in
    /// the meantime.
    pub run_as_new: u64,
    /// Dead letters that would be removed without a run, because their message was completed in the meantime.
    pub answered: u64,
    /// Dead letters that would stay, because they were already redriven or delivered again, and their key is open or
    /// has failed again.
    pub refused: u64,
    /// Dead letters from the broker or another program. Their worker determines their IDs, and runs them unless they
    /// are completed.
    pub foreign: u64,
    /// Dead letters that have no ID of their own. Their worker identifies them again, and they stay if it finds no
    /// new ID.
    pub needs_id: u64,
    /// Dead letters that would stay, because they can't be read.
    pub unreadable: u64,
    /// Outbox messages that would be resent.
    pub resent: u64,
    /// Dead letters that were removed after they were selected.
    pub gone: u64,
}

/// What a redrive does with one dead letter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RedriveDecision {
    /// The message may run. If its key is marked as failed, this holds the generation in which it failed.
    Run(Option<Fence>),
    AlreadyCompleted,
    Refused,
}

/// Decides on the dead letter of an operation whose `key` has `record`. The dead letter's `id` encodes the generation
/// that failed, and is `None` if that is unknown.
pub(super) fn decide_operation(key: &DedupKey, id: Option<&str>, record: &Record) -> RedriveDecision {
    match record.phase {
        Phase::Completed(_) => RedriveDecision::AlreadyCompleted,
        Phase::Failed(_) if id.is_none_or(|id| id == operation_id(key, record.generation)) => {
            RedriveDecision::Run(Some(record.generation))
        }
        // The broker has settled the message, so the dead letter may be its only copy. If a delivery arrives after
        // all, the claim lets only one of the two run.
        _ if record.is_forced() => RedriveDecision::Run(None),
        _ => RedriveDecision::Refused,
    }
}

/// Where the key for a redrive comes from.
enum KeySource {
    /// It is the key of the operation that failed.
    Own,
    /// The operator assigned it. The value is the key of the marker that prevents a second redrive under another ID.
    Assigned(DedupKey),
    /// The worker found it in the message.
    Found(Identity),
    /// The operator assigned it, but the dead letter has already been redriven under an assigned ID.
    AssignedBefore,
    /// The worker found no usable ID.
    Missing,
}

/// A dead letter together with the key under which it would be redriven.
pub(super) struct Candidate {
    pub(super) key: DedupKey,
    key_source: KeySource,
    pub(super) stored: StoredDeadLetter,
    /// Set if the message has several events, which run instead of it.
    pub(super) split: Option<Split>,
    /// The reason and error of the earlier failure.
    cause: String,
}

/// Reads the dead letters of one queue as candidates.
pub(super) struct Candidates<'a> {
    operator: &'a Operator,
    queue: QueueName,
    rows: NumberedRows,
    as_id: Option<MessageId>,
    /// Available only in a worker.
    flow: Option<&'a Flow>,
}

impl<'a> Candidates<'a> {
    pub(super) fn new(
        operator: &'a Operator,
        queue: &QueueName,
        numbers: Vec<u64>,
        options: &RedriveOptions,
        flow: Option<&'a Flow>,
    ) -> Self {
        let (rows, as_id) = (operator.rows_by_number(queue, numbers), options.as_id.clone());
        Self { operator, queue: queue.clone(), rows, as_id, flow }
    }

    /// Returns a reader for just the dead letter `number`.
    pub(super) fn only(&self, number: u64) -> Self {
        let rows = self.operator.rows_by_number(&self.queue, vec![number]);
        Self { queue: self.queue.clone(), rows, as_id: self.as_id.clone(), ..*self }
    }

    /// Returns the dead letter `number`, or `None` if it is gone. Numbers must be requested in ascending order.
    pub(super) async fn read(&mut self, number: u64) -> Result<Option<Candidate>, StoreError> {
        let Some(row) = self.rows.seek(number).await? else { return Ok(None) };
        let (_, Some(stored)) = DeadLetterInfo::read(&self.queue, &row, Default::default()) else {
            return Ok(None);
        };
        Candidate::new(self.operator, &row, stored, self.as_id.clone(), self.flow).await
    }
}

impl Candidate {
    /// Chooses the key under which the dead letter in `row` is redriven. Returns `None` if the dead letter has no ID at all.
    pub(super) async fn new(
        operator: &Operator,
        row: &Listed,
        stored: StoredDeadLetter,
        as_id: Option<MessageId>,
        flow: Option<&Flow>,
    ) -> Result<Option<Self>, StoreError> {
        let Some(own) = stored.key() else { return Ok(None) };
        let reason = row.reason.clone().unwrap_or_default();
        let (key, key_source, flow) = if as_id.is_none() && stored.metadata.is_operation {
            (own, KeySource::Own, flow)
        } else {
            let marker = marker(REDRIVEN_WITH_ID, &stored)?;
            let was_redriven = operator.call(operator.store.get(&marker)).await?.is_some();
            match as_id.map(|id| DedupKey::new(stored.metadata.scope.clone(), id)) {
                Some(key) if was_redriven => (key, KeySource::AssignedBefore, None),
                Some(key) => (key, KeySource::Assigned(marker), None),
                None => (own, KeySource::Missing, flow.filter(|_| !was_redriven)),
            }
        };
        let error = row.history.last_error.as_deref();
        let cause = error.map_or_else(|| reason.clone(), |error| format!("{reason}: {error}"));
        let whole = Self { key, key_source, stored, split: None, cause };
        let Some(flow) = flow else { return Ok(Some(whole)) };
        let found = operator.call(identify(flow, &whole.stored, &reason, error)).await?;
        Ok(Some(match found {
            Found::Message(found) => whole.with_identity(found),
            Found::Events(events) => {
                let event = |(stored, found)| {
                    let (key, cause) = (whole.key.clone(), whole.cause.clone());
                    Self { key, key_source: KeySource::Missing, stored, split: None, cause }
                        .with_identity(found)
                };
                let split = Split::new(events.into_iter().map(event).collect(), row);
                Self { split: Some(split), ..whole }
            }
        }))
    }

    fn with_identity(self, found: Option<Identity>) -> Self {
        let Some(found) = found else { return self };
        Self { key: found.key.clone(), key_source: KeySource::Found(found), ..self }
    }

    /// Returns the message itself, or its events.
    pub(super) fn parts(&self) -> &[Self] {
        self.split.as_ref().map_or(std::slice::from_ref(self), |split| &split.events)
    }

    pub(super) fn log_entry(&self) -> LogEntry {
        LogEntry::new(self.key.clone(), self.stored.metadata.last_at, &self.cause)
    }

    pub(super) fn size(&self) -> usize {
        self.parts().iter().map(|part| part.stored.delivery.size()).sum()
    }

    /// Returns whether the key is missing, or `record` is that of a different message.
    pub(super) fn lacks_key(&self, record: Option<&Record>) -> bool {
        match (&self.key_source, record.and_then(|record| record.fingerprint)) {
            (KeySource::Found(found), Some(stored)) => {
                found.fingerprint.iter().chain(&found.content).any(|own| stored.conflicts_with(own))
            }
            (source, _) => matches!(source, KeySource::Missing),
        }
    }

    pub(super) fn decide(&self, record: Option<&Record>) -> RedriveDecision {
        let record = match (&self.key_source, record) {
            // Each event is decided when it is enqueued.
            (KeySource::Missing, _) if self.split.is_some() => return RedriveDecision::Run(None),
            _ if self.lacks_key(record) => return RedriveDecision::Refused,
            // If an assigned ID has a record, it belongs to another message.
            (KeySource::AssignedBefore, _) | (KeySource::Assigned(_), Some(_)) => {
                return RedriveDecision::Refused;
            }
            (_, None) => return RedriveDecision::Run(None),
            (_, Some(record)) => record,
        };
        match (&self.key_source, &record.phase) {
            (KeySource::Own, _) => decide_operation(&self.key, self.stored.metadata.id.as_deref(), record),
            (_, Phase::Completed(_)) => RedriveDecision::AlreadyCompleted,
            // A duplicate is in the store's queue, and becomes a dead letter itself if it fails.
            (_, Phase::Released { .. } | Phase::InProgress { .. }) if record.is_accepted() => {
                RedriveDecision::AlreadyCompleted
            }
            // The broker dead-lettered the message during an attempt, or between two attempts. If its claim is still
            // live, the store refuses to accept the key.
            (_, Phase::Released { .. } | Phase::InProgress { .. }) => RedriveDecision::Run(None),
            _ => RedriveDecision::Refused,
        }
    }

    const fn fingerprint(&self) -> Option<Fingerprint> {
        if let KeySource::Found(found) = &self.key_source { found.fingerprint } else { None }
    }

    /// Returns the marker to set once the message is accepted.
    pub(super) fn marker(&self) -> Option<DedupKey> {
        if let KeySource::Assigned(marker) = &self.key_source { Some(marker.clone()) } else { None }
    }

    pub(super) fn request(
        &self,
        queue: &QueueName,
        failed_in: Option<Fence>,
        in_order: bool,
    ) -> Result<AcceptRequest, StoreError> {
        let entry =
            self.stored.for_redrive(&self.key, self.cause.clone()).entry(queue).ok_or_else(encoding_error)?;
        let entry = match redrive_key(self.key.scope(), &self.stored.delivery).filter(|_| in_order) {
            Some(key) => with_ordering_key(entry, key).ok_or_else(encoding_error)?,
            None => entry,
        };
        Ok(AcceptRequest { key: self.key.clone(), fingerprint: self.fingerprint(), failed_in, entry })
    }
}

impl Operator {
    pub(super) async fn records(&self, keys: Vec<&DedupKey>) -> Result<Vec<Option<Record>>, StoreError> {
        let mut calls = Vec::new();
        for key in keys {
            calls.push(self.call(self.store.get(key)));
        }
        join_calls(calls).await
    }

    /// Returns what [`redrive`](Self::redrive) would do, without writing anything.
    ///
    /// # Errors
    /// When the store fails, or the options are invalid for this selection.
    pub async fn preview(&self, selection: &Selection, options: &RedriveOptions) -> Result<Preview> {
        let (claimed_kinds, mut preview) = (options.check(selection)?, Preview::default());
        let mut checked = 0;
        for (queue, part) in &selection.parts {
            let numbers = part.numbers_of_kind(&claimed_kinds);
            let mut candidates = Candidates::new(self, queue, numbers, options, None);
            let mut remaining = part.dead_letters.iter().peekable();
            while remaining.peek().is_some() {
                let (mut batch, mut bytes) = (Vec::new(), 0);
                while let Some(&(number, kind)) =
                    remaining.next_if(|_| batch.len() < 512 && bytes < MAX_BYTES)
                {
                    checked += 1;
                    let count = match kind {
                        DeadLetterKind::Foreign if options.as_id.is_none() => &mut preview.foreign,
                        _ if claimed_kinds.contains(&kind) => match candidates.read(number).await? {
                            Some(dead_letter) => {
                                bytes += dead_letter.size();
                                batch.push(dead_letter);
                                continue;
                            }
                            None => &mut preview.gone,
                        },
                        DeadLetterKind::Sent => &mut preview.resent,
                        DeadLetterKind::NeedsId => &mut preview.needs_id,
                        _ => &mut preview.unreadable,
                    };
                    *count += 1;
                }
                let records =
                    self.records(batch.iter().map(|dead_letter| &dead_letter.key).collect()).await?;
                for (dead_letter, record) in batch.iter().zip(records) {
                    *match dead_letter.decide(record.as_ref()) {
                        RedriveDecision::Run(_) if record.is_some() => &mut preview.run,
                        RedriveDecision::Run(_) => &mut preview.run_as_new,
                        RedriveDecision::AlreadyCompleted => &mut preview.answered,
                        RedriveDecision::Refused => &mut preview.refused,
                    } += 1;
                }
                self.report_progress(Task::Checking, checked, selection.len() as u64);
            }
        }
        Ok(preview)
    }
}
