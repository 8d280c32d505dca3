//! Finds a delayed entry by its number, and ends its delay.

use std::time::Duration;

use bytes::Bytes;

use super::super::Result;
use super::super::layout::{self, DELAYED, Row, Rows};
use super::{MAX_ROWS_PER_STEP, QueueLists};
use crate::clock::Timestamp;
use crate::store::queue::{DelayEnd, EndDelayRequest, History};

/// If an entry was listed longer ago than this, the whole list is searched.
const MAX_HINT_AGE: Duration = Duration::from_secs(10);

impl QueueLists {
    fn find_delayed(
        &self,
        rows: &dyn Rows,
        request: &EndDelayRequest,
        now: Timestamp,
    ) -> Result<Option<(Bytes, Row)>> {
        let hint = request.remaining.checked_sub(MAX_HINT_AGE).map(|delay| now.after(delay).as_micros());
        let prefix = self.keys.key(DELAYED, &[]);
        for due in hint.into_iter().chain(self.next_due.map(|[due, _]| due)) {
            let mut after = Some(Bytes::from(self.keys.key(DELAYED, &[due, 0])));
            while let Some(start) = after.take() {
                for (key, value) in rows.scan(&prefix, &start, MAX_ROWS_PER_STEP)? {
                    if layout::number(&key) == request.number {
                        return Ok(Some((key, Row::read(&value)?)));
                    }
                    after = Some(key);
                }
            }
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
