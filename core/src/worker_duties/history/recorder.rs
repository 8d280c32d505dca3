//! A worker's side of the history: it turns the counters of its report into increments, and stores them.

use std::time::Duration;

use super::compact;
use crate::clock::{Clock, jittered};
use crate::error::StoreError;
use crate::operator::history::{HISTORY, HistoryRow, Increment, Tally, to_minute};
use crate::operator::{Operator, Report};

const SAVE_INTERVAL: Duration = Duration::from_secs(60);
/// The most minutes that a worker retains while it can't store them.
const MAX_UNSAVED_MINUTES: usize = 60;

/// Records the activity of one worker.
pub(crate) struct Recorder {
    /// The worker's current status. Its `increment` has the activity that is not stored yet.
    pub(crate) report: Report,
    /// The report's counters at the previous sample.
    previous_totals: Tally,
    /// When the increment is to be stored, on the monotonic clock. It is `None` while there is no increment.
    save_at: Option<Duration>,
}

impl Recorder {
    pub(crate) fn new(report: Report) -> Self {
        Self { report, previous_totals: Tally::default(), save_at: None }
    }

    /// Attributes the growth of the report's counters to the current minute.
    pub(crate) fn sample(&mut self, clock: &dyn Clock) {
        let Report { done, duplicates, failed_attempts, dead_lettered, .. } = self.report;
        let totals = Tally { done, duplicates, failed_attempts, dead_lettered };
        if totals == self.previous_totals {
            return;
        }
        let growth = totals.since(self.previous_totals);
        self.previous_totals = totals;
        self.add_to_increment(to_minute(clock.wall()), growth);

        if self.save_at.is_none() {
            // The jitter keeps workers from compacting the table at the same moment.
            let delay = jittered(clock, SAVE_INTERVAL, 0.75..0.95);
            self.save_at = Some(clock.monotonic() + delay);
        }
    }

    fn add_to_increment(&mut self, minute: u64, growth: Tally) {
        let increment = self.report.increment.get_or_insert_with(Increment::new);
        increment.series.entry(minute).or_default().add(growth);
        if increment.series.len() > MAX_UNSAVED_MINUTES {
            increment.series.pop_first();
        }
    }

    /// Stores the increment if its time has come.
    pub(crate) async fn save_if_due(&mut self, operator: &Operator) -> Result<(), StoreError> {
        let now = operator.store.clock.monotonic();
        let is_due = self.save_at.is_some_and(|save_at| save_at <= now);
        if !is_due {
            return Ok(());
        }
        // If the write fails, the next attempt waits for a whole interval.
        self.save_at = Some(now + SAVE_INTERVAL);
        self.save(operator, HistoryRow::Running(self.report.clone())).await
    }

    /// Stores the increment immediately, in a row that marks the worker as stopped.
    pub(crate) async fn save_at_shutdown(&mut self, operator: &Operator) -> Result<(), StoreError> {
        self.save(operator, HistoryRow::Stopped(self.report.clone())).await
    }

    /// Appends `row`, unless the worker has been idle since its last row.
    async fn save(&mut self, operator: &Operator, row: HistoryRow) -> Result<(), StoreError> {
        if self.report.increment.is_none() {
            return Ok(());
        }
        HISTORY.append(&operator.store, &row).await?;
        self.report.increment = None;
        self.save_at = None;
        compact(operator).await
    }
}
