//! Finds the dead letters that a redrive is running. Their rows remain until the run has an outcome, but moving such a
//! row would neither stop its message nor release its key.

use std::collections::BTreeSet;

use super::Plan;
use super::progress::Progress;
use crate::error::StoreError;
use crate::operator::audit::count_dead_letters;
use crate::operator::queues::shell_word;
use crate::operator::{Operator, Redrive, Result, Selection};
use crate::store::queue::{EntryId, ListKind, NoteRequest, QueueName};
use crate::store::system_tables::{find, queue_scope, redrive_queue};

/// The unfinished redrives of one queue, each with the row numbers of its dead letters.
#[derive(Default)]
pub(in crate::operator) struct OpenPlans(Vec<(EntryId, Vec<u64>)>);

impl OpenPlans {
    pub(in crate::operator) async fn read(
        operator: &Operator,
        queue: &QueueName,
    ) -> Result<Self, StoreError> {
        let plans = redrive_queue(queue);
        let all = operator.store.all_counts().await?;
        let counts = find(&all, &plans).filter(|counts| counts.waiting > 0);
        // Without a worker, nothing updates the progress, even if an operator has emptied the queue.
        let has_entries = find(&all, queue).is_some_and(|counts| counts.waiting > 0);
        if !counts.is_some_and(|counts| counts.is_held || has_entries) {
            return Ok(Self::default());
        }
        let mut found = Vec::new();
        for row in operator.store.rows(plans, ListKind::Waiting).all().await? {
            if let Ok(plan) = serde_json::from_slice::<Plan>(&row.body) {
                found.push((row.id, plan.all_numbers().collect()));
            }
        }
        Ok(Self(found))
    }

    /// Returns the row numbers of the dead letters that are in flight now.
    pub(in crate::operator) async fn in_flight(
        &self,
        operator: &Operator,
    ) -> Result<BTreeSet<u64>, StoreError> {
        let mut in_flight = BTreeSet::new();
        for (entry, numbers) in &self.0 {
            let state = operator.call(operator.queue()?.note(*entry, NoteRequest::Read)).await?;
            let Some(progress) = state.and_then(|state| Progress::read(&state.note)) else { continue };
            in_flight.extend(progress.open.iter().filter_map(|index| numbers.get(*index as usize)));
        }
        Ok(in_flight)
    }
}

/// The dead letters of a selection that [`Operator::archive`] leaves in place.
#[derive(Debug)]
pub struct InFlightDeadLetters {
    /// Their number.
    pub count: usize,
    /// Why they stay, and how to stop them.
    pub explanation: String,
}

/// Returns a warning for each unfinished redrive of a queue that another redrive of `selection` would use.
///
/// # Errors
/// When the store fails.
pub async fn describe_overlapping_redrives(
    operator: &Operator,
    selection: &Selection,
) -> Result<Vec<String>> {
    let mut redrives = operator.redrives().await?;
    redrives.retain(|redrive| !redrive.state.has_ended() && selection.includes_queue(&redrive.queue));
    let describe = |Redrive { id, queue, actor, .. }| {
        format!(
            "Redrive {id} of \"{}\", started by {}, has not ended. A dead letter that both redrives select runs only \
             once.",
            queue_scope(&queue),
            actor.who
        )
    };
    Ok(redrives.into_iter().map(describe).collect())
}

/// Returns the dead letters of `selection` that a redrive is running, if there are any.
///
/// # Errors
/// When the store fails.
pub async fn find_in_flight(
    operator: &Operator,
    selection: &Selection,
) -> Result<Option<InFlightDeadLetters>> {
    let mut count = 0;
    for (queue, part) in selection.parts.iter().filter(|_| !selection.is_archived) {
        let in_flight = OpenPlans::read(operator, queue).await?.in_flight(operator).await?;
        count += part.dead_letters.iter().filter(|(number, _)| in_flight.contains(number)).count();
    }
    if count == 0 {
        return Ok(None);
    }
    let subject = match selection.len() {
        1 => "This dead letter".to_owned(),
        total => format!("{count} of these {}", count_dead_letters(total)),
    };
    let key = match &selection.key {
        Some(key) => format!("{} {}", shell_word(key.scope().as_str()), shell_word(key.id().as_str())),
        None => "SCOPE ID".to_owned(),
    };
    let explanation = format!(
        "{subject} can't be archived while a redrive runs the message, which may be snoozing or waiting for a retry. \
         A key that it holds stays held. To stop it, run `einmal fail {key}`, and then archive its new dead letter."
    );
    Ok(Some(InFlightDeadLetters { count, explanation }))
}
