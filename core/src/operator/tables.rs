//! What operators' tools remember lies in queues of their own, so that no store needs to know of it.
//!
//! A queue's dead letters are a table: rows can be added, listed in order, and removed, and nobody takes them.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use xxhash_rust::xxh3::xxh3_128;

use super::Operator;
use crate::error::{StoreError, StoreErrorKind};
use crate::message::id::{MAX_LEN, Scope};
use crate::store::queue::{Counts, Entry, EntryId, History, Listed, QueueName, Which};

// Stored formats.
const OWN: &str = "einmal:";
pub(super) const ARCHIVE: &str = "einmal:archive";
pub(super) const AUDIT: &str = "einmal:audit";
pub(crate) const ORIGINS: &str = "einmal:origins";
pub(super) const REDRIVES: &str = "einmal:redrives:";
pub(super) const REPORTS: &str = "einmal:reports";
pub(super) const WATCHERS: &str = "einmal:watchers";
const CONSUMER: &str = "consumer:";

const PAGE: usize = 512;

/// Whether it holds no user's messages.
pub(crate) fn is_own(queue: &QueueName) -> bool {
    queue.as_str().starts_with(OWN)
}

/// Where the letters of a broker's worker lie, and by which they come back to it.
pub(crate) fn of_consumer(scope: &Scope) -> QueueName {
    named(CONSUMER, scope.as_str())
}

/// The redrives of the letters in `queue`.
pub(crate) fn redrives_of(queue: &QueueName) -> QueueName {
    named(REDRIVES, queue.as_str())
}

pub(crate) fn table(name: &str) -> QueueName {
    named(name, "")
}

/// A name that is too long ends in a hash of it.
fn named(prefix: &str, name: &str) -> QueueName {
    let mut whole = format!("{prefix}{name}");
    if whole.len() > MAX_LEN {
        let hash = format!("{:032x}", xxh3_128(whole.as_bytes()));
        whole.truncate(whole.floor_char_boundary(MAX_LEN - hash.len()));
        whole.push_str(&hash);
    }
    QueueName::checked(whole)
}

pub(crate) fn find<'a>(counts: &'a [Counts], queue: &QueueName) -> Option<&'a Counts> {
    counts.iter().find(|of| of.queue == *queue)
}

pub(super) fn row(queue: QueueName, body: Bytes) -> Entry {
    Entry { queue, id: EntryId::from_bytes(rand::random()), order: 0, delay: Duration::ZERO, body }
}

pub(super) fn unwritable() -> StoreError {
    StoreError::new(StoreErrorKind::Misuse, "a row can't be encoded")
}

/// Reads a list page by page.
pub(crate) struct Rows<'a> {
    operator: &'a Operator,
    queue: QueueName,
    which: Which,
    read: VecDeque<Listed>,
    /// `None` behind the last page.
    after: Option<Option<Bytes>>,
}

impl Rows<'_> {
    pub(super) async fn next(&mut self) -> Result<Option<Listed>, StoreError> {
        while let Some(after) = self.after.clone().filter(|_| self.read.is_empty()) {
            let page = self.operator.queue()?.list(&self.queue, self.which, after, PAGE);
            let page = self.operator.call(page).await?;
            (self.read, self.after) = (page.entries.into(), page.next.map(Some));
        }
        Ok(self.read.pop_front())
    }

    /// The dead letter `number`, if it is there. Numbers must be asked for in rising order.
    pub(super) async fn seek(&mut self, number: u64) -> Result<Option<Listed>, StoreError> {
        while let Some(row) = self.next().await? {
            if row.number == number {
                return Ok(Some(row));
            } else if row.number > number {
                self.read.push_front(row);
                break;
            }
        }
        Ok(None)
    }

    pub(crate) async fn all(mut self) -> Result<Vec<Listed>, StoreError> {
        let mut all = Vec::new();
        while let Some(row) = self.next().await? {
            all.push(row);
        }
        Ok(all)
    }
}

impl Operator {
    pub(crate) async fn look(&self) -> Result<Vec<Counts>, StoreError> {
        match self.store.queue() {
            Some(queue) => self.call(queue.look()).await,
            None => Ok(Vec::new()),
        }
    }

    pub(crate) fn rows(&self, queue: QueueName, which: Which) -> Rows<'_> {
        Rows { operator: self, queue, which, read: VecDeque::new(), after: self.has_queue().then_some(None) }
    }

    pub(crate) async fn append(&self, name: &str, value: &(impl Serialize + Sync)) -> Result<(), StoreError> {
        let row = row(table(name), serde_json::to_vec(value).map_err(|_| unwritable())?.into());
        self.call(self.queue()?.bury(row, "row".to_owned(), History::default())).await
    }

    /// How many of them there were.
    pub(crate) async fn remove(&self, queue: &QueueName, numbers: &[u64]) -> Result<u64, StoreError> {
        let mut removed = 0;
        for numbers in numbers.chunks(PAGE) {
            removed += self.call(self.queue()?.discard(queue, numbers.to_vec())).await?;
        }
        Ok(removed)
    }

    /// Removes the oldest rows beyond `most`.
    pub(super) async fn trim(&self, queue: QueueName, most: u64) -> Result<(), StoreError> {
        let count = find(&self.look().await?, &queue).map_or(0, Counts::dead_letters);
        let (mut rows, mut oldest) = (self.rows(queue.clone(), Which::Dead), Vec::new());
        for _ in most..count {
            oldest.extend(rows.next().await?.map(|row| row.number));
        }
        self.remove(&queue, &oldest).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_scopes_have_queues_of_their_own() {
        let queue = |last| of_consumer(&Scope::new(format!("{}{last}", "ä".repeat(127))).unwrap());
        assert_ne!(queue('a'), queue('b'));
        assert_ne!(redrives_of(&queue('a')), redrives_of(&queue('b')));
        assert!(QueueName::new(redrives_of(&queue('a')).as_str()).is_ok());
    }
}
