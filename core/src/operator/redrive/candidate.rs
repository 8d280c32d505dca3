//! What becomes of a letter that is given back. A dry run and the real one ask the same function.

use serde::Serialize;

use super::RedriveOptions;
use crate::claim::{Fence, Phase, Record};
use crate::error::{StoreError, StoreErrorKind};
use crate::queue_format::StoredDeadLetter;
use crate::message::fingerprint::Fingerprint;
use crate::message::id::{DedupKey, MessageId};
use crate::message::identify::{Identifier, Identity, MissingIdPolicy};
use crate::operator::markers::{REDRIVEN_WITH_ID, marker};
use crate::store::system_tables::{Rows, encoding_error};
use crate::operator::{Letter, LetterKind, Operator, Result, Selection, all};
use crate::store::queue::{AcceptRequest, Listed, MAX_BYTES, QueueName, Which};

/// What a redrive would do now. The numbers add up to the selection's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Preview {
    /// Their keys stand failed by them: they run.
    pub run: u64,
    /// Their keys are not known any more, so nobody can tell whether they were done meanwhile: they run.
    pub run_as_new: u64,
    /// They were done meanwhile: they are removed, and do not run.
    pub answered: u64,
    /// They were given back or forced before, and their keys are open or have failed anew: they stay.
    pub refused: u64,
    /// The broker or another program gave them up. Their worker looks for their ids: they run unless they are done.
    pub foreign: u64,
    /// They have no id of their own: they stay.
    pub needs_id: u64,
    /// They can't be read: they stay.
    pub unreadable: u64,
    /// A relay gave them up: they are sent again.
    pub resent: u64,
    /// Somebody has taken them away since they were selected.
    pub gone: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// With the generation in which it failed, where its key stands failed.
    Run(Option<Fence>),
    AlreadyCompleted,
    Refused,
}

/// Whose key a letter goes back under.
enum KeySource {
    /// Its operation's.
    Own,
    /// The operator's. The mark says that it has had one.
    Given(DedupKey),
    /// The one that its worker has found in it.
    Found(Option<Fingerprint>),
    Nothing,
}

/// A letter that is to go back under a key.
pub(super) struct Candidate {
    pub(super) key: DedupKey,
    key_source: KeySource,
    stored: StoredDeadLetter,
    cause: String,
}

/// Reads the letters of one queue.
pub(super) struct Candidates<'a> {
    operator: &'a Operator,
    queue: QueueName,
    rows: Rows<'a>,
    as_id: Option<MessageId>,
    /// Only a worker has one.
    identifier: Option<&'a Identifier>,
}

impl<'a> Candidates<'a> {
    pub(super) fn new(
        operator: &'a Operator,
        queue: &QueueName,
        options: &RedriveOptions,
        identifier: Option<&'a Identifier>,
    ) -> Self {
        let (rows, as_id) = (operator.store.rows(queue.clone(), Which::Dead), options.as_id.clone());
        Self { operator, queue: queue.clone(), rows, as_id, identifier }
    }

    /// `None` when the letter `number` is gone. Numbers must be asked for in rising order.
    pub(super) async fn read(&mut self, number: u64) -> Result<Option<Candidate>, StoreError> {
        let Some(row) = self.rows.seek(number).await? else { return Ok(None) };
        let (_, Some(stored)) = Letter::read(&self.queue, &row, Default::default()) else { return Ok(None) };
        Candidate::new(self.operator, &row, stored, self.as_id.clone(), self.identifier).await
        }
}

/// A foreign letter does not say where it first stood. An id that is made of that would be a new one, and run again.
async fn identify(identifier: Option<&Identifier>, dead_letter: &StoredDeadLetter) -> Result<Option<Identity>, StoreError> {
    let needs_position =
        |of: &Identifier| of.identify.is_per_topic() || of.identify.missing() == MissingIdPolicy::Position;
    let Some(identifier) = identifier.filter(|of| !needs_position(of) && dead_letter.delivery.payload().is_some())
    else {
        return Ok(None);
    };
    let identified = identifier.resolve(&dead_letter.delivery, |_| {}).await.map_err(|not_now| {
        StoreError::new(
            StoreErrorKind::Unavailable,
            format!("the ID lookup for a dead letter is unavailable: {not_now}"),
        )
    })?;
    Ok(identified.ok())
}

impl Candidate {
    /// Chooses the key under which the dead letter in `row` is redriven. Returns `None` if the dead letter has no ID at all.
    pub(super) async fn new(
        operator: &Operator,
        row: &Listed,
        stored: StoredDeadLetter,
        as_id: Option<MessageId>,
        identifier: Option<&Identifier>,
    ) -> Result<Option<Self>, StoreError> {
        let Some(own) = stored.key() else { return Ok(None) };
        let (key, key_source) = if let Some(id) = as_id {
            let marker = marker(REDRIVEN_WITH_ID, &stored)?;
            let was_redriven = operator.call(operator.store.get(&marker)).await?.is_some();
            let key_source = if was_redriven { KeySource::Nothing } else { KeySource::Given(marker) };
            (DedupKey::new(stored.metadata.scope.clone(), id), key_source)
        } else if stored.metadata.is_operation {
            (own, KeySource::Own)
        } else {
            let found = operator.call(identify(identifier, &stored)).await?;
            found.map_or((own, KeySource::Nothing), |found| (found.key, KeySource::Found(found.fingerprint)))
        };
        let reason = row.reason.clone().unwrap_or_default();
        let cause = row.history.last_error.iter().fold(reason, |reason, error| format!("{reason}: {error}"));
        Ok(Some(Self { key, key_source, stored, cause }))
    }

    pub(super) fn size(&self) -> usize {
        self.stored.delivery.size()
    }

    pub(super) fn decide(&self, record: Option<&Record>) -> Verdict {
        let differs = |stored: Option<Fingerprint>| {
            stored.zip(self.fingerprint()).is_some_and(|(stored, own)| stored.conflicts_with(&own))
        };
        let record = match (&self.key_source, record) {
            (KeySource::Nothing, _) => return Verdict::Refused,
            (_, None) => return Verdict::Run(None),
            // What is known under it is another message.
            (KeySource::Given(_), _) => return Verdict::Refused,
            (_, Some(record)) if differs(record.fingerprint) => return Verdict::Refused,
            (_, Some(record)) => record,
        };
        match (&self.key_source, &record.phase) {
            (_, Phase::Completed(_)) => Verdict::AlreadyCompleted,
            (KeySource::Own, Phase::Failed(_)) if self.stored.belongs_to(&self.key, record.generation) => {
                Verdict::Run(Some(record.generation))
            }
            // The broker gave it up between two attempts, or in one. `accept` does not take a claim that is live.
            (KeySource::Found(_), Phase::Released { .. } | Phase::InProgress { .. }) if !record.is_accepted() => {
                Verdict::Run(None)
            }
            _ => Verdict::Refused,
        }
    }

    const fn fingerprint(&self) -> Option<Fingerprint> {
        if let KeySource::Found(fingerprint) = self.key_source { fingerprint } else { None }
    }

    /// What is to be set once it is accepted.
    pub(super) fn marker(&self) -> Option<DedupKey> {
        if let KeySource::Given(marker) = &self.key_source { Some(marker.clone()) } else { None }
    }

    pub(super) fn request(
        &self,
        queue: &QueueName,
        failed_in: Option<Fence>,
    ) -> Result<AcceptRequest, StoreError> {
        let entry = self.stored.for_redrive(&self.key, self.cause.clone()).entry(queue).ok_or_else(encoding_error)?;
        Ok(AcceptRequest { key: self.key.clone(), fingerprint: self.fingerprint(), failed_in, entry })
    }
}

impl Operator {
    pub(super) async fn records(&self, keys: Vec<&DedupKey>) -> Result<Vec<Option<Record>>, StoreError> {
        let mut calls = Vec::new();
        for key in keys {
            calls.push(self.call(self.store.get(key)));
        }
        all(calls).await
    }

    /// What [`redrive`](Self::redrive) would do. It writes nothing.
    ///
    /// # Errors
    /// When the store failed, or the options don't fit.
    pub async fn preview(&self, selection: &Selection, options: &RedriveOptions) -> Result<Preview> {
        let (claimed, mut preview) = (options.check(selection)?, Preview::default());
        for (queue, part) in &selection.parts {
            let (mut letters, mut left) =
                (Candidates::new(self, queue, options, None), part.dead_letters.iter().peekable());
            while left.peek().is_some() {
                let (mut batch, mut bytes) = (Vec::new(), 0);
                while let Some(&(number, kind)) = left.next_if(|_| batch.len() < 512 && bytes < MAX_BYTES) {
                    let count = match kind {
                        LetterKind::Foreign if options.as_id.is_none() => &mut preview.foreign,
                        _ if claimed.contains(&kind) => match letters.read(number).await? {
                            Some(dead_letter) => {
                                bytes += dead_letter.size();
                                batch.push(dead_letter);
                                continue;
                            }
                            None => &mut preview.gone,
                        },
                        LetterKind::Sent => &mut preview.resent,
                        LetterKind::NeedsId => &mut preview.needs_id,
                        _ => &mut preview.unreadable,
                    };
                    *count += 1;
                }
                let records = self.records(batch.iter().map(|dead_letter| &dead_letter.key).collect()).await?;
                for (dead_letter, record) in batch.iter().zip(records) {
                    *match dead_letter.decide(record.as_ref()) {
                        Verdict::Run(Some(_)) => &mut preview.run,
                        Verdict::Run(None) => &mut preview.run_as_new,
                        Verdict::AlreadyCompleted => &mut preview.answered,
                        Verdict::Refused => &mut preview.refused,
                    } += 1;
                }
            }
        }
        Ok(preview)
    }
}
