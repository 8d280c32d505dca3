//! What becomes of a letter that is given back. A dry run and the real one ask the same function.

use serde::Serialize;

use super::RedriveOptions;
use crate::claim::{Fence, Phase, Record};
use crate::error::StoreError;
use crate::jobs::Kept;
use crate::message::id::{DedupKey, MessageId};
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
    /// With the generation in which it failed, unless its key is absent.
    Run(Option<Fence>),
    Answered,
    Refused,
}

/// A letter that is to go back under a key.
pub(super) struct Candidate {
    pub(super) key: DedupKey,
    kept: Kept,
    cause: String,
}

impl Candidate {
    /// `None` when the letter `number` is gone.
    pub(super) async fn read(
        rows: &mut Rows<'_>,
        queue: &QueueName,
        number: u64,
        as_id: Option<&MessageId>,
    ) -> Result<Option<Self>, StoreError> {
        let Some(row) = rows.seek(number).await? else { return Ok(None) };
        let (Letter { reason, error, .. }, kept) = Letter::read(queue, &row, Default::default());
        let cause = error.into_iter().fold(reason, |reason, error| format!("{reason}: {error}"));
        Ok(kept.and_then(|kept| {
            let key =
                as_id.map(|id| DedupKey::new(kept.about.scope.clone(), id.clone())).or_else(|| kept.key())?;
            Some(Self { key, kept, cause })
        }))
    }

    pub(super) fn size(&self) -> usize {
        self.kept.delivery.size()
    }

    pub(super) fn judge(&self, record: Option<&Record>) -> Verdict {
        let Some(record) = record else { return Verdict::Run(None) };
        match record.phase {
            // What is known under an id that an operator gave is another message.
            _ if !self.kept.about.is_operation => Verdict::Refused,
            Phase::Completed(_) => Verdict::Answered,
            Phase::Failed(_) if self.kept.is_of(&self.key, record.generation) => {
                Verdict::Run(Some(record.generation))
            }
            _ => Verdict::Refused,
        }
    }

    pub(super) fn request(
        &self,
        queue: &QueueName,
        failed_in: Option<Fence>,
    ) -> Result<AcceptRequest, StoreError> {
        let entry = self.kept.again(&self.key, self.cause.clone()).entry(queue).ok_or_else(unwritable)?;
        Ok(AcceptRequest { key: self.key.clone(), fingerprint: None, failed_in, entry })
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
            let (mut rows, mut left) =
                (self.rows(queue.clone(), Which::Dead), part.letters.iter().peekable());
            while left.peek().is_some() {
                let (mut batch, mut bytes) = (Vec::new(), 0);
                while let Some(&(number, kind)) = left.next_if(|_| batch.len() < 512 && bytes < MAX_BYTES) {
                    let count = match kind {
                        _ if kind == claimed => {
                            match Candidate::read(&mut rows, queue, number, options.as_id.as_ref()).await? {
                                Some(letter) => {
                                    bytes += letter.size();
                                    batch.push(letter);
                                    continue;
                                }
                                None => &mut preview.gone,
                            }
                        }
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
