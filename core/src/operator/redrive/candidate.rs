//! Decides whether a dead letter may be redriven, and under which key. The preview and the real redrive use the same
//! rules.
//!
//! Invariant: A dead letter can be redriven after any sequence of operator decisions.
//! Tested by `no_sequence_of_decisions_strands_a_dead_letter`.

use serde::Serialize;

use super::RedriveOptions;
use super::identify::{Found, identify, unavailable, with_field_order};
use super::log::LogEntry;
use super::old_keys::KeyLifetimes;
use super::progress::MAX_IN_FLIGHT;
use super::split::Split;
use crate::claim::{Fence, Phase, Record};
use crate::clock::Timestamp;
use crate::dead_letter::{hook, operation_id};
use crate::error::StoreError;
use crate::flow::Flow;
use crate::flow::claim::stored_content;
use crate::message::delivery::Delivery;
use crate::message::fingerprint::Fingerprint;
use crate::message::id::DedupKey;
use crate::message::identify::Identity;
use crate::operator::doubts::PlannedRun;
use crate::operator::index::NumberedRows;
use crate::operator::markers::{Marker, REDRIVEN_WITH_ID};
use crate::operator::{
    DeadLetterInfo, DeadLetterKind, Operator, OperatorError, Result, Selection, Task, join_calls,
};
use crate::outcome::{EXPIRED, FailReason, Failed};
use crate::queue_format::split::load;
use crate::queue_format::{FOREIGN, StoredDeadLetter, redrive_key, with_ordering_key};
use crate::store::queue::{AcceptRequest, Listed, MAX_BYTES, QueueName};
use crate::store::system_tables::{encoding_error, is_consumer_queue};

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
    /// Dead letters that would run and be parked, because a step has been [in doubt](crate::Steps::run) for longer than
    /// the lifetime of its key.
    pub in_doubt: u64,
    /// Dead letters that would be removed without a run, because their message was completed in the meantime.
    pub answered: u64,
    /// Dead letters whose ID has been used again, for content that is not known to be the same. Their worker compares
    /// the content by its own settings, and they stay unless it matches.
    pub id_reused: u64,
    /// Dead letters that would stay, because they were already redriven or delivered again, and their key is open or
    /// has failed again.
    pub refused: u64,
    /// Dead letters that would stay, because their message has expired. See [`RedriveOptions::include_expired`].
    pub expired: u64,
    /// Dead letters that would stay, because they have made a job. See [`RedriveOptions::include_hooked`].
    pub hooked: u64,
    /// Dead letters that would stay, because they were imported without a record of their ID. See
    /// [`RedriveOptions::include_unrecorded`].
    pub unrecorded: u64,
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
    /// How many of `run` have an interrupted step that must not repeat, and would be parked again.
    #[serde(skip)]
    pub(in crate::operator) parked_again: u64,
    /// How many of `run` and `run_as_new` have no steps, and are older than `key_lifetime`.
    #[serde(skip)]
    pub(in crate::operator) old_keys: u64,
}

/// Returns how many of the dead letters that would run have downstream keys that a provider may have forgotten.
#[must_use]
pub const fn old_keys(preview: &Preview) -> u64 {
    preview.old_keys
}

/// Returns how many of [`Preview::run`] would stop at an interrupted step that must not repeat.
#[must_use]
pub const fn parked_again(preview: &Preview) -> u64 {
    preview.parked_again
}

/// What a redrive does with one dead letter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RedriveDecision {
    /// The message may run. If its key is marked as failed, this holds the generation in which it failed.
    Run(Option<Fence>),
    AlreadyCompleted,
    /// The record may belong to a different message, so the dead letter stays.
    IdReused,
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

/// Returns whether a dead letter's message has expired. Its `error` counts too, because a worker's date can differ.
pub(in crate::operator) fn has_expired(delivery: &Delivery, error: Option<&str>, now: Timestamp) -> bool {
    delivery.expires_at().is_some_and(|at| at <= now || error.is_some_and(|error| error.contains(EXPIRED)))
}

/// Where the key for a redrive comes from.
enum KeySource {
    /// It is the key of the operation that failed.
    Own,
    /// The operator assigned it. The value is the marker that prevents a second redrive under another ID.
    Assigned(Marker),
    /// The worker found it in the message.
    Found,
    /// The operator assigned it, but the dead letter has already been redriven under an assigned ID.
    AssignedBefore,
    /// The worker found no usable ID.
    Missing,
}

/// A dead letter together with the key under which it would be redriven.
pub(crate) struct Candidate {
    pub(crate) key: DedupKey,
    key_source: KeySource,
    pub(crate) stored: StoredDeadLetter,
    /// Set if the message has several events, which run instead of it.
    pub(crate) split: Option<Split>,
    /// The reason and error of the earlier failure.
    cause: String,
    /// The earliest known time of its attempts.
    first_at: Timestamp,
    /// Whether it has expired, has made a hook's job or is an unrecorded import, and the operator has not included it.
    pub(crate) is_excluded: bool,
    /// Whether the hook's job is a reason for that.
    is_excluded_by_hook: bool,
    /// The message's fingerprints, if they were needed. The first is stored with its key.
    fingerprints: Vec<Fingerprint>,
}

/// Reads the dead letters of one queue as candidates.
pub(crate) struct Candidates<'a> {
    operator: &'a Operator,
    queue: QueueName,
    rows: NumberedRows,
    options: RedriveOptions,
    /// Available only in a worker.
    flow: Option<&'a Flow>,
}

impl<'a> Candidates<'a> {
    pub(crate) fn new(
        operator: &'a Operator,
        queue: &QueueName,
        numbers: Vec<u64>,
        options: &RedriveOptions,
        flow: Option<&'a Flow>,
    ) -> Self {
        let rows = operator.rows_by_number(queue, numbers);
        Self { operator, queue: queue.clone(), rows, options: options.clone(), flow }
    }

    /// Returns a reader for just the dead letter `number`.
    pub(crate) fn only(&self, number: u64) -> Self {
        let rows = self.operator.rows_by_number(&self.queue, vec![number]);
        Self { queue: self.queue.clone(), rows, options: self.options.clone(), ..*self }
    }

    /// Returns the dead letter `number`, or `None` if it is gone. Numbers must be requested in ascending order.
    pub(crate) async fn read(&mut self, number: u64) -> Result<Option<Candidate>, StoreError> {
        let Some(row) = self.rows.seek(number).await? else { return Ok(None) };
        let (_, Some(mut stored)) = DeadLetterInfo::read(&self.queue, &row, Default::default()) else {
            return Ok(None);
        };
        load(&self.operator.store, self.queue.as_str(), &mut stored.delivery).await?;
        Candidate::new(self.operator, (&self.queue, &row), stored, &self.options, self.flow).await
    }
}

impl Candidate {
    /// Chooses the key under which the dead letter in `row` is redriven. Returns `None` if the dead letter has no ID at all.
    pub(super) async fn new(
        operator: &Operator,
        (queue, row): (&QueueName, &Listed),
        mut stored: StoredDeadLetter,
        options: &RedriveOptions,
        flow: Option<&Flow>,
    ) -> Result<Option<Self>, StoreError> {
        let Some(own) = stored.key() else { return Ok(None) };
        let as_id = options.as_id.clone();
        let include_expired = options.include_expired;
        let is_hooked = hook::is_marked(
            &stored.delivery,
            stored.metadata.id.as_deref(),
            row.history.last_error.as_deref(),
        );
        stored.delivery = hook::without_mark(stored.delivery);
        // If it is identified by its delivery, a redrive that was interrupted must find the same ID again.
        let name = format!("{} {}", row.number, stored.id().unwrap_or_default());
        stored.delivery = stored.delivery.known_as(&name);
        if let Some(flow) = flow {
            stored.delivery = operator.call(Box::pin(with_field_order(flow, stored.delivery))).await?;
        }
        let reason = row.reason.clone().unwrap_or_default();
        // Its position is in the topic of dead letters, so its original address is unknown.
        if reason == FOREIGN && stored.delivery.position().offset().is_some() {
            stored.delivery = stored.delivery.with_route(Some(bytes::Bytes::new()));
        }
        // A dead letter that was made without a worker has no time. Its redrive would look like a message that has never
        // left the store, and wait for a consumer of its topic again.
        if is_consumer_queue(queue) && reason != FOREIGN {
            stored.metadata.last_at.get_or_insert_with(|| operator.now_minus(row.age));
        }
        let (key, key_source, flow) = if as_id.is_none() && stored.metadata.is_operation {
            (own, KeySource::Own, flow)
        } else {
            let marker = Marker::new(REDRIVEN_WITH_ID, &stored)?;
            let was_redriven = operator.is_marked(&marker).await?;
            match as_id.map(|id| DedupKey::new(stored.metadata.scope.clone(), id)) {
                Some(key) if was_redriven => (key, KeySource::AssignedBefore, None),
                Some(key) => (key, KeySource::Assigned(marker), None),
                None => (own, KeySource::Missing, flow.filter(|_| !was_redriven)),
            }
        };
        let error = row.history.last_error.as_deref();
        let mut cause = error.map_or_else(|| reason.clone(), |error| format!("{reason}: {error}"));
        let is_expired = has_expired(&stored.delivery, error, operator.now());
        if is_expired && include_expired && !cause.contains(EXPIRED) {
            // A worker runs an expired message only if its cause says that the operator knew.
            cause = format!("{cause}; {EXPIRED}");
        }
        let is_excluded_by_hook = is_hooked && !options.include_hooked;
        let is_left_out = stored.is_unrecorded && options.skips_unrecorded();
        let is_excluded = is_excluded_by_hook || is_left_out || is_expired && !include_expired;
        let known_time = stored.metadata.first_at.or(stored.metadata.last_at);
        let first_at = known_time.unwrap_or_else(|| operator.now_minus(row.age));
        let whole = Self {
            key,
            key_source,
            stored,
            split: None,
            cause,
            first_at,
            is_excluded,
            is_excluded_by_hook,
            fingerprints: Vec::new(),
        };
        let Some(flow) = flow else { return Ok(Some(whole)) };
        let found = operator.call(identify(flow, &whole.stored, &reason, error)).await?;
        Ok(Some(match found {
            Found::Message(found) => whole.with_identity(found),
            Found::Events(events) => {
                let event = |(stored, found)| {
                    let key = whole.key.clone();
                    let cause = whole.cause.clone();
                    Self {
                        key,
                        key_source: KeySource::Missing,
                        stored,
                        split: None,
                        cause,
                        first_at,
                        is_excluded,
                        is_excluded_by_hook,
                        fingerprints: Vec::new(),
                    }
                    .with_identity(found)
                };
                let split = Split::new(events.into_iter().map(event).collect(), row);
                Self { split: Some(split), ..whole }
            }
        }))
    }

    fn with_identity(self, found: Option<Identity>) -> Self {
        let Some(found) = found else { return self };
        let fingerprints = found.fingerprints().collect();
        Self { key: found.key, key_source: KeySource::Found, fingerprints, ..self }
    }

    /// Returns the message itself, or its events.
    pub(crate) fn parts(&self) -> &[Self] {
        self.split.as_ref().map_or(std::slice::from_ref(self), |split| &split.events)
    }

    pub(crate) fn log_entry(&self) -> LogEntry {
        LogEntry::new(self.key.clone(), self.stored.metadata.last_at, &self.cause)
    }

    pub(crate) fn size(&self) -> usize {
        self.parts().iter().map(|part| part.stored.delivery.size()).sum()
    }

    /// Returns whether the key is missing, or `record` may be that of a different message.
    pub(crate) fn lacks_key(&self, record: Option<&Record>) -> bool {
        matches!(self.key_source, KeySource::Missing) || record.is_some_and(|record| !self.matches(record))
    }

    /// Returns whether `record` has no fingerprint, or one that is known to be this message's.
    fn matches(&self, record: &Record) -> bool {
        let Some(stored) = record.fingerprint else { return true };
        match self.fingerprints.iter().any(|own| own.is_comparable_with(stored)) {
            true => !self.fingerprints.iter().any(|own| stored.contradicts(own)),
            false => stored.is_known_to_match(&self.stored.delivery, self.key.id().as_str()),
        }
    }

    /// Decides for a real redrive, with the worker's fingerprints. They can cost an ID lookup, so they are computed only
    /// where they make a difference.
    pub(crate) async fn examine(
        &mut self,
        operator: &Operator,
        flow: Option<&Flow>,
        record: Option<&Record>,
    ) -> Result<RedriveDecision, StoreError> {
        // Without a fingerprint, a new record would take any other message with this ID for a duplicate.
        if matches!(self.key_source, KeySource::Own) && record.is_none_or(|record| self.is_in_doubt(record)) {
            let own = Box::pin(stored_content::fingerprints(flow, &self.stored.delivery, self.key.id()));
            self.fingerprints = own.await.map_err(unavailable)?;
        }
        let decision = self.decide_among_others(operator, record).await?;
        match (decision, &self.key_source) {
            (RedriveDecision::IdReused, _) => tracing::warn!(
                key = %self.key,
                "a dead letter is skipped, because its ID has been used for content that is not known to be the same: \
                 redrive it under a new ID, or archive it"
            ),
            // The record keeps its fingerprint, even if an operator has forced it for other content.
            (RedriveDecision::Run(_), KeySource::Own) if record.is_some() => self.fingerprints.clear(),
            // The store would refuse a fingerprint that has a type or an address which the record lacks.
            (RedriveDecision::Run(_), KeySource::Found) => {
                if let Some(stored) = record.and_then(|record| record.fingerprint) {
                    self.fingerprints.insert(0, stored);
                }
            }
            _ => {}
        }
        Ok(decision)
    }

    /// Returns whether neither the generation nor the fingerprint of `record` shows that it is this message's.
    fn is_in_doubt(&self, record: &Record) -> bool {
        self.stored.metadata.id != Some(operation_id(&self.key, record.generation)) && !self.matches(record)
    }

    /// Like [`decide`](Self::decide), but leaves a forced record to another dead letter that it may belong to. That one
    /// would otherwise match the outcome of this one, and be removed.
    async fn decide_among_others(
        &self,
        operator: &Operator,
        record: Option<&Record>,
    ) -> Result<RedriveDecision, StoreError> {
        let decision = self.decide(record);
        if matches!(decision, RedriveDecision::Run(_))
            && record.is_some_and(|record| self.is_in_doubt(record))
        {
            let own_id = self.stored.id();
            let is_different = |other: &DeadLetterInfo| {
                let payload = other.delivery.as_ref().map(Delivery::payload);
                // An operator has replaced the payload, and this is the original.
                let is_original = other.is_archived && own_id.as_ref() == Some(&other.id);
                let has_other_context =
                    |other: &Delivery| other.has_other_context_than(&self.stored.delivery);
                other.kind == DeadLetterKind::Operation
                    && (payload != Some(self.stored.delivery.payload())
                        || other.delivery.as_ref().is_some_and(has_other_context))
                    && !is_original
            };
            match Box::pin(operator.dead_letters_of(&self.key)).await {
                Ok(others) if !others.iter().any(is_different) => {}
                Err(OperatorError::Store(error)) => return Err(error),
                _ => return Ok(RedriveDecision::IdReused),
            }
        }
        Ok(decision)
    }

    pub(crate) fn decide(&self, record: Option<&Record>) -> RedriveDecision {
        match self.decide_by_state(record) {
            RedriveDecision::AlreadyCompleted if self.lacks_key(record) => RedriveDecision::IdReused,
            decision => decision,
        }
    }

    fn decide_by_state(&self, record: Option<&Record>) -> RedriveDecision {
        let record = match (&self.key_source, record) {
            // Each event is decided when it is enqueued.
            (KeySource::Missing, _) if self.split.is_some() => return RedriveDecision::Run(None),
            (KeySource::Missing, _) => return RedriveDecision::Refused,
            (KeySource::Found, Some(Record { fingerprint: Some(stored), .. }))
                if self.fingerprints.iter().any(|own| stored.contradicts(own)) =>
            {
                return RedriveDecision::Refused;
            }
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
            (_, Phase::Released { .. } | Phase::InProgress { .. })
                if record.is_accepted() && !self.must_pass_duplicate(record) =>
            {
                RedriveDecision::AlreadyCompleted
            }
            // The broker dead-lettered the message during an attempt, or between two attempts. If its claim is still
            // live, the store refuses to accept the key.
            (_, Phase::Released { .. } | Phase::InProgress { .. }) => RedriveDecision::Run(None),
            _ => RedriveDecision::Refused,
        }
    }

    /// Returns whether `record` is that of a duplicate which may wait behind this dead letter's own placeholder.
    pub(crate) fn must_pass_duplicate(&self, record: &Record) -> bool {
        let is_waiting =
            record.is_accepted() && matches!(record.phase, Phase::Released { .. } | Phase::InProgress { .. });
        is_waiting && matches!(self.key_source, KeySource::Found) && self.stand_in().is_some()
    }

    /// Returns the marker to set once the message is accepted.
    pub(crate) fn marker(&self) -> Option<Marker> {
        if let KeySource::Assigned(marker) = &self.key_source { Some(marker.clone()) } else { None }
    }

    pub(crate) fn request(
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
        Ok(AcceptRequest {
            key: self.key.clone(),
            fingerprint: self.fingerprints.first().copied(),
            failed_in,
            entry,
        })
    }
}

impl Operator {
    pub(crate) async fn records(&self, keys: Vec<&DedupKey>) -> Result<Vec<Option<Record>>, StoreError> {
        let mut records = Vec::with_capacity(keys.len());
        // A record can contain a large result, so the size of a response is limited.
        for keys in keys.chunks(MAX_IN_FLIGHT) {
            records.extend(self.read_records(keys).await?);
        }
        Ok(records)
    }

    /// Uses one call if the store can. A redrive polls all its open records, and a call for each would take the store's
    /// connections from the messages that it is waiting for.
    async fn read_records(&self, keys: &[&DedupKey]) -> Result<Vec<Option<Record>>, StoreError> {
        if let Some(records) = self.call(self.queue()?.__private_read_records(keys)).await? {
            return Ok(records);
        }
        let mut calls = Vec::new();
        for &key in keys {
            calls.push(self.call(self.store.get(key)));
        }
        join_calls(calls).await
    }

    /// Returns what [`redrive`](Self::redrive) would do, without writing anything.
    ///
    /// # Errors
    /// When the store fails, or the options are invalid for this selection.
    pub async fn preview(&self, selection: &Selection, options: &RedriveOptions) -> Result<Preview> {
        let claimed_kinds = options.check(self, selection).await?;
        let lifetimes = KeyLifetimes::read(self).await;
        let mut preview = Preview::default();
        let mut checked = 0;
        for (queue, part) in &selection.parts {
            let numbers = part.numbers_of_kind(&claimed_kinds);
            let mut candidates = Candidates::new(self, queue, numbers, options, None);
            let mut remaining = part.dead_letters.iter().peekable();
            while remaining.peek().is_some() {
                let mut batch = Vec::new();
                let mut bytes = 0;
                while let Some(&(number, kind)) =
                    remaining.next_if(|_| batch.len() < 512 && bytes < MAX_BYTES)
                {
                    checked += 1;
                    let count = match kind {
                        DeadLetterKind::Foreign if options.as_id.is_none() => &mut preview.foreign,
                        _ if claimed_kinds.contains(&kind) => match candidates.read(number).await? {
                            Some(dead_letter)
                                if dead_letter.stored.is_unrecorded && options.skips_unrecorded() =>
                            {
                                &mut preview.unrecorded
                            }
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
                let mut parked = Vec::new();
                let mut runs = Vec::new();
                for (dead_letter, record) in batch.iter().zip(records) {
                    let decision = dead_letter.decide_among_others(self, record.as_ref()).await?;
                    if matches!(decision, RedriveDecision::Run(_)) && dead_letter.is_excluded {
                        let count = match dead_letter.is_excluded_by_hook {
                            true => &mut preview.hooked,
                            false => &mut preview.expired,
                        };
                        *count += 1;
                        continue;
                    }
                    if matches!(decision, RedriveDecision::Run(_)) && record.as_ref().is_some_and(is_parked) {
                        parked.push(self.has_unknown_effect(&dead_letter.key));
                    }
                    if matches!(decision, RedriveDecision::Run(_)) {
                        let key = &dead_letter.key;
                        // An assigned ID has new keys in any case.
                        let is_old =
                            options.as_id.is_none() && lifetimes.is_old(key.scope(), dead_letter.first_at);
                        runs.push(PlannedRun { key, has_record: record.is_some(), is_old });
                    }
                    *match decision {
                        RedriveDecision::IdReused => &mut preview.id_reused,
                        RedriveDecision::Run(_) if record.is_some() => &mut preview.run,
                        RedriveDecision::Run(_) => &mut preview.run_as_new,
                        RedriveDecision::AlreadyCompleted => &mut preview.answered,
                        RedriveDecision::Refused => &mut preview.refused,
                    } += 1;
                }
                preview.parked_again += join_calls(parked).await?.into_iter().map(u64::from).sum::<u64>();
                self.preview_doubts(&runs, &mut preview).await?;
                self.report_progress(Task::Checking, checked, selection.len() as u64);
            }
        }
        Ok(preview)
    }
}

fn is_parked(record: &Record) -> bool {
    matches!(record.phase, Phase::Failed(Failed { reason: FailReason::Parked(_), .. }))
}
