//! Adapts the fill factor of `records` to the way in which its rows are written.
//!
//! A batch of claims needs half of each page for HOT updates, whereas rows that are written once would leave that half
//! empty. No single value suits both, so the server's statistics decide. The change affects only later inserts, and its
//! lock blocks neither readers nor writers.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

use crate::config::Names;
use crate::error::CallError;
use crate::pool::Connections;

/// The two values that Einmal sets. Any other value, including 100, is an administrator's choice and is left alone.
const SPARSE: &str = "fillfactor=50";
const DENSE: &str = "fillfactor=99";

/// The minimum number of inserts on which a decision is based.
const SAMPLE: i64 = 1000;

const READ: &str =
    "SELECT pg_stat_get_tuples_inserted(c.oid), pg_stat_get_tuples_updated(c.oid), c.reloptions,
    pg_has_role(c.relowner, 'USAGE') FROM pg_class c WHERE c.oid = '@@records'::regclass";

#[derive(Debug)]
pub(crate) struct FillFactor {
    names: Names,
    /// Whether this process uses single writes. A burst of enqueued jobs also has no updates, but they follow later.
    may_be_dense: AtomicBool,
    has_logged: AtomicBool,
    /// The table's numbers of inserts and updates when the current sample began.
    sample_start: Mutex<Option<(i64, i64)>>,
}

impl FillFactor {
    pub(crate) fn new(names: &Names) -> Self {
        Self {
            names: names.clone(),
            may_be_dense: AtomicBool::new(false),
            has_logged: AtomicBool::new(false),
            sample_start: Mutex::default(),
        }
    }

    pub(crate) fn allow_dense_pages(&self) {
        self.may_be_dense.store(true, Ordering::Relaxed);
    }

    pub(crate) async fn adapt(&self, connections: &Connections) -> Result<(), CallError> {
        let rows = connections.query(&self.names.render(READ), &[]).await?;
        let Some(row) = rows.first() else { return Ok(()) };
        let options: Vec<&str> = row.try_get(2).unwrap_or_default();
        let wanted = match self.updated_percent(row.try_get(0).unwrap_or(0), row.try_get(1).unwrap_or(0)) {
            Some(..10) if options.contains(&SPARSE) && self.may_be_dense.load(Ordering::Relaxed) => DENSE,
            Some(30..) if options.contains(&DENSE) => SPARSE,
            _ => return Ok(()),
        };
        let sql = self.names.render(&format!("ALTER TABLE @@records SET ({wanted})"));
        if row.try_get(3).unwrap_or(false) {
            // If a vacuum holds the lock, the next sample tries again.
            connections.query(&format!("DO $$ BEGIN SET LOCAL lock_timeout = '10ms'; {sql}; EXCEPTION WHEN lock_not_available THEN NULL; END $$"), &[]).await?;
            tracing::debug!(sql, "requested another fill factor for the records");
        } else if !self.has_logged.swap(true, Ordering::Relaxed) {
            tracing::info!("the fill factor does not suit the workload: have the table's owner run `{sql}`");
        }
        Ok(())
    }

    /// Returns the updates per 100 inserts if the sample is complete, and begins the next sample.
    fn updated_percent(&self, inserts: i64, updates: i64) -> Option<i64> {
        let mut start = self.sample_start.lock().unwrap_or_else(PoisonError::into_inner);
        let sample = start.map(|start| (inserts - start.0, updates - start.1));
        if let Some((0..SAMPLE, 0..)) = sample {
            return None;
        }
        *start = Some((inserts, updates));
        // A negative difference means that the statistics were reset.
        let Some((inserts @ SAMPLE.., updates @ 0..)) = sample else { return None };
        Some(updates.saturating_mul(100) / inserts)
    }
}
