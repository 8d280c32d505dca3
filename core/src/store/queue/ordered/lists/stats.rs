//! Counts and pages of one queue.

use bytes::Bytes;

use super::super::Result;
use super::super::layout::{self, BLOCKED, DEAD, DELAYED, READY, Row, Rows, QueueCounters};
use super::{MAX_ROWS_PER_STEP, QueueLists};
use crate::clock::Timestamp;
use crate::store::queue::{Counts, Listed, MAX_BYTES, Page, QueueName, Which};

impl QueueLists {
    pub(crate) fn is_empty(&self) -> bool {
        self.counters.waiting == 0 && self.counters.dead.is_empty()
    }

    pub(crate) fn counts(
        &self,
        rows: &dyn Rows,
        queue: QueueName,
        is_held: bool,
        now: Timestamp,
    ) -> Result<Counts> {
        let QueueCounters { ready, waiting, bytes, dead_bytes, ready_floor, .. } = self.counters;
        let ready = match self.handed_out.keys().next() {
            Some(&first) => Row::get(rows, &self.keys.key(READY, &[first]))?,
            None if ready > 0 => self.first(rows, READY, &[], self.seen.max(ready_floor))?.map(|(_, row)| row),
            None => None,
        };
        let blocked =
            self.blocked.oldest().map(|at| Row::get(rows, &self.keys.key(BLOCKED, &at))).transpose()?.flatten();
        let oldest = ready.iter().chain(&blocked).map(|row| now.since(row.at)).max();
        Ok(Counts { queue, waiting, bytes, oldest, dead: self.counters.dead.clone(), dead_bytes, is_held })
    }

    /// Returns one page of entries. The cursor `after` is the last key of the previous page.
    pub(crate) fn page(
        &self,
        rows: &dyn Rows,
        which: Which,
        after: Option<Bytes>,
        limit: usize,
        now: Timestamp,
    ) -> Result<Page> {
        let kinds: &[u8] = if which == Which::Dead { &[DEAD] } else { &[BLOCKED, DELAYED, READY] };
        let (mut page, mut bytes) = (Page { entries: Vec::new(), next: after }, 0);
        for &kind in kinds {
            let prefix = self.keys.key(kind, &[]);
            let start = self.keys.key(kind, &[if kind == READY { self.counters.ready_floor } else { 0 }]);
            loop {
                let after = page.next.as_deref().unwrap_or_default().max(&start);
                let found =
                    rows.scan(&prefix, after, limit.saturating_sub(page.entries.len()).clamp(1, MAX_ROWS_PER_STEP))?;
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
