//! Reads the first entries of a queue's blocked keys, and wakes such keys.

use std::time::Duration;

use super::StoredEntry;
use crate::claim::Phase;
use crate::error::StoreError;
use crate::message::stand_in::StandInKey;
use crate::operator::{Operator, join_calls};
use crate::queue_format::successors;
use crate::store::queue::{FirstEntry, QueueName, Wake};

const PAGE_SIZE: usize = 256;
const BYTES_PER_HOLDER: usize = 1 << 20;

/// The state of the blocked key that an entry is the first of.
#[derive(Clone, Copy)]
pub(super) struct Block {
    pub(super) order: u64,
    pub(super) delay: Duration,
    pub(super) followers: u64,
}

/// A scan of the blocked keys. They are sorted by hash, so any part of the scan is a random sample.
pub(super) struct BlockedScan<'a> {
    operator: &'a Operator,
    queue: &'a QueueName,
    /// The keys that are listed, but whose entries are not read yet.
    unread: Vec<u64>,
    after: Option<u64>,
    is_listed: bool,
    keys_read: usize,
    max_keys: usize,
    bytes_left: usize,
    calls_left: usize,
    /// Whether a limit may end the scan between two cursors.
    stops_within_page: bool,
}

impl<'a> BlockedScan<'a> {
    pub(super) const fn unlimited(operator: &'a Operator, queue: &'a QueueName) -> Self {
        Self {
            operator,
            queue,
            unread: Vec::new(),
            after: None,
            is_listed: false,
            keys_read: 0,
            max_keys: usize::MAX,
            bytes_left: usize::MAX,
            calls_left: usize::MAX,
            stops_within_page: false,
        }
    }

    pub(super) fn for_query(operator: &'a Operator, queue: &'a QueueName, after: Option<u64>) -> Self {
        Self {
            after,
            max_keys: 10_000,
            bytes_left: 64 << 20,
            calls_left: 200,
            ..Self::unlimited(operator, queue)
        }
    }

    /// Like a query's scan, but it grows with the `count` of dead letters whose keys are wanted.
    pub(super) fn for_holders(operator: &'a Operator, queue: &'a QueueName, count: usize) -> Self {
        let query = Self::for_query(operator, queue, None);
        Self {
            max_keys: query.max_keys + 2 * count,
            bytes_left: query.bytes_left.saturating_add(count.saturating_mul(BYTES_PER_HOLDER)),
            calls_left: usize::MAX,
            ..query
        }
    }

    pub(super) fn for_report(operator: &'a Operator, queue: &'a QueueName) -> Self {
        Self {
            max_keys: 2 * PAGE_SIZE,
            bytes_left: 1 << 20,
            stops_within_page: true,
            ..Self::unlimited(operator, queue)
        }
    }

    pub(super) async fn next(&mut self) -> Result<Option<Vec<StoredEntry>>, StoreError> {
        self.next_up_to(PAGE_SIZE).await
    }

    /// Returns the next entries, or `None` at the end of the queue or at the scan's limit.
    pub(super) async fn next_up_to(&mut self, limit: usize) -> Result<Option<Vec<StoredEntry>>, StoreError> {
        let operator = self.operator;
        let queue = self.queue;
        let is_at_limit = self.keys_read >= self.max_keys || self.bytes_left == 0 || self.calls_left == 0;
        let has_ended =
            self.is_complete() || is_at_limit && (self.stops_within_page || self.unread.is_empty());
        if has_ended {
            return Ok(None);
        }
        if self.unread.is_empty() {
            let page = operator
                .call(operator.queue()?.blocked_keys(queue, self.after, limit.min(PAGE_SIZE)))
                .await?;
            (self.unread, self.after, self.is_listed) = (page.orders, page.next, page.next.is_none());
        }
        let found = operator.first_entries(queue, &self.unread).await?;
        self.unread.drain(..found.len().max(1).min(self.unread.len()));
        let entries: Vec<_> = found.into_iter().flatten().collect();
        self.keys_read += entries.len();
        self.calls_left = self.calls_left.saturating_sub(1);
        self.bytes_left =
            self.bytes_left.saturating_sub(entries.iter().map(|entry| entry.listed.body.len()).sum());
        Ok(Some(entries))
    }

    pub(super) async fn find(
        mut self,
        is_wanted: impl Fn(&StoredEntry) -> bool + Send,
    ) -> Result<Option<StoredEntry>, StoreError> {
        while let Some(page) = self.next().await? {
            if let Some(found) = page.into_iter().find(&is_wanted) {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    pub(super) const fn is_complete(&self) -> bool {
        self.is_listed && self.unread.is_empty()
    }

    pub(super) const fn keys_read(&self) -> u64 {
        self.keys_read as u64
    }

    pub(super) const fn cursor(&self) -> Option<u64> {
        self.after
    }
}

impl Operator {
    pub(super) async fn wake_keys(&self, queue: &QueueName, orders: Vec<u64>) -> Result<(), StoreError> {
        if orders.is_empty() {
            return Ok(());
        }
        self.call(self.queue()?.wake(queue, Wake::Keys(orders))).await.map(drop)
    }

    pub(super) async fn first_entry(
        &self,
        queue: &QueueName,
        order: u64,
    ) -> Result<Option<StoredEntry>, StoreError> {
        Ok(self.first_entries(queue, &[order]).await?.pop().flatten())
    }

    pub(super) async fn first_entries(
        &self,
        queue: &QueueName,
        orders: &[u64],
    ) -> Result<Vec<Option<StoredEntry>>, StoreError> {
        if orders.is_empty() {
            return Ok(Vec::new());
        }
        let found = self.call(self.queue()?.first_entries(queue, orders.to_vec())).await?;
        let decode = |(first, &order): (Option<FirstEntry>, &u64)| {
            let FirstEntry { listed, delay, followers } = first?;
            let block = Some(Block { order, delay, followers });
            Some(StoredEntry { block, ..StoredEntry::new(queue, listed, &format!("k{order}")) })
        };
        let mut entries: Vec<_> = found.into_iter().zip(orders).map(decode).collect();
        let stand_ins = entries.iter_mut().flatten().filter(|first| first.stand_in().is_some());
        join_calls(stand_ins.map(|first| self.name_successor(first)).collect()).await?;
        Ok(entries)
    }

    /// Gives an entry with a stand-in ID the key under which its message is retried, or has failed, if there is one.
    async fn name_successor(&self, first: &mut StoredEntry) -> Result<(), StoreError> {
        let Some(stand_in) = first.stand_in() else { return Ok(()) };
        for successor in successors::read(&self.store, &stand_in).await? {
            let Some(record) = self.call(self.store.get(&successor)).await? else { continue };
            if !first.is_placeholder() || matches!(record.phase, Phase::Failed(_)) {
                first.claimed_key = Some(successor);
                break;
            }
        }
        Ok(())
    }
}

impl StoredEntry {
    pub(super) fn stand_in(&self) -> Option<StandInKey> {
        self.key.as_ref().and_then(StandInKey::parse)
    }
}
