//! Removes the [originals](crate::store::originals) that no stored event refers to any more.
//!
//! Nothing counts references, so any process may remove events, and may crash while it does. A scan is no snapshot: it
//! can miss an event that is moving, or that is about to be stored. So an original must be unused and untouched in
//! three passes in a row.
//!
//! Invariant: An original stays for as long as a waiting event or a dead letter refers to it.
//! Tested by `original_outlives_its_last_dead_letter_even_in_the_archive`.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;

use super::{Operator, archive};
use crate::dead_letter::DeadLetterReason;
use crate::error::StoreError;
use crate::queue_format::{DecodedEntry, split};
use crate::store::originals::OriginalTable;
use crate::store::queue::{Counts, ListKind, Listed, QueueName};
use crate::store::system_tables::{ORIGINALS_PREFIX, archive_queue, find, originals_queue};

const PASSES: u8 = 3;
const INTERVAL: Duration = Duration::from_secs(30);
/// After a pass, the sweep rests at least this many times as long as its scan took.
const REST_FACTOR: u32 = 20;
const CONCURRENCY: usize = 16;

/// One worker's progress in each table.
#[derive(Default)]
pub(crate) struct OriginalSweep(BTreeMap<QueueName, TableState>);

#[derive(Default)]
struct TableState {
    due_at: Duration,
    /// The sizes of the table, its queue and the archive before the last pass.
    sizes: Vec<[u64; 4]>,
    /// The last touch of each unused original, and the number of passes that have seen it.
    unused: HashMap<u64, (Bytes, u8)>,
}

#[derive(Default)]
pub(super) struct References {
    /// The number of events for the order hash of each original.
    pub(super) counts: HashMap<u64, usize>,
    /// The numbers of the events that are stored as `unreadable` dead letters, although they can be read.
    unread: Vec<u64>,
}

pub(super) fn tables(all: &[Counts]) -> Vec<QueueName> {
    let names = all.iter().map(|counts| &counts.queue);
    names.filter(|name| name.as_str().starts_with(ORIGINALS_PREFIX)).cloned().collect()
}

fn owner<'a>(all: &'a [Counts], table: &QueueName) -> Option<&'a Counts> {
    all.iter().find(|counts| originals_queue(&counts.queue) == *table)
}

fn is_unread(queue: &QueueName, row: &Listed) -> bool {
    row.reason.as_deref() == Some(DeadLetterReason::Unreadable.code())
        && DecodedEntry::read(queue, &row.body)
            .is_some_and(|entry| entry.metadata.is_none_or(|metadata| metadata.id.is_none()))
}

impl Operator {
    /// Sweeps the originals of the `own` queue, and of the queues that no worker reads. It makes no store call unless
    /// the statistics of `all` queues have changed, or an original is unused.
    pub(crate) async fn sweep_originals(
        &self,
        own: &QueueName,
        all: &[Counts],
        sweep: &mut OriginalSweep,
    ) -> Result<(), StoreError> {
        let names = tables(all);
        let clock = &*self.store.clock;
        sweep.0.retain(|name, _| names.contains(name));
        for name in names {
            let queue = owner(all, &name);
            let state = sweep.0.entry(name.clone()).or_default();
            let sizes: Vec<_> = [find(all, &name), queue, find(all, &archive_queue())]
                .into_iter()
                .flatten()
                .map(|counts| [counts.waiting, counts.bytes, counts.dead_letters(), counts.dead_bytes])
                .collect();
            if clock.monotonic() < state.due_at
                || sizes == state.sizes && state.unused.is_empty()
                || queue.is_some_and(|counts| counts.is_held && counts.queue != *own)
            {
                continue;
            }
            let table = OriginalTable { store: &self.store, name };
            let result = Box::pin(self.sweep_table(&table, queue, state)).await;
            state.due_at = state.due_at.max(clock.monotonic() + INTERVAL);
            result?;
            state.sizes = sizes;
        }
        Ok(())
    }

    async fn sweep_table(
        &self,
        table: &OriginalTable<'_>,
        queue: Option<&Counts>,
        state: &mut TableState,
    ) -> Result<(), StoreError> {
        let began = self.store.clock.monotonic();
        let mut orders = table.orders().await?;
        let References { counts, unread } = self.references(&table.name).await?;
        state.due_at = began + self.store.clock.monotonic().saturating_sub(began) * REST_FACTOR;
        orders.retain(|order| !counts.contains_key(order));
        let mut unused = HashMap::new();
        for orders in orders.chunks(CONCURRENCY) {
            let mut calls = Vec::new();
            for order in orders {
                calls.push(count_pass(table, *order, state.unused.get(order)));
            }
            unused.extend(try_join_all(calls).await?.into_iter().flatten());
        }
        state.unused = unused;
        let Some(Counts { queue, .. }) = queue else { return Ok(()) };
        for numbers in unread.chunks(256) {
            let count = self.call(self.queue()?.resend(queue, numbers.to_vec())).await?;
            tracing::warn!(%queue, count, "events that were dead-lettered as unreadable can be read now, and are requeued");
        }
        Ok(())
    }

    /// Finds the events that refer to `table`. It searches in the direction in which they usually move.
    pub(super) async fn references(&self, table: &QueueName) -> Result<References, StoreError> {
        let all = self.store.all_counts().await?;
        let mut found = References::default();
        if let Some(Counts { queue, .. }) = owner(&all, table) {
            for kind in [ListKind::Waiting, ListKind::Dead] {
                let mut rows = self.store.rows(queue.clone(), kind);
                while let Some(row) = rows.next().await? {
                    let Some(id) = split::original_of(&row.body) else { continue };
                    *found.counts.entry(id.order()).or_default() += 1;
                    found.unread.extend(is_unread(queue, &row).then_some(row.number));
                }
            }
        }
        let mut rows = self.store.rows(archive_queue(), ListKind::Dead);
        while let Some(row) = rows.next().await? {
            if let Some((queue, _, body)) = archive::unpack(&row)
                && let Some(id) = split::original_of(&body)
                && originals_queue(&queue) == *table
            {
                *found.counts.entry(id.order()).or_default() += 1;
            }
        }
        Ok(found)
    }
}

/// Returns the new state of an unused original, or `None` if it was removed.
async fn count_pass(
    table: &OriginalTable<'_>,
    order: u64,
    before: Option<&(Bytes, u8)>,
) -> Result<Option<(u64, (Bytes, u8))>, StoreError> {
    let touch = table.last_touch(order).await?;
    let passes = before.filter(|(last, _)| *last == touch).map_or(1, |(_, passes)| passes.saturating_add(1));
    let is_removed = passes >= PASSES && table.remove(order, &touch).await?;
    Ok((!is_removed).then_some((order, (touch, passes))))
}
