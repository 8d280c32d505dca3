//! Makes blocked keys due before their time, or ahead of others.

use super::super::Result;
use super::super::blocked::BlockedKey;
use super::super::layout::Rows;
use super::QueueLists;
use crate::clock::Timestamp;
use crate::store::queue::Wake;

/// The number of postponed keys after which [`Wake::Soonest`] stops. The next call does not read them again.
const MAX_LEFT_OUT: usize = 10_000;

impl QueueLists {
    pub(crate) fn wake(&mut self, rows: &mut dyn Rows, keys: &Wake, now: Timestamp) -> Result<u64> {
        let mut woken = 0;
        let mut left_out = 0;
        let wakes_postponed = matches!(keys, Wake::Keys(_));
        match keys {
            Wake::Soonest(limit) => {
                while woken < *limit
                    && left_out < MAX_LEFT_OUT
                    && let Some(order) = self.blocked.pop_wake_candidate(now)
                {
                    if self.wake_key(rows, order, wakes_postponed, now)? {
                        woken += 1;
                    } else {
                        left_out += 1;
                    }
                }
            }
            Wake::Failed(orders) | Wake::Keys(orders) => {
                for order in orders {
                    woken += usize::from(self.wake_key(rows, *order, wakes_postponed, now)?);
                }
            }
        }
        Ok(woken as u64)
    }

    pub(crate) fn prioritize(&mut self, orders: &[u64], now: Timestamp) {
        orders.iter().for_each(|order| self.blocked.prioritize(*order, now));
    }

    fn wake_key(
        &mut self,
        rows: &mut dyn Rows,
        order: u64,
        wakes_postponed: bool,
        now: Timestamp,
    ) -> Result<bool> {
        let Some(key) = self.blocked.get(order).filter(|key| now < key.until) else { return Ok(false) };
        if !wakes_postponed && self.blocked_row(rows, order, key.first)?.history.postponed > 0 {
            return Ok(false);
        }
        self.blocked.set(rows, &self.keys, order, BlockedKey { until: now, ..key }).map(|()| true)
    }
}
