//! Names the dead letters that hold their keys, because only an operator can end such a wait.

use std::cmp::Reverse;
use std::fmt;

use super::{Retries, shell_word, user_queue};
use crate::message::id::DedupKey;
use crate::operator::{Operator, Result};

/// The most dead letters of one queue that are named.
const MAX_NAMED: usize = 5;

/// A dead letter that holds its key. `Display` says how to release the key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Holder {
    pub(crate) key: DedupKey,
    /// The number of messages that wait behind it. For jobs, it can be too low.
    pub(crate) followers: u64,
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (scope, id) = (self.key.scope().as_str(), self.key.id().as_str());
        let filter = format!("--scope {} --id {}", shell_word(scope), shell_word(id));
        let waiting = match self.followers {
            1 => "1 message waits".to_owned(),
            count => format!("{count} messages wait"),
        };
        write!(
            f,
            "The dead letter {id:?} holds its key, and {waiting} behind it. Fix the cause and run `einmal redrive \
             {filter}`, or skip it with `einmal archive {filter}`."
        )
    }
}

impl Retries {
    /// Counts `holder`, and retains it if it is among those with the most followers.
    pub(super) fn add_holder(&mut self, holder: Holder) {
        self.counts.dead_letters += 1;
        self.holders.push(holder);
        self.holders.sort_by_key(|holder| Reverse(holder.followers));
        self.holders.truncate(MAX_NAMED);
    }
}

/// Describes the dead letters that hold the most messages, and says if there are more.
#[must_use]
pub fn describe_holders(retries: &Retries) -> Vec<String> {
    let others = retries.counts.dead_letters.saturating_sub(retries.holders.len() as u64);
    let queue = shell_word(&retries.counts.queue);
    let more =
        (others > 0).then(|| format!("`einmal queue list {queue}` shows {others} more that hold a key."));
    retries.holders.iter().map(Holder::to_string).chain(more).collect()
}

/// Describes the dead letters of `queue` that hold their keys, from a sample that is small enough to read every second.
///
/// # Errors
/// When the store fails, or the queue's name is invalid.
pub async fn sample_holders(operator: &Operator, queue: &str) -> Result<Vec<String>> {
    let all = operator.store.all_counts().await?;
    Ok(describe_holders(&operator.sample_retries(&all, &user_queue(queue)?).await?))
}
