//! Reads the first entries of blocked keys, for operators and health reports.

use super::super::Result;
use super::super::layout::{Row, Rows};
use super::QueueLists;
use crate::clock::Timestamp;
use crate::store::queue::{FirstEntry, Listed, MAX_BYTES};

impl QueueLists {
    pub(crate) fn first_entries(
        &self,
        rows: &dyn Rows,
        orders: Vec<u64>,
        now: Timestamp,
    ) -> Result<Vec<Option<FirstEntry>>> {
        let mut found = Vec::new();
        let mut bytes = 0;
        for order in orders {
            let Some(key) = self.blocked.get(order) else {
                found.push(None);
                continue;
            };
            let row = self.blocked_row(rows, order, key.first)?;
            let body = self.keys.body(rows, &row)?;
            bytes += body.len();
            let Row { id, at, history, .. } = row;
            let listed = Listed { number: key.first, id, body, age: now.since(at), history, reason: None };
            found.push(Some(FirstEntry {
                listed,
                delay: key.until.since(now),
                followers: key.entries.saturating_sub(1),
            }));
            if bytes >= MAX_BYTES {
                break;
            }
        }
        Ok(found)
    }
}
