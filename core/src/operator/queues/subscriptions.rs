//! Finds the topics and queues of stored messages that no worker of their scope consumes.
//!
//! A worker knows only its own subscriptions, so it asks the others through their reports. It stores the result, which
//! a read-only doctor can then see. The result names a message and its tries, and so expires when that message runs.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::error::StoreError;
use crate::operator::{Operator, Result};
use crate::store::queue::{Counts, Listed, QueueName};
use crate::store::system_tables::{Table, find, is_queue_of};

const UNSUBSCRIBED: Table<Unsubscribed> = Table::new("unsubscribed");

#[derive(Serialize, Deserialize)]
struct Unsubscribed {
    queue: String,
    marks: Vec<u64>,
}

/// A topic or queue that has stored messages.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct StoredSource {
    pub(crate) name: Arc<str>,
    /// Identifies its first message in the scan, and that message's tries.
    pub(crate) mark: u64,
    /// Whether that message is due, so that a consumer would soon change the mark.
    pub(crate) is_due: bool,
    pub(crate) is_unsubscribed: bool,
}

/// Identifies an entry until its next try.
pub(super) fn mark(entry: &Listed) -> u64 {
    let tries = u64::from(entry.history.failures) << 32 | u64::from(entry.history.postponed);
    xxh3_64_with_seed(entry.id.as_bytes(), tries)
}

impl StoredSource {
    pub(super) fn new(name: &Arc<str>, first: &Listed, is_due: bool, unsubscribed: &[u64]) -> Self {
        let mark = mark(first);
        Self { name: Arc::clone(name), mark, is_due, is_unsubscribed: unsubscribed.contains(&mark) }
    }

    /// Stands for the name in reports.
    pub(crate) fn hash(&self) -> u64 {
        xxh3_64(self.name.as_bytes())
    }
}

impl Operator {
    /// Returns the number and the marks of each row about `queue`.
    pub(super) async fn unsubscribed_rows(
        &self,
        all: &[Counts],
        queue: &QueueName,
    ) -> Result<Vec<(u64, Vec<u64>)>, StoreError> {
        if find(all, &UNSUBSCRIBED.queue()).is_none() {
            return Ok(Vec::new());
        }
        let rows = UNSUBSCRIBED.read(&self.store).await?.into_iter();
        Ok(rows
            .filter_map(|row| Some((row.number, row.value.filter(|row| row.queue == queue.as_str())?.marks)))
            .collect())
    }

    /// Returns the marks of the `sources` that every worker of `queue` denies reading.
    pub(crate) async fn find_unsubscribed(
        &self,
        queue: &QueueName,
        sources: &[StoredSource],
    ) -> Result<Vec<u64>> {
        let mut status = self.worker_status().await?;
        status.reports.retain(|report| is_queue_of(queue.as_str(), &report.scope));
        let is_unread = |source: &&StoredSource| {
            status.is_live
                && !status.reports.is_empty()
                && status.reports.iter().all(|report| report.unread_sources.contains(&source.hash()))
        };
        Ok(sources.iter().filter(is_unread).map(|source| source.mark).collect())
    }

    pub(crate) async fn store_unsubscribed(
        &self,
        queue: &QueueName,
        marks: Vec<u64>,
    ) -> Result<(), StoreError> {
        UNSUBSCRIBED.append(&self.store, &Unsubscribed { queue: queue.to_string(), marks }).await
    }

    /// Removes the results that name anything but the sources that this worker leaves `unread`.
    pub(crate) async fn prune_unsubscribed(
        &self,
        all: &[Counts],
        queue: &QueueName,
        unread: &[StoredSource],
    ) -> Result<(), StoreError> {
        for (number, marks) in self.unsubscribed_rows(all, queue).await? {
            if !marks.iter().all(|&mark| unread.iter().any(|source| source.mark == mark)) {
                UNSUBSCRIBED.remove(&self.store, &[number]).await?;
            }
        }
        Ok(())
    }
}
