//! Releases the messages that are held behind a retrying message of their key.
//!
//! The operator only stores a request, which covers the messages that are older than it. While it exists, workers
//! [detach](super::detach) each of these messages that waits for a retry ahead of others. The held messages stay where
//! they are, and so keep their order. A detached message holds nothing, so messages that arrive later overtake it too.
//!
//! Invariant: A release never detaches a message that is stored after it.
//! Tested by `message_stored_after_a_release_still_holds_its_key`.

use std::time::Duration;

use bytes::Bytes;

use super::blocked::BlockedScan;
use super::{StoredEntry, user_queue};
use crate::error::{InvalidSetting, StoreError};
use crate::operator::{Actor, Operator, Result, join_calls};
use crate::store::queue::{History, ListKind, QueueName};
use crate::store::system_tables::{is_consumer_queue, new_row, release_queue};

/// An older request is removed, because its operator no longer expects it to reorder messages.
const REQUEST_LIFETIME: Duration = Duration::from_secs(24 * 3600);

/// Returns the number of ordering keys whose messages [`release_held`] would release.
///
/// # Errors
/// When the store fails, or the queue is not a consumer's.
pub async fn count_held_keys(operator: &Operator, queue: &str) -> Result<usize> {
    let queue = releasable_queue(queue)?;
    let mut count = 0;
    let mut scan = BlockedScan::unlimited(operator, &queue);
    while let Some(page) = scan.next().await? {
        count += page.iter().filter(|first| first.holds_followers()).count();
    }
    Ok(count)
}

/// Asks the workers of a consumer's queue to release its held messages, and records that in the audit log.
///
/// # Errors
/// When the store fails, or the queue is not a consumer's.
pub async fn release_held(operator: &Operator, queue: &str, actor: &Actor) -> Result<()> {
    let queue = releasable_queue(queue)?;
    let subject = format!("the held messages in the queue {:?}", queue.as_str());
    operator.record(actor, "release-held", subject, None).await?;
    let row = new_row(release_queue(&queue), Bytes::from_static(b"null"));
    Ok(operator.call(operator.queue()?.bury(row, "row".to_owned(), History::default())).await?)
}

fn releasable_queue(name: &str) -> Result<QueueName, InvalidSetting> {
    user_queue(name).ok().filter(is_consumer_queue).ok_or_else(|| {
        InvalidSetting::new(
            "queue",
            "must be the queue of a consumer that has waiting messages, because jobs and outbox messages always \
             keep their order; `einmal queue` lists the queues",
        )
    })
}

impl StoredEntry {
    /// Dead letters that hold their keys and redrives have commands of their own, so a release leaves them alone.
    fn leads_backlog(&self) -> bool {
        self.block.is_some_and(|block| block.followers > 0) && !self.is_placeholder() && !self.is_redriven
    }

    fn holds_followers(&self) -> bool {
        self.leads_backlog() && self.awaits_retry()
    }
}

/// A search for a key with held messages. It reads one page in each step, and then watches the key that it has found.
#[derive(Default)]
pub(crate) struct HeldKeySearch {
    found: Option<u64>,
    after: Option<u64>,
}

impl HeldKeySearch {
    /// Returns whether such a key is known.
    pub(crate) async fn step(&mut self, operator: &Operator, queue: &QueueName) -> Result<bool, StoreError> {
        if let Some(order) = self.found
            && operator.first_entry(queue, order).await?.is_some_and(|first| first.holds_followers())
        {
            return Ok(true);
        }
        let mut scan = BlockedScan::for_query(operator, queue, self.after);
        let page = scan.next().await?.unwrap_or_default();
        self.found = page.iter().find(|first| first.holds_followers()).map(StoredEntry::order);
        self.after = scan.cursor();
        Ok(self.found.is_some())
    }
}

/// The result of one pass over the blocked keys. A later variant takes precedence.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ReleasePass {
    Finished,
    /// Some of the released messages have yet to run, and may fail.
    Waiting,
    Advanced,
}

impl Operator {
    /// Makes one pass for the requested releases of `queue`, and removes the requests when nothing is left to do.
    pub(crate) async fn advance_release(&self, queue: &QueueName) -> Result<ReleasePass, StoreError> {
        let table = release_queue(queue);
        let clock = &*self.store.clock;
        let requests = self.store.rows(table.clone(), ListKind::Dead).all().await?;
        let Some(age) = requests.iter().map(|row| row.age).min() else { return Ok(ReleasePass::Finished) };
        let read_at = clock.monotonic();
        let mut scan = BlockedScan::unlimited(self, queue);
        let mut pass = ReleasePass::Finished;
        loop {
            let min_age = age + clock.monotonic().saturating_sub(read_at);
            if min_age >= REQUEST_LIFETIME {
                tracing::warn!(%queue, "a request to release held messages has expired; repeat it if they are still held");
                break;
            }
            let Some(page) = scan.next().await? else { break };
            pass = pass.max(self.release_page(queue, &page, min_age).await?);
        }
        if pass == ReleasePass::Finished {
            let numbers: Vec<_> = requests.iter().map(|row| row.number).collect();
            self.store.remove_rows(&table, &numbers).await?;
        }
        Ok(pass)
    }

    async fn release_page(
        &self,
        queue: &QueueName,
        page: &[StoredEntry],
        min_age: Duration,
    ) -> Result<ReleasePass, StoreError> {
        let mut holders = Vec::new();
        let mut backups = Vec::new();
        let mut delayed = Vec::new();
        let mut pass = ReleasePass::Finished;
        for first in page {
            let is_covered = first.listed.age >= min_age && first.leads_backlog();
            if first.is_backup() {
                backups.push(self.detach(queue, first));
            } else if is_covered && first.awaits_retry() {
                holders.push(self.detach(queue, first));
            } else if !first.awaits_retry() && first.block.is_some_and(|block| !block.delay.is_zero()) {
                // After a crash, a key can still have the delay of the message that was detached from it.
                delayed.push(first.order());
            }
            if is_covered || first.is_backup() {
                pass = ReleasePass::Waiting;
            }
        }
        self.wake_keys(queue, delayed).await?;
        // These take turns, because a backup and its original need the same claim.
        for calls in [holders, backups] {
            if join_calls(calls).await?.contains(&true) {
                pass = ReleasePass::Advanced;
            }
        }
        Ok(pass)
    }
}
