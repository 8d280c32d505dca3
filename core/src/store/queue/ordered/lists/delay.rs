//! Finds a delayed entry by its number, and ends its delay.

use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;

use super::super::Result;
use super::super::layout::{DELAYED, Row, Rows};
use super::QueueLists;
use crate::clock::Timestamp;
use crate::store::queue::{DelayEnd, EndDelayRequest, History};

/// How long ago an entry may have been listed. Each is tried in turn, and the last one searches the whole list.
const HINT_AGES: [Duration; 3] = [Duration::from_millis(100), Duration::from_secs(10), Duration::MAX];

impl QueueLists {
    fn find_delayed(
        &self,
        rows: &dyn Rows,
        request: &EndDelayRequest,
        now: Timestamp,
    ) -> Result<Option<(Bytes, Row)>> {
        let Some([first_due, _]) = self.next_due else { return Ok(None) };
        let expected = now.after(request.remaining).as_micros();
        for age in HINT_AGES {
            let age = u64::try_from(age.as_micros()).unwrap_or(u64::MAX);
            let dues = expected.saturating_sub(age).max(first_due)..=expected.saturating_add(age);
            if let Some(found) = self.find_due_in(rows, dues, request.number)? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// Skips the entries that share a due time, because a key follows from its time and number.
    fn find_due_in(
        &self,
        rows: &dyn Rows,
        dues: RangeInclusive<u64>,
        number: u64,
    ) -> Result<Option<(Bytes, Row)>> {
        let mut after = self.keys.key(DELAYED, &[*dues.start(), 0]);
        while let Some([due, _]) = self.delayed_after(rows, &after)?.filter(|[due, _]| dues.contains(due)) {
            let key = self.keys.key(DELAYED, &[due, number]);
            if let Some(row) = Row::get(rows, &key)? {
                return Ok(Some((key.into(), row)));
            }
            after = self.keys.key(DELAYED, &[due, u64::MAX]);
        }
        Ok(None)
    }

    pub(crate) fn end_delay(
        &mut self,
        rows: &mut dyn Rows,
        request: EndDelayRequest,
        now: Timestamp,
    ) -> Result<bool> {
        let found = self.find_delayed(rows, &request, now)?.filter(|(_, row)| !row.has_note);
        let Some((key, mut row)) = found else { return Ok(false) };
        self.remove_delayed(rows, key.to_vec())?;
        self.unindex(rows, request.number, &row);
        row.at = row.at.min(now);
        match request.end {
            DelayEnd::Due => self.put_delayed(rows, request.number, &row)?,
            DelayEnd::Remove => {
                self.subtract_waiting(row.len);
                self.keys.remove_body(rows, &row);
            }
            DelayEnd::DeadLetter(reason) => {
                self.subtract_waiting(row.len);
                self.put_dead(rows, request.number, row, reason, History::default())?;
            }
        }
        Ok(true)
    }
}
