//! Implements `take_in_order` for one queue.
//!
//! Of the entries that a take has read, a key has either a single ready one, or only blocked ones. Its first entry is
//! therefore known without an index of the ready list.

use std::collections::HashMap;

use super::{MAX_ROWS_PER_STEP, QueueLists, TakeInProgress};
use crate::clock::Timestamp;
use crate::store::queue::ordered::Result;
use crate::store::queue::ordered::blocked::{BlockedKey, backlog_time};
use crate::store::queue::ordered::layout::{self, BLOCKED, Row, Rows};
use crate::store::queue::{History, MAX_RUN, Shard, Take, TakenBatch};

/// The number of each key's ready entry, by order hash.
type ReadyKeys = HashMap<u64, u64>;

fn has_history(row: &Row) -> bool {
    row.history != History::default()
}

impl QueueLists {
    pub(crate) fn take_in_order(
        &mut self,
        rows: &mut dyn Rows,
        take: &Take,
        shard: Shard,
        now: Timestamp,
    ) -> Result<TakenBatch> {
        let mut in_progress = self.begin_take(rows, take, shard, now)?;
        let mut ready_keys = ReadyKeys::with_capacity(self.handed_out.len());
        // A take from shards may have returned several entries of one key.
        let seen: Vec<_> = self.handed_out.iter().map(|(number, entry)| (*number, entry.order)).collect();
        for (number, order) in seen {
            if self.has_predecessor(rows, &mut ready_keys, number, order, now)? {
                let row = self.ready_row(rows, number)?;
                self.block_ready(rows, number, &row, now)?;
            }
        }
        let handed_back: Vec<_> =
            self.handed_out.keys().copied().filter(|number| !in_progress.skips(*number)).collect();
        let limit = if handed_back.is_empty() && self.unseen() == 0 {
            take.limit
        } else if self.is_turn_of_ready {
            take.limit / 2
        } else {
            take.limit.div_ceil(2)
        };
        self.take_runs(rows, &mut in_progress, limit)?;
        self.is_turn_of_ready = in_progress.counted > take.limit / 2;
        for number in handed_back {
            if in_progress.is_full(take.limit) {
                return Ok(in_progress.response);
            }
            in_progress.hand_out(rows, &self.keys, number, self.ready_row(rows, number)?)?;
        }
        self.take_unseen(rows, &mut in_progress, &mut ready_keys)?;
        Ok(in_progress.response)
    }

    /// Returns whether a ready entry must wait for another entry of its key. If that one is ready, it is blocked.
    fn has_predecessor(
        &mut self,
        rows: &mut dyn Rows,
        ready_keys: &mut ReadyKeys,
        number: u64,
        order: u64,
        now: Timestamp,
    ) -> Result<bool> {
        if self.blocked.get(order).is_some() {
            return Ok(true);
        }
        let Some(first) = ready_keys.insert(order, number) else { return Ok(false) };
        let row = self.ready_row(rows, first)?;
        self.block_ready(rows, first, &row, now).map(|()| true)
    }

    fn block_ready(&mut self, rows: &mut dyn Rows, number: u64, row: &Row, now: Timestamp) -> Result<()> {
        self.remove_ready(rows, number);
        self.put_blocked(
            rows,
            number,
            row,
            self.blocked.get(row.order).map_or(backlog_time(now), |key| key.until),
        )
    }

    fn take_runs(
        &mut self,
        rows: &dyn Rows,
        in_progress: &mut TakeInProgress<'_>,
        limit: usize,
    ) -> Result<()> {
        let mut served = Vec::new();
        let take = in_progress.take;
        {
            let [mut backlogs, mut retries] = (self.blocked.due_by_kind(in_progress.now))
                .map(|keys| keys.filter(|(_, key)| take.skip.binary_search(&key.first).is_err()));
            while let Some((order, key)) = match self.is_turn_of_retry {
                true => retries.next().or_else(|| backlogs.next()),
                false => backlogs.next().or_else(|| retries.next()),
            } && !in_progress.is_full(limit)
            {
                self.is_turn_of_retry = !self.is_turn_of_retry;
                let first = self.blocked_row(rows, order, key.first)?;
                // A retry keeps its place, so that healthy successors follow as soon as it succeeds.
                let is_retry = has_history(&first);
                in_progress.hand_out(rows, &self.keys, key.first, first)?;
                if !is_retry {
                    self.take_successors(rows, in_progress, order, key)?;
                    served.push((order, BlockedKey { until: backlog_time(in_progress.now), ..key }));
                } else if key.entries > 1
                    && self
                        .scan(rows, BLOCKED, &[order], key.first, 1)?
                        .iter()
                        .any(|(_, row)| has_history(row))
                {
                    served.push((order, BlockedKey { until: in_progress.now, ..key }));
                }
            }
        }
        // Backlogs take turns. This need not be durable.
        for (order, key) in served {
            self.blocked.update_indexes(order, Some(key));
        }
        Ok(())
    }

    fn take_successors(
        &self,
        rows: &dyn Rows,
        in_progress: &mut TakeInProgress<'_>,
        order: u64,
        key: BlockedKey,
    ) -> Result<()> {
        let len = usize::try_from(key.entries).unwrap_or(MAX_RUN).min(MAX_RUN);
        let mut after = key.first;
        let mut left = len.saturating_sub(1);
        while left > 0 {
            let page = self.scan(rows, BLOCKED, &[order], after, left)?;
            (after, left) = (page.last().ok_or_else(layout::undecodable_error)?.0, left - page.len());
            for (number, row) in page {
                if in_progress.skips(number) || has_history(&row) || in_progress.is_full(usize::MAX) {
                    return Ok(());
                }
                in_progress.append(rows, &self.keys, number, row)?;
            }
        }
        Ok(())
    }

    fn take_unseen(
        &mut self,
        rows: &mut dyn Rows,
        in_progress: &mut TakeInProgress<'_>,
        ready_keys: &mut ReadyKeys,
    ) -> Result<()> {
        let limit = in_progress.take.limit;
        let now = in_progress.now;
        let mut moved = 0;
        // Once too many entries have been moved, a limit of 0 ends the call and sets the `more` flag.
        while self.unseen() > 0 && !in_progress.is_full(if moved < MAX_ROWS_PER_STEP { limit } else { 0 }) {
            // The pages grow while a backlog is being moved.
            let len = limit.saturating_sub(in_progress.counted).max(moved).min(MAX_ROWS_PER_STEP);
            let page = self.next_ready(rows, self.unseen(), len)?;
            page.first().ok_or_else(layout::undecodable_error)?;
            for (number, row) in page {
                if in_progress.is_full(limit) {
                    return Ok(());
                }
                self.mark_seen(number, &row);
                if self.has_predecessor(rows, ready_keys, number, row.order, now)? {
                    self.block_ready(rows, number, &row, now)?;
                    moved += 1;
                } else if !in_progress.skips(number) {
                    in_progress.hand_out(rows, &self.keys, number, row)?;
                }
            }
        }
        Ok(())
    }
}
