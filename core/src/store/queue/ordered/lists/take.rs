//! Answers a `take`: delayed entries that are due, keys that have waited their time, and then what is ready.

use super::super::Result;
use super::super::aside::Wait;
use super::super::layout::{self, ASIDE, DELAYED, Keys, READY, Row, Rows};
use super::{AT_ONCE, Lists};
use crate::clock::Timestamp;
use crate::store::queue::{MAX_RUN, Place, Shard, Take, Taken, Takings};

/// A `take` that is being answered.
struct Taking<'a> {
    take: &'a Take,
    shard: Shard,
    now: Timestamp,
    bytes: usize,
    answer: Takings,
}

impl Taking<'_> {
    fn skips(&self, number: u64) -> bool {
        self.take.skip.binary_search(&number).is_ok()
    }

    /// Asked when there is one more.
    fn is_full(&mut self, limit: usize) -> bool {
        let is_full = self.answer.entries.len() >= limit || self.bytes >= self.take.bytes;
        self.answer.more |= is_full;
        is_full
    }

    fn give(&mut self, rows: &dyn Rows, keys: &Keys, number: u64, row: Row) -> Result<()> {
        let (place, body) = (Place { shard: self.shard, number, order: row.order }, keys.body(rows, &row)?);
        self.bytes += body.len();
        self.answer.entries.push(Taken {
            place,
            id: row.id,
            body,
            age: self.now.since(row.at),
            history: row.history,
        });
        Ok(())
    }
}

impl Lists {
    pub(crate) fn take(
        &mut self,
        rows: &mut dyn Rows,
        take: &Take,
        shard: Shard,
        now: Timestamp,
    ) -> Result<Takings> {
        for _ in 0..AT_ONCE {
            let Some(at) = self.due_delayed(now) else { break };
            let (key, number) = (self.keys.key(DELAYED, &at), self.next_number());
            let row = Row::get(rows, &key)?.ok_or_else(layout::undecodable)?;
            self.next_due = self.delayed_after(rows, &key)?;
            rows.set(key, None);
            self.put_ready(rows, number, &row)?;
        }
        let answer = Takings { entries: Vec::new(), more: self.due_delayed(now).is_some() };
        let mut taking = Taking { take, shard, now, bytes: 0, answer };
        self.take_aside(rows, &mut taking)?;
        self.take_ready(rows, &mut taking)?;
        Ok(taking.answer)
    }

    fn take_aside(&self, rows: &dyn Rows, taking: &mut Taking<'_>) -> Result<()> {
        let limit = if self.state.ready > 0 { taking.take.limit.div_ceil(2) } else { taking.take.limit };
        for (order, Wait { first, entries, .. }) in self.aside.due(taking.now) {
            let (mut after, mut left) = (first - 1, usize::try_from(entries).unwrap_or(MAX_RUN).min(MAX_RUN));
            while left > 0 && !(left == 1 && after < first && taking.skips(first)) {
                let page = self.scan(rows, ASIDE, &[order], after, left)?;
                (after, left) = (page.last().ok_or_else(layout::undecodable)?.0, left - page.len());
                for (number, row) in page {
                    if taking.skips(number) {
                        continue;
                    }
                    if taking.is_full(limit) {
                        return Ok(());
                    }
                    taking.give(rows, &self.keys, number, row)?;
                }
            }
        }
        Ok(())
    }

    fn take_ready(&mut self, rows: &mut dyn Rows, taking: &mut Taking<'_>) -> Result<()> {
        let again: Vec<_> = self.given.keys().copied().filter(|number| !taking.skips(*number)).collect();
        for number in again {
            if taking.is_full(taking.take.limit) {
                return Ok(());
            }
            let row = Row::get(rows, &self.keys.key(READY, &[number]))?.ok_or_else(layout::undecodable)?;
            self.give_or_put_aside(rows, taking, number, row)?;
        }
        let mut moved = 0;
        loop {
            let unseen =
                usize::try_from(self.state.ready).unwrap_or(usize::MAX).saturating_sub(self.given.len());
            let room = taking.take.limit.saturating_sub(taking.answer.entries.len());
            if unseen == 0 || taking.is_full(if moved < AT_ONCE { taking.take.limit } else { 0 }) {
                return Ok(());
            }
            let page = self.next_ready(rows, unseen, room.min(AT_ONCE))?;
            page.first().ok_or_else(layout::undecodable)?;
            for (number, row) in page {
                if taking.is_full(taking.take.limit) {
                    return Ok(());
                }
                self.seen = number;
                self.given.insert(number, row.as_short());
                if !taking.skips(number) {
                    moved += usize::from(self.give_or_put_aside(rows, taking, number, row)?);
                }
            }
        }
    }

    /// The first of the `unseen` ready entries.
    fn next_ready(&self, rows: &dyn Rows, unseen: usize, limit: usize) -> Result<Vec<(u64, Row)>> {
        let after = self.seen.max(self.state.gone);
        if unseen > limit || after + unseen as u64 != self.state.last {
            return self.scan(rows, READY, &[], after, unseen.min(limit));
        }
        // The taker keeps up, so they are still in memory. A scan would look into each of the database's tables too.
        let get = |number| Row::get(rows, &self.keys.key(READY, &[number]))?.ok_or_else(layout::undecodable);
        (after + 1..=self.state.last).map(|number| Ok((number, get(number)?))).collect()
    }

    /// Whether it went aside.
    fn give_or_put_aside(
        &mut self,
        rows: &mut dyn Rows,
        taking: &mut Taking<'_>,
        number: u64,
        row: Row,
    ) -> Result<bool> {
        let Some(wait) = self.aside.get(row.order) else {
            return taking.give(rows, &self.keys, number, row).map(|()| false);
        };
        taking.answer.more |= wait.until <= taking.now && wait.entries < MAX_RUN as u64;
        self.remove_ready(rows, number);
        self.put_aside(rows, number, &row, wait.until).map(|()| true)
    }
}
