//! What becomes of a letter that is given back. A dry run and the real one ask the same function.

use serde::Serialize;

use super::RedriveOptions;
use crate::claim::{Fence, Phase, Record};
use crate::error::{StoreError, StoreErrorKind};
use crate::jobs::Kept;
use crate::message::Message;
use crate::message::fingerprint::Fingerprint;
use crate::message::id::{DedupKey, MessageId};
use crate::message::identify::{Identifier, Identity, MissingIdPolicy};
use crate::operator::marks::{GIVEN_AN_ID, mark};
use crate::operator::tables::{Rows, unwritable};
use crate::operator::{Letter, LetterKind, Operator, Result, Selection, all};
use crate::store::queue::{AcceptRequest, MAX_BYTES, QueueName, Which};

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
    Answered,
    Refused,
}

/// Whose key a letter goes back under.
enum Under {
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
    under: Under,
    kept: Kept,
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
        let (rows, as_id) = (operator.rows(queue.clone(), Which::Dead), options.as_id.clone());
        Self { operator, queue: queue.clone(), rows, as_id, identifier }
    }

    /// `None` when the letter `number` is gone. Numbers must be asked for in rising order.
    pub(super) async fn read(&mut self, number: u64) -> Result<Option<Candidate>, StoreError> {
        let Some(row) = self.rows.seek(number).await? else { return Ok(None) };
        let (Letter { reason, error, .. }, kept) = Letter::read(&self.queue, &row, Default::default());
        let Some((own, kept)) = kept.and_then(|kept| Some((kept.key()?, kept))) else { return Ok(None) };
        let (key, under) = if let Some(id) = self.as_id.clone() {
            let mark = mark(GIVEN_AN_ID, &kept)?;
            let has_had_one = self.operator.call(self.operator.store.get(&mark)).await?.is_some();
            (
                DedupKey::new(kept.about.scope.clone(), id),
                if has_had_one { Under::Nothing } else { Under::Given(mark) },
            )
        } else if kept.about.is_operation {
            (own, Under::Own)
        } else {
            let found = self.operator.call(identify(self.identifier, &kept)).await?;
            found.map_or((own, Under::Nothing), |found| (found.key, Under::Found(found.fingerprint)))
        };
        let cause = error.into_iter().fold(reason, |reason, error| format!("{reason}: {error}"));
        Ok(Some(Candidate { key, under, kept, cause }))
    }
}

/// A foreign letter does not say where it first stood. An id that is made of that would be a new one, and run again.
async fn identify(identifier: Option<&Identifier>, letter: &Kept) -> Result<Option<Identity>, StoreError> {
    let needs_position =
        |of: &Identifier| of.identify.is_per_topic() || of.identify.missing() == MissingIdPolicy::Position;
    let Some(identifier) = identifier.filter(|of| !needs_position(of) && letter.delivery.payload().is_some())
    else {
        return Ok(None);
    };
    let mut message = Message::from_dead_letter(letter.delivery.clone());
    message.identify(identifier).await.map_err(|not_now| {
        StoreError::new(
            StoreErrorKind::Unavailable,
            format!("the look-up of a letter's id has no answer: {not_now}"),
        )
    })?;
    Ok(message.identity().cloned())
}

impl Candidate {
    pub(super) fn size(&self) -> usize {
        self.kept.delivery.size()
    }

    pub(super) fn judge(&self, record: Option<&Record>) -> Verdict {
        let differs = |kept: Option<Fingerprint>| {
            kept.zip(self.fingerprint()).is_some_and(|(kept, own)| kept.conflicts_with(&own))
        };
        let record = match (&self.under, record) {
            (Under::Nothing, _) => return Verdict::Refused,
            (_, None) => return Verdict::Run(None),
            // What is known under it is another message.
            (Under::Given(_), _) => return Verdict::Refused,
            (_, Some(record)) if differs(record.fingerprint) => return Verdict::Refused,
            (_, Some(record)) => record,
        };
        match (&self.under, &record.phase) {
            (_, Phase::Completed(_)) => Verdict::Answered,
            (Under::Own, Phase::Failed(_)) if self.kept.is_of(&self.key, record.generation) => {
                Verdict::Run(Some(record.generation))
            }
            // The broker gave it up between two attempts, or in one. `accept` does not take a claim that is live.
            (Under::Found(_), Phase::Released { .. } | Phase::InProgress { .. }) if !record.is_accepted() => {
                Verdict::Run(None)
            }
            _ => Verdict::Refused,
        }
    }

    const fn fingerprint(&self) -> Option<Fingerprint> {
        if let Under::Found(fingerprint) = self.under { fingerprint } else { None }
    }

    /// What is to be set once it is accepted.
    pub(super) fn mark(&self) -> Option<DedupKey> {
        if let Under::Given(mark) = &self.under { Some(mark.clone()) } else { None }
    }

    pub(super) fn request(
        &self,
        queue: &QueueName,
        failed_in: Option<Fence>,
    ) -> Result<AcceptRequest, StoreError> {
        let entry = self.kept.again(&self.key, self.cause.clone()).entry(queue).ok_or_else(unwritable)?;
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
                (Candidates::new(self, queue, options, None), part.letters.iter().peekable());
            while left.peek().is_some() {
                let (mut batch, mut bytes) = (Vec::new(), 0);
                while let Some(&(number, kind)) = left.next_if(|_| batch.len() < 512 && bytes < MAX_BYTES) {
                    let count = match kind {
                        LetterKind::Foreign if options.as_id.is_none() => &mut preview.foreign,
                        _ if claimed.contains(&kind) => match letters.read(number).await? {
                            Some(letter) => {
                                bytes += letter.size();
                                batch.push(letter);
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
                let records = self.records(batch.iter().map(|letter| &letter.key).collect()).await?;
                for (letter, record) in batch.iter().zip(records) {
                    *match letter.judge(record.as_ref()) {
                        Verdict::Run(Some(_)) => &mut preview.run,
                        Verdict::Run(None) => &mut preview.run_as_new,
                        Verdict::Answered => &mut preview.answered,
                        Verdict::Refused => &mut preview.refused,
                    } += 1;
                }
            }
        }
        Ok(preview)
    }
}
