//! Deletes expired records, continuing in the expiry index where the previous call ended.
//!
//! The front of that index holds an entry for every record that was deleted since the last vacuum. During a long
//! transaction, the server even reads their rows. A purge that always started there would get ever slower.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use einmal::Purged;
use scopeguard::ScopeGuard;
use tokio::time::Instant;
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::config::Names;
use crate::error::CallError;
use crate::pool::{Connections, Param};

/// How long after its `look_at` time an unexpired record keeps its place in the index, in microseconds.
const GRACE: i64 = 60_000_000;
/// A rescan starts at the front of the index, and finds the rows that were locked or uncommitted when the cursor passed.
/// The pause before the next one is this many times its slowest call.
const RESCAN_PAUSE: u32 = 50;
const MIN_RESCAN_PAUSE: Duration = Duration::from_secs(10);
/// A call that fails or is cancelled after this long may have met too many deleted rows.
const SLOW_CALL: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct Purger {
    statement: String,
    cursor: Mutex<Cursor>,
}

/// The progress of a *pass*, which is a series of calls that ends at the current time.
#[derive(Clone, Copy, Debug, Default)]
struct Cursor {
    /// The `look_at` time at which the next call starts. `None` is [`GRACE`] ago.
    start: Option<i64>,
    /// Where the next pass starts, because this one may have left unexpired records from there on.
    next_pass: Option<i64>,
    is_rescan: bool,
    rescan_at: Option<Instant>,
}

impl Cursor {
    fn postpone_rescan(&mut self, call_time: Duration) {
        let pause = call_time.saturating_mul(RESCAN_PAUSE).max(MIN_RESCAN_PAUSE);
        self.rescan_at = self.rescan_at.max(Instant::now().checked_add(pause));
    }

    fn advance(&mut self, reached: i64, now: i64, has_more: bool) {
        let recent = now.saturating_sub(GRACE);
        if reached >= recent {
            self.next_pass.get_or_insert(recent);
        }
        self.start = if has_more { Some(reached) } else { self.next_pass.take() };
        self.is_rescan &= has_more;
    }
}

impl Purger {
    pub(crate) fn new(names: &Names) -> Self {
        Self {
            statement: names.render(&format!("SELECT * FROM @@purge_from($1, $2, {GRACE})")),
            cursor: Mutex::default(),
        }
    }

    fn cursor(&self) -> MutexGuard<'_, Cursor> {
        self.cursor.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) async fn purge(&self, connections: &Connections, limit: i32) -> Result<Purged, CallError> {
        // Concurrent calls work on copies. Each copy is valid, so it does not matter which is stored last.
        let mut cursor = *self.cursor();
        let began = Instant::now();
        // After a timeout, the same call would time out again. So a rescan is abandoned, and any other call goes on with
        // the records that expire now.
        let mut fallback = Cursor::default();
        if !cursor.is_rescan && cursor.rescan_at.is_none_or(|at| at <= began) {
            fallback = cursor;
            cursor = Cursor { start: Some(i64::MIN), is_rescan: true, ..Cursor::default() };
        }
        let on_failure = scopeguard::guard((), |()| {
            if began.elapsed() >= SLOW_CALL.min(connections.timeout) {
                fallback.postpone_rescan(began.elapsed().min(2 * SLOW_CALL));
                *self.cursor() = fallback;
            }
        });
        let params: [Param<'_>; 2] = [(&limit, Type::INT4), (&cursor.start, Type::INT8)];
        let rows = connections.query(&self.statement, &params).await?;
        ScopeGuard::into_inner(on_failure);
        if cursor.is_rescan {
            cursor.postpone_rescan(began.elapsed());
        }
        let purged = purged(&rows);
        cursor.advance(integer(&rows, 2), integer(&rows, 3), purged.more);
        *self.cursor() = cursor;
        Ok(purged)
    }
}

fn integer(rows: &[Row], column: usize) -> i64 {
    rows.first().and_then(|row| row.try_get(column).ok()).unwrap_or(0)
}

fn purged(rows: &[Row]) -> Purged {
    let more = rows.first().is_some_and(|row| row.try_get(1).unwrap_or(false));
    Purged { removed: u64::try_from(integer(rows, 0)).unwrap_or(0), more }
}
