//! Replaces the payload of one dead letter, so that a redrive runs the correction in the original's place.
//!
//! The correction is a dead letter with the same IDs. It is stored before the original moves into the archive, so a
//! crash can leave both, but loses neither, and a key that the dead letter holds is never released.

use super::archive::InFlight;
use super::{Actor, DeadLetterInfo, DeadLetterKind, Filter, Operator, OperatorError, Result, Selection};
use crate::error::InvalidSetting;
use crate::message::format::is_unsplit_event;
use crate::queue_format::StoredDeadLetter;
use crate::store::queue::{Entry, Listed, MAX_BYTES, QueueName};
use crate::store::system_tables::encoding_error;

/// A dead letter with its new payload, which has not been stored yet.
#[derive(Debug)]
pub struct Replacement {
    selection: Selection,
    original: DeadLetterInfo,
    row: Listed,
    entry: Entry,
}

impl Replacement {
    /// Prepares the replacement, and writes nothing.
    ///
    /// # Errors
    /// When the store fails, or `selection` is not one dead letter whose payload can be replaced.
    pub async fn new(operator: &Operator, selection: &Selection, payload: Vec<u8>) -> Result<Self> {
        let (queue, row) = only_row(operator, selection).await?;
        let (original, stored) = operator.decode_row(&queue, &row);
        let stored = match stored {
            Some(stored) if stored.delivery.part().is_some() || is_unsplit_event(&stored.delivery) => {
                return Err(refusal(
                    "can't be replaced for one event of a message, because the other events share it: publish the \
                     corrected event, and archive the dead letter",
                ));
            }
            Some(stored) => stored,
            None if original.kind == DeadLetterKind::Sent => {
                return Err(refusal(
                    "can't be replaced for an outbox message, because its receiver may know its ID already: send a \
                     corrected message, and archive the dead letter",
                ));
            }
            None => return Err(refusal("can't be replaced, because the dead letter can't be read")),
        };
        let corrected =
            StoredDeadLetter { delivery: stored.delivery.with_new_payload(payload.into()), ..stored };
        let entry = Entry { id: row.id, ..corrected.entry(&queue).ok_or_else(encoding_error)? };
        if entry.body.len() > MAX_BYTES {
            return Err(refusal(
                "is too large: a dead letter may have at most 16 MiB, including its headers",
            ));
        }
        Ok(Self { selection: selection.clone(), original, row, entry })
    }

    /// Stores the correction, and archives the original. Returns the selection of the correction.
    ///
    /// # Errors
    /// When the store fails, or the original has been redriven or archived in the meantime.
    pub async fn store(self, operator: &Operator, actor: &Actor) -> Result<Selection> {
        let Self { selection, original, row, entry } = self;
        // The operator may have taken long to confirm, and a key that was released meanwhile has moved on.
        only_row(operator, &selection).await?;
        let what = format!("the payload of {}; the original is in the archive", selection.description());
        operator.record(actor, "replace", what, selection.key.as_ref()).await?;
        operator.call(operator.queue()?.bury(entry, row.reason.unwrap_or_default(), row.history)).await?;
        operator.move_to_archive(&selection, InFlight::Move).await?;
        let filter = Filter { scope: Some(original.scope), ..Filter::default() };
        let mut corrected = operator.select_ids(&filter, &[original.id]).await?;
        // A recreated topic can have left an older dead letter with the same ID.
        corrected.retain_newest();
        Ok(corrected)
    }
}

async fn only_row(operator: &Operator, selection: &Selection) -> Result<(QueueName, Listed)> {
    let part = selection.parts.iter().find(|(_, part)| !part.dead_letters.is_empty());
    let Some((queue, part)) = part.filter(|_| selection.len() == 1 && !selection.is_archived) else {
        return Err(refusal(format!(
            "can be replaced for exactly one dead letter outside the archive, but {} are selected",
            selection.len()
        )));
    };
    let numbers = part.numbers();
    let number = numbers.first().copied().unwrap_or_default();
    let row = operator.rows_by_number(queue, numbers).seek(number).await?;
    let gone =
        || refusal("can't be replaced, because someone else has just redriven or archived the dead letter");
    Ok((queue.clone(), row.ok_or_else(gone)?))
}

fn refusal(problem: impl Into<String>) -> OperatorError {
    InvalidSetting::new("payload", problem).into()
}
