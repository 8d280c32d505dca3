//! Warns before a redrive that it will run messages after newer ones of their keys.

use crate::error::StoreError;
use crate::operator::queues::key_in_queue;
use crate::operator::{DeadLetterInfo, Operator, Result, Selection};
use crate::outbox::Content;
use crate::queue_format::redrive_key;
use crate::store::queue::QueueName;

/// About this many dead letters are read at most, so that the prompt for a large selection does not wait.
const SAMPLE_SIZE: usize = 1000;

/// Says how many of the selected dead letters have an ordering key and do not hold it, if there are any.
///
/// # Errors
/// When the store fails.
pub async fn describe_overtaken(operator: &Operator, selection: &Selection) -> Result<Option<String>> {
    let step = selection.len().div_ceil(SAMPLE_SIZE).max(1);
    let mut count = 0;
    for (queue, part) in &selection.parts {
        let sample: Vec<_> = part.numbers().into_iter().step_by(step).collect();
        let sample_size = sample.len().max(1);
        count += operator.count_overtaken(queue, sample).await? * part.dead_letters.len() / sample_size;
    }
    let about = if step > 1 { "About " } else { "" };
    Ok(match count {
        0 => None,
        1 => Some(
            "1 dead letter does not hold its ordering key, so it runs after any newer messages of that key."
                .to_owned(),
        ),
        _ => Some(format!(
            "{about}{count} dead letters do not hold their ordering keys, so they run after any newer messages of \
             those keys."
        )),
    })
}

impl Operator {
    async fn count_overtaken(&self, queue: &QueueName, numbers: Vec<u64>) -> Result<usize, StoreError> {
        let holders = self.holder_keys(queue).await?;
        let mut rows = self.rows_by_number(queue, numbers.clone());
        let mut count = 0;
        for number in numbers {
            let Some(row) = rows.seek(number).await? else { continue };
            let (is_ordered, key) = match DeadLetterInfo::read(queue, &row, Default::default()) {
                (_, Some(stored)) => {
                    (redrive_key(&stored.metadata.scope, &stored.delivery).is_some(), stored.key())
                }
                (_, None) => (
                    Content::decode(&row.body)
                        .is_some_and(|content| content.effective_ordering_key().is_some()),
                    key_in_queue(queue, &row),
                ),
            };
            count += usize::from(is_ordered && !key.is_some_and(|key| holders.contains(&key)));
        }
        Ok(count)
    }
}
