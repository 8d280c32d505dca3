//! Implements `take` for one queue. It makes due delayed entries ready, then returns the entries of blocked keys
//! whose delay has passed, and then ready entries.

mod in_order;

use super::super::blocked::BlockedKey;
use super::super::layout::{self, BLOCKED, DELAYED, KeyBuilder, READY, Row, Rows};
use super::super::{Result, note};
use super::{HandedOut, MAX_ROWS_PER_STEP, QueueLists};
use crate::clock::Timestamp;
use crate::store::queue::{EntryLocation, MAX_RUN, Shard, Take, Taken, TakenBatch};

/// A `take` request and the response that is being built for it.
struct TakeInProgress<'a> {
    take: &'a Take,
    shard: Shard,
    now: Timestamp,
    bytes: usize,
    /// The number of entries or runs that count towards the limit.
    counted: usize,
    response: TakenBatch,
}

impl TakeInProgress<'_> {
    fn skips(&self, number: u64) -> bool {
        self.take.skip.binary_search(&number).is_ok()
    }

    /// Returns whether the response is full, and sets its `more` flag if so. Call this only when another entry is
    /// available.
    fn is_full(&mut self, limit: usize) -> bool {
        let is_full = self.counted >= limit || self.bytes >= self.take.bytes;
        self.response.more |= is_full;
        is_full
    }

    fn hand_out(&mut self, rows: &dyn Rows, keys: &KeyBuilder, number: u64, row: Row) -> Result<()> {
        self.counted += 1;
        self.append(rows, keys, number, row)
    }

    /// Adds an entry without counting it towards the limit.
    fn append(&mut self, rows: &dyn Rows, keys: &KeyBuilder, number: u64, row: Row) -> Result<()> {
        let location = EntryLocation { shard: self.shard, number, order: row.order };
        let body = keys.body(rows, &row)?;
        self.bytes += body.len();
        self.response.entries.push(Taken {
            place: location,
            id: row.id,
            body,
            age: self.now.since(row.at),
            history: row.history,
        });
        Ok(())
    }
}

impl QueueLists {
    pub(crate) fn take(
        &mut self,
        rows: &mut dyn Rows,
        take: &Take,
        shard: Shard,
        now: Timestamp,
    ) -> Result<TakenBatch> {
        let mut in_progress = self.begin_take(rows, take, shard, now)?;
        self.take_blocked(rows, &mut in_progress)?;
        self.take_ready(rows, &mut in_progress)?;
        Ok(in_progress.response)
    }

    /// Makes due delayed entries ready, and returns an empty response.
    fn begin_take<'a>(
        &mut self,
        rows: &mut dyn Rows,
        take: &'a Take,
        shard: Shard,
        now: Timestamp,
    ) -> Result<TakeInProgress<'a>> {
        for _ in 0..MAX_ROWS_PER_STEP {
            let Some(at) = self.due_delayed(now) else { break };
            let key = self.keys.key(DELAYED, &at);
            let number = self.next_number();
            let row = Row::get(rows, &key)?.ok_or_else(layout::undecodable_error)?;
            self.next_due = self.delayed_after(rows, &key)?;
            self.unindex(rows, layout::number(&key), &row);
            rows.set(key, None);
            if row.has_note {
                note::set_hint(rows, row.id, [0, number, row.order])?;
            }
            self.put_ready(rows, number, &row)?;
        }
        let response = TakenBatch { entries: Vec::new(), more: self.due_delayed(now).is_some() };
        Ok(TakeInProgress { take, shard, now, bytes: 0, counted: 0, response })
    }

    fn take_blocked(&self, rows: &dyn Rows, in_progress: &mut TakeInProgress<'_>) -> Result<()> {
        let limit =
            if self.counters.ready > 0 { in_progress.take.limit.div_ceil(2) } else { in_progress.take.limit };
        for (order, BlockedKey { first, entries, .. }) in self.blocked.due(in_progress.now) {
            let mut after = first - 1;
            let mut left = usize::try_from(entries).unwrap_or(MAX_RUN).min(MAX_RUN);
            // The second condition avoids a scan if the key's only entry is one that the caller skips.
            while left > 0 && !(left == 1 && after < first && in_progress.skips(first)) {
                let page = self.scan(rows, BLOCKED, &[order], after, left)?;
                (after, left) = (page.last().ok_or_else(layout::undecodable_error)?.0, left - page.len());
                for (number, row) in page {
                    if in_progress.skips(number) {
                        continue;
                    }
                    if in_progress.is_full(limit) {
                        return Ok(());
                    }
                    in_progress.hand_out(rows, &self.keys, number, row)?;
                }
            }
        }
        Ok(())
    }

    fn take_ready(&mut self, rows: &mut dyn Rows, in_progress: &mut TakeInProgress<'_>) -> Result<()> {
        let unfinished: Vec<_> =
            self.handed_out.keys().copied().filter(|number| !in_progress.skips(*number)).collect();
        for number in unfinished {
            if in_progress.is_full(in_progress.take.limit) {
                return Ok(());
            }
            let row = self.ready_row(rows, number)?;
            self.hand_out_or_block(rows, in_progress, number, row)?;
        }
        let mut moved = 0;
        loop {
            let unseen = self.unseen();
            let capacity = in_progress.take.limit.saturating_sub(in_progress.response.entries.len());
            // Once too many entries have been moved, a limit of 0 ends the call and sets the `more` flag.
            if unseen == 0
                || in_progress.is_full(if moved < MAX_ROWS_PER_STEP { in_progress.take.limit } else { 0 })
            {
                return Ok(());
            }
            let page = self.next_ready(rows, unseen, capacity.min(MAX_ROWS_PER_STEP))?;
            page.first().ok_or_else(layout::undecodable_error)?;
            for (number, row) in page {
                if in_progress.is_full(in_progress.take.limit) {
                    return Ok(());
                }
                self.mark_seen(number, &row);
                if !in_progress.skips(number) {
                    moved += usize::from(self.hand_out_or_block(rows, in_progress, number, row)?);
                }
            }
        }
    }

    fn unseen(&self) -> usize {
        usize::try_from(self.counters.ready).unwrap_or(usize::MAX).saturating_sub(self.handed_out.len())
    }

    fn mark_seen(&mut self, number: u64, row: &Row) {
        self.last_seen_number = number;
        self.handed_out.insert(number, HandedOut { order: row.order, inline: row.as_inline() });
    }

    /// Returns up to `limit` of the `unseen` ready entries, which no `take` has returned yet.
    fn next_ready(&self, rows: &dyn Rows, unseen: usize, limit: usize) -> Result<Vec<(u64, Row)>> {
        let after = self.last_seen_number.max(self.counters.ready_floor);
        if unseen > limit || after + unseen as u64 != self.counters.last {
            return self.scan(rows, READY, &[], after, unseen.min(limit));
        }
        // The consumer is keeping up, so these rows are still in memory. Point reads find them there, whereas a scan
        // would also search every table of the database.
        (after + 1..=self.counters.last).map(|number| Ok((number, self.ready_row(rows, number)?))).collect()
    }

    /// Adds a ready entry to the response or, if its key is blocked, moves it to the blocked list. Returns whether
    /// the entry was moved.
    fn hand_out_or_block(
        &mut self,
        rows: &mut dyn Rows,
        in_progress: &mut TakeInProgress<'_>,
        number: u64,
        row: Row,
    ) -> Result<bool> {
        let Some(blocked_key) = self.blocked.get(row.order) else {
            return in_progress.hand_out(rows, &self.keys, number, row).map(|()| false);
        };
        in_progress.response.more |=
            blocked_key.until <= in_progress.now && blocked_key.entries < MAX_RUN as u64;
        self.remove_ready(rows, number);
        self.put_blocked(rows, number, &row, blocked_key.until).map(|()| true)
    }
}
