//! Tells an operator whether one dead letter can be redriven, and what to do if it can't.

use serde::Serialize;

use super::candidate::{RedriveDecision, decide_operation};
use crate::claim::{Phase, Record};
use crate::dead_letter::operation_id;
use crate::operator::exclusions::Exclusions;
use crate::operator::{DeadLetterInfo, DeadLetterKind, Operator, Result, Selection};
use crate::queue_format::{entry_id, sent_entry_id};

/// Whether a redrive would run a dead letter now.
///
/// # Examples
///
/// ```
/// use einmal::operator::{Filter, Operator, OperatorError};
///
/// async fn explain(operator: &Operator) -> Result<(), OperatorError> {
///     for dead_letter in operator.dead_letters(&Filter::default(), 10).await? {
///         println!("{}", operator.redrivability(&dead_letter).await?.explanation());
///     }
///     Ok(())
/// }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Redrivability {
    /// It can be redriven.
    Ready,
    /// Its message has been completed since, so a redrive only removes it.
    Completed,
    /// Its message was redriven or delivered again, and has no outcome yet.
    InProgress,
    /// Its message has failed again, and produced a newer dead letter.
    FailedAgain,
    /// It runs only if its worker now finds a new ID, or if you [assign an ID](super::RedriveOptions::as_id).
    NeedsId,
    /// It must be restored from the archive first.
    Archived,
    /// It can't be decoded.
    Unreadable,
    /// Its ID has been completed since, with content that is not known to be the same. A redrive removes it only if its
    /// worker finds a match. To run it, [assign an ID](super::RedriveOptions::as_id).
    IdReused,
    /// Its message has expired, so it runs only if you [include it](super::RedriveOptions::include_expired).
    Expired,
    /// It has made a job through `on_dead_letter`, so it runs only if you
    /// [include it](super::RedriveOptions::include_hooked).
    Hooked,
    /// It was imported without a record of its ID, so it runs only if you
    /// [include it](super::RedriveOptions::include_unrecorded).
    Unrecorded,
}

impl Redrivability {
    /// Describes the state and the next step, in full sentences.
    #[must_use]
    pub const fn explanation(self) -> &'static str {
        match self {
            Self::Ready => "A redrive runs this message again.",
            Self::Completed => {
                "This message has been completed since. A redrive only removes the dead letter."
            }
            Self::InProgress => {
                "This message was redriven or delivered again, and has no outcome yet. If that delivery is lost, \
                 force the ID and then redrive this dead letter."
            }
            Self::FailedAgain => {
                "This message has failed again since. Redrive its newer dead letter, or force the ID and then \
                 redrive this one."
            }
            Self::NeedsId => {
                "This message's ID is missing or used by a different message. If it is a duplicate or is invalid, archive \
                 it. Otherwise assign an ID, or, if the worker's ID setting is wrong, fix it and redrive the message. \
                 The worker's `fingerprint` setting decides in what a duplicate may differ. To correct a dead letter that \
                 holds its key, redrive that one with `--replace-payload`, because a new ID would run out of order."
            }
            Self::IdReused => {
                "This message's ID has been completed since, possibly by a different message. A redrive compares \
                 their content, and removes this dead letter only if it is a duplicate. To run it, assign a new ID."
            }
            Self::Expired => {
                "This message has expired, so a redrive skips it unless you include expired messages \
                 (`--include-expired`)."
            }
            Self::Hooked => {
                "This dead letter has made a job through `on_dead_letter`, which may have undone its finished steps. \
                 Those steps do not run again, so a redrive skips it unless you include it (`--include-hooked`)."
            }
            Self::Unrecorded => {
                "This dead letter was imported without a record of its ID, so its message may have been completed \
                 long ago. A redrive leaves it out unless you include it (`--include-unrecorded`)."
            }
            Self::Archived => "This dead letter is in the archive. Restore it to redrive it.",
            Self::Unreadable => "This dead letter can't be decoded, so it can only be archived.",
        }
    }

    /// `record` is the record of the dead letter's key.
    pub(crate) fn new(dead_letter: &DeadLetterInfo, record: Option<&Record>) -> Self {
        match (dead_letter.kind, dead_letter.key.as_ref().zip(record)) {
            _ if dead_letter.is_archived => Self::Archived,
            (DeadLetterKind::NeedsId, _) => Self::NeedsId,
            (DeadLetterKind::Unreadable, _) => Self::Unreadable,
            (DeadLetterKind::Operation, Some((key, record))) => {
                // A dead letter of an unknown generation is listed under the ID of its queue entry.
                let entry_ids = [entry_id(key).to_string(), sent_entry_id(key).to_string()];
                let id = (!entry_ids.contains(&dead_letter.id)).then_some(&*dead_letter.id);
                match decide_operation(key, id, record) {
                    RedriveDecision::Run(_) => Self::Ready,
                    RedriveDecision::AlreadyCompleted if is_known_to_match(dead_letter, record) => {
                        Self::Completed
                    }
                    RedriveDecision::AlreadyCompleted | RedriveDecision::IdReused => Self::IdReused,
                    RedriveDecision::Refused if matches!(record.phase, Phase::Failed(_)) => Self::FailedAgain,
                    RedriveDecision::Refused => Self::InProgress,
                }
            }
            _ => Self::Ready,
        }
    }
}

fn is_known_to_match(dead_letter: &DeadLetterInfo, record: &Record) -> bool {
    let delivery = dead_letter.delivery.as_ref();
    let id = dead_letter.message_id();
    record
        .fingerprint
        .is_none_or(|stored| delivery.is_some_and(|delivery| stored.is_known_to_match(delivery, id)))
}

impl Operator {
    /// Returns whether the first dead letter of `selection` is an operation whose ID may belong to a different message.
    pub(super) async fn is_id_reused(&self, selection: &Selection) -> Result<bool> {
        let Some((queue, part)) = selection.parts.iter().next() else { return Ok(false) };
        let Some(&(number, DeadLetterKind::Operation)) = part.dead_letters.first() else { return Ok(false) };
        let Some(row) = self.rows_by_number(queue, vec![number]).seek(number).await? else {
            return Ok(false);
        };
        let (mut dead_letter, _) = self.decode_row(queue, &row);
        self.load_payload(&mut dead_letter).await?;
        let Some(key) = &dead_letter.key else { return Ok(false) };
        Ok(self.call(self.store.get(key)).await?.is_some_and(|record| {
            dead_letter.id != operation_id(key, record.generation)
                && !is_known_to_match(&dead_letter, &record)
        }))
    }

    /// Returns whether a redrive would run `dead_letter` now.
    ///
    /// # Errors
    /// When the store fails.
    pub async fn redrivability(&self, dead_letter: &DeadLetterInfo) -> Result<Redrivability> {
        let record = self.records(dead_letter.key.iter().collect()).await?.pop().flatten();
        let exclusions = Exclusions::new(dead_letter, self.now());
        Ok(match Redrivability::new(dead_letter, record.as_ref()) {
            Redrivability::Ready | Redrivability::Completed if exclusions.is_unrecorded => {
                Redrivability::Unrecorded
            }
            Redrivability::Ready if exclusions.is_hooked => Redrivability::Hooked,
            Redrivability::Ready if exclusions.is_expired => Redrivability::Expired,
            state => state,
        })
    }
}
