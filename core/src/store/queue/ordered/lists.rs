//! One queue: its entries that are delayed, ready, aside and dead.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::Result;
use super::aside::{Aside, Wait};
use super::layout::{self, ASIDE, DEAD, DELAYED, Keys, READY, Row, Rows, State};
use crate::clock::Timestamp;
use crate::store::queue::{
    Counts, Entry, History, Listed, MAX_BYTES, MAX_RUN, Page, Place, QueueName, Shard, Take, Taken, Takings,
    Verdict, Which,
};

/// The most rows that are read at once, and that one `take` moves.
const AT_ONCE: usize = 1024;

#[derive(Debug)]
pub(super) struct Lists {
    keys: Keys,
    state: State,
    is_saved: bool,
    /// Ready entries that were given out. All others come behind `seen`.
    given: BTreeSet<u64>,
    seen: u64,
    /// Time and number of the first that is delayed.
    next_due: Option<[u64; 2]>,
    aside: Aside,
}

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
    pub(super) fn new(queue: &QueueName) -> Self {
        let (state, given, aside) = Default::default();
        Self { keys: Keys::of(queue), state, is_saved: true, given, seen: 0, next_due: None, aside }
    }

    #[cfg(any(feature = "sled", feature = "fjall"))]
    pub(super) fn open(rows: &dyn Rows, queue: &QueueName, state: State) -> Result<Self> {
        let mut lists = Self { seen: state.gone, state, ..Self::new(queue) };
        if lists.state.waiting > lists.state.ready {
            for (order, wait) in layout::all(rows, &lists.keys.key(layout::WAIT, &[]))? {
                lists.aside.remember(layout::number(&order), Some(layout::decode(&wait)?));
            }
            lists.next_due = lists.delayed_after(rows, &[])?;
        }
        Ok(lists)
    }

    pub(super) fn save(&mut self, rows: &mut dyn Rows, queue: &QueueName) -> Result<()> {
        if !std::mem::replace(&mut self.is_saved, true) {
            let unseen = if self.state.ready == 0 { self.state.last } else { self.seen };
            self.state.gone = self.given.first().map_or(unseen, |first| first - 1);
            rows.set(layout::state_key(queue), Some(layout::encode(&self.state, &[])?));
        }
        Ok(())
    }

    const fn state(&mut self) -> &mut State {
        self.is_saved = false;
        &mut self.state
    }

    const fn next_number(&mut self) -> u64 {
        self.state().last += 1;
        self.state.last
    }

    pub(super) fn push(
        &mut self,
        rows: &mut dyn Rows,
        entry: &Entry,
        has_note: bool,
        now: Timestamp,
    ) -> Result<()> {
        let (number, due) = (self.next_number(), now.after(entry.delay));
        let mut row = self.keys.row(rows, entry, number, due);
        row.has_note = has_note;
        self.state.waiting += 1;
        self.state.bytes += row.len;
        if due == now {
            return self.put_ready(rows, number, &row);
        }
        let at = [due.as_micros(), number];
        self.next_due = Some(self.next_due.map_or(at, |next| next.min(at)));
        row.put(rows, self.keys.key(DELAYED, &at))
    }

    fn put_ready(&mut self, rows: &mut dyn Rows, number: u64, row: &Row<impl AsRef<[u8]>>) -> Result<()> {
        self.state().ready += 1;
        row.put(rows, self.keys.key(READY, &[number]))
    }

    fn remove_ready(&mut self, rows: &mut dyn Rows, number: u64) {
        self.state().ready = self.state.ready.saturating_sub(1);
        self.given.remove(&number);
        rows.set(self.keys.key(READY, &[number]), None);
    }

    fn put_aside(&mut self, rows: &mut dyn Rows, number: u64, row: &Row, until: Timestamp) -> Result<()> {
        let (first, entries) =
            self.aside.get(row.order).map_or((number, 0), |wait| (wait.first, wait.entries));
        self.aside.set(
            rows,
            &self.keys,
            row.order,
            Wait { until, first: first.min(number), entries: entries + 1 },
        )?;
        row.put(rows, self.keys.key(ASIDE, &[row.order, number]))
    }

    fn remove_aside(&mut self, rows: &mut dyn Rows, order: u64, number: u64) -> Result<()> {
        rows.set(self.keys.key(ASIDE, &[order, number]), None);
        let mut wait = self.aside.get(order).ok_or_else(layout::undecodable)?;
        wait.entries = wait.entries.saturating_sub(1);
        if wait.entries > 0 && wait.first == number {
            wait.first = self.first(rows, ASIDE, &[order], number)?.ok_or_else(layout::undecodable)?.0;
        }
        self.aside.set(rows, &self.keys, order, wait)
    }

    /// The rows of a list behind the number `after`.
    fn scan(
        &self,
        rows: &dyn Rows,
        kind: u8,
        of: &[u64],
        after: u64,
        limit: usize,
    ) -> Result<Vec<(u64, Row)>> {
        let prefix = self.keys.key(kind, of);
        let found = rows.scan(&prefix, &[prefix.as_slice(), &after.to_be_bytes()].concat(), limit)?;
        found.iter().map(|(key, value)| Ok((layout::number(key), Row::read(value)?))).collect()
    }

    fn first(&self, rows: &dyn Rows, kind: u8, of: &[u64], after: u64) -> Result<Option<(u64, Row)>> {
        Ok(self.scan(rows, kind, of, after, 1)?.pop())
    }

    fn delayed_after(&self, rows: &dyn Rows, after: &[u8]) -> Result<Option<[u64; 2]>> {
        let found = rows.scan(&self.keys.key(DELAYED, &[]), after, 1)?.pop();
        found.map(|(key, value)| Ok([Row::read(&value)?.at.as_micros(), layout::number(&key)])).transpose()
    }

    fn due_delayed(&self, now: Timestamp) -> Option<[u64; 2]> {
        self.next_due.filter(|[due, _]| *due <= now.as_micros())
    }

    pub(super) fn is_due(&self, now: Timestamp) -> bool {
        self.state.ready > 0 || self.due_delayed(now).is_some() || self.aside.due(now).next().is_some()
    }

    pub(super) fn take(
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
        let again: Vec<_> = self.given.iter().copied().filter(|number| !taking.skips(*number)).collect();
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
            let page =
                self.scan(rows, READY, &[], self.seen.max(self.state.gone), unseen.min(room).min(AT_ONCE))?;
            page.first().ok_or_else(layout::undecodable)?;
            for (number, row) in page {
                if taking.is_full(taking.take.limit) {
                    return Ok(());
                }
                self.seen = number;
                self.given.insert(number);
                if !taking.skips(number) {
                    moved += usize::from(self.give_or_put_aside(rows, taking, number, row)?);
                }
            }
        }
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

    pub(super) fn finish(
        &mut self,
        rows: &mut dyn Rows,
        place: Place,
        verdict: Verdict,
        now: Timestamp,
    ) -> Result<()> {
        let Place { number, order, .. } = place;
        let aside = self.aside.get(order).map(|_| self.keys.key(ASIDE, &[order, number]));
        let mut row = if let Some(row) = aside.map(|key| Row::get(rows, &key)).transpose()?.flatten() {
            self.remove_aside(rows, order, number)?;
            row
        } else if let Some(row) = Row::get(rows, &self.keys.key(READY, &[number]))? {
            self.remove_ready(rows, number);
            row
        } else {
            return Ok(());
        };
        if let Verdict::Wait { delay, history } = verdict {
            row.history = history;
            return self.put_aside(rows, number, &row, now.after(delay));
        }
        self.state().waiting = self.state.waiting.saturating_sub(1);
        self.state.bytes = self.state.bytes.saturating_sub(row.len);
        if std::mem::take(&mut row.has_note) {
            rows.set(layout::note_key(row.id), None);
        }
        if let Verdict::Bury { reason, history } = verdict {
            return self.put_dead(rows, number, row, reason, history);
        }
        self.keys.remove_body(rows, &row);
        Ok(())
    }

    pub(super) fn push_dead(
        &mut self,
        rows: &mut dyn Rows,
        entry: &Entry,
        reason: String,
        history: History,
        now: Timestamp,
    ) -> Result<()> {
        let number = self.next_number();
        let row = self.keys.row(rows, entry, number, now);
        self.put_dead(rows, number, row, reason, history)
    }

    fn put_dead(
        &mut self,
        rows: &mut dyn Rows,
        number: u64,
        mut row: Row<impl AsRef<[u8]>>,
        reason: String,
        history: History,
    ) -> Result<()> {
        *self.state().dead.entry(reason.clone()).or_default() += 1;
        self.state.dead_bytes += row.len;
        (row.reason, row.history) = (Some(reason), history);
        row.put(rows, self.keys.key(DEAD, &[number]))
    }

    /// Whether it was there.
    pub(super) fn unbury(
        &mut self,
        rows: &mut dyn Rows,
        number: u64,
        resend_at: Option<Timestamp>,
    ) -> Result<bool> {
        let key = self.keys.key(DEAD, &[number]);
        let Some(mut row) = Row::get(rows, &key)? else { return Ok(false) };
        rows.set(key, None);
        let (reason, state) = (row.reason.take(), self.state());
        state.dead_bytes = state.dead_bytes.saturating_sub(row.len);
        state.dead.retain(|of, count| {
            if Some(of) == reason.as_ref() {
                *count = count.saturating_sub(1);
            }
            *count > 0
        });
        let Some(now) = resend_at else {
            self.keys.remove_body(rows, &row);
            return Ok(true);
        };
        state.waiting += 1;
        state.bytes += row.len;
        (row.at, row.history) = (now, History::default());
        let number = self.next_number();
        self.put_ready(rows, number, &row).map(|()| true)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.state.waiting == 0 && self.state.dead.is_empty()
    }

    pub(super) fn counts(
        &self,
        rows: &dyn Rows,
        queue: QueueName,
        is_held: bool,
        now: Timestamp,
    ) -> Result<Counts> {
        let State { ready, waiting, bytes, dead_bytes, gone, .. } = self.state;
        let ready = match self.given.first() {
            Some(&first) => Row::get(rows, &self.keys.key(READY, &[first]))?,
            None if ready > 0 => self.first(rows, READY, &[], self.seen.max(gone))?.map(|(_, row)| row),
            None => None,
        };
        let aside =
            self.aside.oldest().map(|at| Row::get(rows, &self.keys.key(ASIDE, &at))).transpose()?.flatten();
        let oldest = ready.iter().chain(&aside).map(|row| now.since(row.at)).max();
        Ok(Counts { queue, waiting, bytes, oldest, dead: self.state.dead.clone(), dead_bytes, is_held })
    }

    /// A page begins behind the key that the one before has ended with.
    pub(super) fn page(
        &self,
        rows: &dyn Rows,
        which: Which,
        after: Option<Bytes>,
        limit: usize,
        now: Timestamp,
    ) -> Result<Page> {
        let kinds: &[u8] = if which == Which::Dead { &[DEAD] } else { &[ASIDE, DELAYED, READY] };
        let (mut page, mut bytes) = (Page { entries: Vec::new(), next: after }, 0);
        for &kind in kinds {
            let prefix = self.keys.key(kind, &[]);
            let start = self.keys.key(kind, &[if kind == READY { self.state.gone } else { 0 }]);
            loop {
                let after = page.next.as_deref().unwrap_or_default().max(&start);
                let found =
                    rows.scan(&prefix, after, limit.saturating_sub(page.entries.len()).clamp(1, AT_ONCE))?;
                if found.is_empty() {
                    break;
                }
                for (key, value) in found {
                    if page.entries.len() >= limit.max(1) || bytes >= MAX_BYTES {
                        return Ok(page);
                    }
                    let row = Row::read(&value)?;
                    let (number, body) = (layout::number(&key), self.keys.body(rows, &row)?);
                    bytes += body.len();
                    let Row { id, at, history, reason, .. } = row;
                    page.entries.push(Listed { number, id, body, age: now.since(at), history, reason });
                    page.next = Some(key);
                }
            }
        }
        Ok(Page { next: None, ..page })
    }
}
