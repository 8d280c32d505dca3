//! One queue, stored as four lists: delayed entries, ready entries, blocked entries and dead letters. This file moves
//! entries between the lists, and reports on their contents.

mod amend;
mod by_id;
mod delay;
mod first_entries;
mod numbers;
mod take;
mod wake;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use super::blocked::{BlockedKey, BlockedKeys};
use super::layout::{self, BLOCKED, DEAD, DELAYED, InlineEntry, KeyBuilder, QueueCounters, READY, Row, Rows};
use super::{Result, note};
use crate::clock::Timestamp;
use crate::store::queue::{
    Counts, Entry, EntryLocation, Handover, History, ListKind, Listed, MAX_BYTES, Page, Progress, QueueName,
    Verdict,
};

/// When a delayed entry of a queue that nobody holds begins to count for [`Counts::oldest`].
const OVERDUE_AFTER: Duration = Duration::from_secs(60);
/// The maximum number of rows that one scan reads, and that one `take` moves between lists.
const MAX_ROWS_PER_STEP: usize = 1024;

/// A ready entry that `take` has returned.
#[derive(Clone, Debug)]
struct HandedOut {
    order: u64,
    inline: Option<InlineEntry>,
}

#[derive(Clone, Debug)]
pub(super) struct QueueLists {
    keys: KeyBuilder,
    counters: QueueCounters,
    /// Whether `counters` is unchanged since it was last written.
    is_saved: bool,
    /// The ready entries that `take` has returned, by number. An entry with an inline body can be removed without
    /// reading its row; with a large backlog, that read would cost a third of the relay's throughput.
    handed_out: BTreeMap<u64, HandedOut>,
    /// The highest entry number that `take` has read. All ready entries that are not in `handed_out` have higher
    /// numbers.
    last_seen_number: u64,
    /// The due time and the number of the earliest delayed entry.
    next_due: Option<[u64; 2]>,
    blocked: BlockedKeys,
    /// Whether ready entries get the larger half of the next `take_in_order`. Otherwise, due keys would starve them
    /// while a worker takes one run at a time.
    is_turn_of_ready: bool,
    /// Whether the next run of a blocked key is a retry or a backlog, if both are due.
    is_turn_of_retry: bool,
}

impl QueueLists {
    pub(super) fn new(queue: &QueueName) -> Self {
        Self {
            keys: KeyBuilder::new(queue),
            counters: Default::default(),
            is_saved: true,
            handed_out: Default::default(),
            last_seen_number: 0,
            next_due: None,
            blocked: Default::default(),
            is_turn_of_ready: false,
            is_turn_of_retry: false,
        }
    }

    #[cfg(any(feature = "sled", feature = "fjall"))]
    pub(super) fn open(rows: &dyn Rows, queue: &QueueName, counters: QueueCounters) -> Result<Self> {
        let mut lists = Self { last_seen_number: counters.ready_floor, counters, ..Self::new(queue) };
        if lists.counters.waiting > lists.counters.ready {
            for (order, blocked_key) in layout::all(rows, &lists.keys.key(layout::BLOCKED_KEY, &[]))? {
                lists.blocked.update_indexes(layout::number(&order), Some(layout::decode(&blocked_key)?));
            }
            lists.next_due = lists.delayed_after(rows, &[])?;
        }
        Ok(lists)
    }

    pub(super) fn save(&mut self, rows: &mut dyn Rows, queue: &QueueName) -> Result<()> {
        if !std::mem::replace(&mut self.is_saved, true) {
            let default_floor =
                if self.counters.ready == 0 { self.counters.last } else { self.last_seen_number };
            self.counters.ready_floor =
                self.handed_out.keys().next().map_or(default_floor, |first| first - 1);
            rows.set(layout::counters_key(queue), Some(self.counters.encode()?));
        }
        Ok(())
    }

    const fn counters_mut(&mut self) -> &mut QueueCounters {
        self.is_saved = false;
        &mut self.counters
    }

    const fn next_number(&mut self) -> u64 {
        self.counters_mut().last += 1;
        self.counters.last
    }

    pub(super) fn skip_numbers_of(&mut self, other: &Self) {
        self.counters_mut().last = self.counters.last.max(other.counters.last);
    }

    pub(super) fn push(
        &mut self,
        rows: &mut dyn Rows,
        entry: &Entry,
        has_note: bool,
        now: Timestamp,
    ) -> Result<()> {
        let (number, row) = self.new_row(rows, entry, has_note, now.after(entry.delay))?;
        self.put_ready_or_delayed(rows, number, &row, now)
    }

    pub(super) fn push_blocked(
        &mut self,
        rows: &mut dyn Rows,
        handover: &Handover,
        now: Timestamp,
    ) -> Result<()> {
        let has_note = true;
        let (number, mut row) = self.new_row(rows, &handover.request.entry, has_note, now)?;
        row.history.clone_from(&handover.history);
        let until = self.blocked.get(row.order).map_or(now.after(handover.delay), |key| key.until);
        self.put_blocked(rows, number, &row, until)
    }

    /// Counts a new entry as waiting, and returns its number and its row, which the caller must add to a list.
    fn new_row<'a>(
        &mut self,
        rows: &mut dyn Rows,
        entry: &'a Entry,
        has_note: bool,
        due: Timestamp,
    ) -> Result<(u64, Row<&'a [u8]>)> {
        let number = self.next_number();
        let mut row = self.keys.row(rows, entry, number, due);
        row.has_note = has_note;
        self.counters.waiting += 1;
        self.counters.bytes += row.len;
        if has_note {
            note::write(rows, entry.id, &Progress::default(), [due.as_micros(), number, entry.order])?;
        }
        Ok((number, row))
    }

    pub(super) const fn blocked(&self) -> &BlockedKeys {
        &self.blocked
    }

    fn ready_row(&self, rows: &dyn Rows, number: u64) -> Result<Row> {
        Row::get(rows, &self.keys.key(READY, &[number]))?.ok_or_else(layout::undecodable_error)
    }

    fn blocked_row(&self, rows: &dyn Rows, order: u64, number: u64) -> Result<Row> {
        Row::get(rows, &self.keys.key(BLOCKED, &[order, number]))?.ok_or_else(layout::undecodable_error)
    }

    fn put_ready_or_delayed(
        &mut self,
        rows: &mut dyn Rows,
        number: u64,
        row: &Row<impl AsRef<[u8]>>,
        now: Timestamp,
    ) -> Result<()> {
        if row.at == now {
            return self.put_ready(rows, number, row);
        }
        self.put_delayed(rows, number, row)
    }

    fn remove_delayed(&mut self, rows: &mut dyn Rows, key: Vec<u8>) -> Result<()> {
        if self.next_due.is_some_and(|[_, next]| next == layout::number(&key)) {
            self.next_due = self.delayed_after(rows, &key)?;
        }
        rows.set(key, None);
        Ok(())
    }

    fn put_delayed(&mut self, rows: &mut dyn Rows, number: u64, row: &Row<impl AsRef<[u8]>>) -> Result<()> {
        let at = [row.at.as_micros(), number];
        self.next_due = Some(self.next_due.map_or(at, |next| next.min(at)));
        self.index(rows, number, row)?;
        row.put(rows, self.keys.key(DELAYED, &at))
    }

    fn put_ready(&mut self, rows: &mut dyn Rows, number: u64, row: &Row<impl AsRef<[u8]>>) -> Result<()> {
        self.counters_mut().ready += 1;
        self.index(rows, number, row)?;
        row.put(rows, self.keys.key(READY, &[number]))
    }

    fn remove_ready(&mut self, rows: &mut dyn Rows, number: u64) {
        self.counters_mut().ready = self.counters.ready.saturating_sub(1);
        self.handed_out.remove(&number);
        rows.set(self.keys.key(READY, &[number]), None);
    }

    fn put_blocked(
        &mut self,
        rows: &mut dyn Rows,
        number: u64,
        row: &Row<impl AsRef<[u8]>>,
        until: Timestamp,
    ) -> Result<()> {
        let (first, entries) = self
            .blocked
            .get(row.order)
            .map_or((number, 0), |blocked_key| (blocked_key.first, blocked_key.entries));
        self.blocked.set(
            rows,
            &self.keys,
            row.order,
            BlockedKey { until, first: first.min(number), entries: entries + 1 },
        )?;
        row.put(rows, self.keys.key(BLOCKED, &[row.order, number]))
    }

    fn remove_blocked(&mut self, rows: &mut dyn Rows, order: u64, number: u64) -> Result<()> {
        rows.set(self.keys.key(BLOCKED, &[order, number]), None);
        let mut blocked_key = self.blocked.get(order).ok_or_else(layout::undecodable_error)?;
        blocked_key.entries = blocked_key.entries.saturating_sub(1);
        if blocked_key.entries > 0 && blocked_key.first == number {
            blocked_key.first =
                self.first(rows, BLOCKED, &[order], number)?.ok_or_else(layout::undecodable_error)?.0;
        }
        self.blocked.set(rows, &self.keys, order, blocked_key)
    }

    /// Returns the rows of one list whose numbers are above `after`. For blocked entries, `key_parts` selects the
    /// ordering key.
    fn scan(
        &self,
        rows: &dyn Rows,
        kind: u8,
        key_parts: &[u64],
        after: u64,
        limit: usize,
    ) -> Result<Vec<(u64, Row)>> {
        let prefix = self.keys.key(kind, key_parts);
        let found = rows.scan(&prefix, &[prefix.as_slice(), &after.to_be_bytes()].concat(), limit)?;
        found.iter().map(|(key, value)| Ok((layout::number(key), Row::read(value)?))).collect()
    }

    fn first(&self, rows: &dyn Rows, kind: u8, key_parts: &[u64], after: u64) -> Result<Option<(u64, Row)>> {
        Ok(self.scan(rows, kind, key_parts, after, 1)?.pop())
    }

    /// Returns the due time and the number of the first delayed entry whose key sorts after `after`.
    fn delayed_after(&self, rows: &dyn Rows, after: &[u8]) -> Result<Option<[u64; 2]>> {
        let found = rows.scan(&self.keys.key(DELAYED, &[]), after, 1)?.pop();
        found.map(|(key, value)| Ok([Row::read(&value)?.at.as_micros(), layout::number(&key)])).transpose()
    }

    fn due_delayed(&self, now: Timestamp) -> Option<[u64; 2]> {
        self.next_due.filter(|[due, _]| *due <= now.as_micros())
    }

    /// Returns the time until the next entry is due, or `None` if there are no entries.
    pub(super) fn due_in(&self, now: Timestamp) -> Option<Duration> {
        let ready = (self.counters.ready > 0).then_some(now);
        let delayed = self.next_due.map(|[due, _]| Timestamp::from_micros(due));
        [ready, delayed, self.blocked.soonest()].into_iter().flatten().min().map(|due| due.since(now))
    }

    pub(super) fn is_due(&self, now: Timestamp) -> bool {
        self.due_in(now) == Some(Duration::ZERO)
    }

    pub(super) fn finish(
        &mut self,
        rows: &mut dyn Rows,
        location: EntryLocation,
        verdict: Verdict,
        now: Timestamp,
    ) -> Result<()> {
        let EntryLocation { number, order, .. } = location;
        if let (Verdict::Done, Some(InlineEntry { len, note })) =
            (&verdict, self.handed_out.get(&number).and_then(|entry| entry.inline))
        {
            self.remove_ready(rows, number);
            self.subtract_waiting(len);
            note.into_iter().for_each(|id| rows.set(layout::note_key(id), None));
            return Ok(());
        }
        let blocked = self.blocked.get(order).map(|_| self.keys.key(BLOCKED, &[order, number]));
        let mut row = if let Some(row) = blocked.map(|key| Row::get(rows, &key)).transpose()?.flatten() {
            self.remove_blocked(rows, order, number)?;
            row
        } else if let Some(row) = Row::get(rows, &self.keys.key(READY, &[number]))? {
            self.remove_ready(rows, number);
            row
        } else {
            return Ok(());
        };
        if let Verdict::Wait { delay, history } = verdict {
            row.history = history;
            return self.put_blocked(rows, number, &row, now.after(delay));
        }
        self.subtract_waiting(row.len);
        self.unindex(rows, number, &row);
        if std::mem::take(&mut row.has_note) {
            rows.set(layout::note_key(row.id), None);
        }
        if let Verdict::Bury { reason, history } = verdict {
            return self.put_dead(rows, number, row, reason, history);
        }
        self.keys.remove_body(rows, &row);
        Ok(())
    }

    const fn subtract_waiting(&mut self, len: u64) {
        self.counters_mut().waiting = self.counters.waiting.saturating_sub(1);
        self.counters.bytes = self.counters.bytes.saturating_sub(len);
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
        *self.counters_mut().dead.entry(reason.clone()).or_default() += 1;
        self.counters.dead_bytes += row.len;
        (row.reason, row.history) = (Some(reason), history);
        self.mark_dead(rows, number, true)?;
        row.put(rows, self.keys.key(DEAD, &[number]))
    }

    /// Deletes a dead letter, or requeues it if `requeue_at` is set. Returns whether the dead letter existed.
    pub(super) fn remove_dead_letter(
        &mut self,
        rows: &mut dyn Rows,
        number: u64,
        requeue_at: Option<Timestamp>,
    ) -> Result<bool> {
        let key = self.keys.key(DEAD, &[number]);
        let Some(mut row) = Row::get(rows, &key)? else { return Ok(false) };
        rows.set(key, None);
        let reason = row.reason.take();
        let counters = self.counters_mut();
        counters.dead_bytes = counters.dead_bytes.saturating_sub(row.len);
        counters.dead.retain(|counted_reason, count| {
            if Some(counted_reason) == reason.as_ref() {
                *count = count.saturating_sub(1);
            }
            *count > 0
        });
        self.mark_dead(rows, number, false)?;
        let Some(now) = requeue_at else {
            self.keys.remove_body(rows, &row);
            return Ok(true);
        };
        self.counters.waiting += 1;
        self.counters.bytes += row.len;
        (row.at, row.history) = (now, History::default());
        let number = self.next_number();
        self.put_ready(rows, number, &row).map(|()| true)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.counters.waiting == 0 && self.counters.dead.is_empty()
    }

    pub(super) fn counts(
        &self,
        rows: &dyn Rows,
        queue: QueueName,
        is_held: bool,
        now: Timestamp,
    ) -> Result<Counts> {
        let QueueCounters { ready, waiting, bytes, dead_bytes, ready_floor, .. } = self.counters;
        let ready = match self.handed_out.keys().next() {
            Some(&first) => Row::get(rows, &self.keys.key(READY, &[first]))?,
            None if ready > 0 => {
                self.first(rows, READY, &[], self.last_seen_number.max(ready_floor))?.map(|(_, row)| row)
            }
            None => None,
        };
        let blocked = self
            .blocked
            .oldest()
            .map(|at| Row::get(rows, &self.keys.key(BLOCKED, &at)))
            .transpose()?
            .flatten();
        let overdue = self.next_due.map(|[due, _]| now.since(Timestamp::from_micros(due)));
        let overdue = overdue.filter(|age| !is_held && *age >= OVERDUE_AFTER);
        let oldest = ready.iter().chain(&blocked).map(|row| now.since(row.at)).max().max(overdue);
        Ok(Counts { queue, waiting, bytes, oldest, dead: self.counters.dead.clone(), dead_bytes, is_held })
    }

    /// Returns one page of entries, and their remaining delays. The cursor `after` is the last key of the previous page.
    pub(super) fn page(
        &self,
        rows: &dyn Rows,
        list_kind: ListKind,
        after: Option<Bytes>,
        limit: usize,
        now: Timestamp,
    ) -> Result<(Page, Vec<Duration>)> {
        let kinds: &[u8] = if list_kind == ListKind::Dead { &[DEAD] } else { &[BLOCKED, DELAYED, READY] };
        let mut page = Page { entries: Vec::new(), next: after };
        let mut delays = Vec::new();
        let mut bytes = 0;
        for &kind in kinds {
            let prefix = self.keys.key(kind, &[]);
            let start = self.keys.key(kind, &[if kind == READY { self.counters.ready_floor } else { 0 }]);
            loop {
                let after = page.next.as_deref().unwrap_or_default().max(&start);
                let found = rows.scan(
                    &prefix,
                    after,
                    limit.saturating_sub(page.entries.len()).clamp(1, MAX_ROWS_PER_STEP),
                )?;
                if found.is_empty() {
                    break;
                }
                for (key, value) in found {
                    if page.entries.len() >= limit.max(1) || bytes >= MAX_BYTES {
                        return Ok((page, delays));
                    }
                    let row = Row::read(&value)?;
                    delays.push(row.at.since(now));
                    let number = layout::number(&key);
                    let body = self.keys.body(rows, &row)?;
                    bytes += body.len();
                    let Row { id, at, history, reason, .. } = row;
                    page.entries.push(Listed { number, id, body, age: now.since(at), history, reason });
                    page.next = Some(key);
                }
            }
        }
        Ok((Page { next: None, ..page }, delays))
    }
}
