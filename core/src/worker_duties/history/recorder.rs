//! A worker's side of the history: it turns the counters of its report into increments, and stores them.

use std::time::Duration;

use super::compact;
use crate::clock::{Clock, jittered};
use crate::error::StoreError;
use crate::operator::history::{HISTORY, HistoryRow, Increment, Series, Tally, add, to_minute};
use crate::operator::{Operator, Report};

const SAVE_INTERVAL: Duration = Duration::from_secs(60);
/// The most minutes that a worker retains while it can't store them.
const MAX_UNSAVED_MINUTES: usize = 60;

pub(crate) struct Recorder {
    pub(crate) report: Report,
    /// The report's counters at the previous sample.
    sampled: Tally,
    save_at: Option<Duration>,
}

impl Recorder {
    pub(crate) const fn new(report: Report) -> Self {
        Self { report, sampled: [0; 4], save_at: None }
    }

    /// Attributes the growth of the report's counters to the current minute.
    pub(crate) fn sample(&mut self, clock: &dyn Clock) {
        let Report { done, duplicates, failed_attempts, dead_lettered, .. } = self.report;
        let mut growth = [done, duplicates, failed_attempts, dead_lettered];
        let previous = std::mem::replace(&mut self.sampled, growth);
        if previous == growth {
            return;
        }
        growth.iter_mut().zip(previous).for_each(|(count, previous)| *count = count.saturating_sub(previous));
        let new = || Increment { id: rand::random(), series: Series::new() };
        let series = &mut self.report.increment.get_or_insert_with(new).series;
        add(series.entry(to_minute(clock.wall())).or_default(), growth);
        if series.len() > MAX_UNSAVED_MINUTES {
            series.pop_first();
        }
        // The jitter keeps workers from compacting the table at the same moment.
        self.save_at.get_or_insert_with(|| clock.monotonic() + jittered(clock, SAVE_INTERVAL, 0.75..0.95));
    }

    pub(crate) async fn save_if_due(&mut self, operator: &Operator) -> Result<(), StoreError> {
        let now = operator.store.clock.monotonic();
        if self.save_at.is_none_or(|at| now < at) {
            return Ok(());
        }
        self.save_at = Some(now + SAVE_INTERVAL);
        self.save(operator, HistoryRow::Running).await
    }

    pub(crate) async fn save_at_shutdown(&mut self, operator: &Operator) -> Result<(), StoreError> {
        self.save(operator, HistoryRow::Stopped).await
    }

    async fn save(&mut self, operator: &Operator, row: fn(Report) -> HistoryRow) -> Result<(), StoreError> {
        if self.report.increment.is_none() {
            return Ok(());
        }
        HISTORY.append(&operator.store, &row(self.report.clone())).await?;
        (self.report.increment, self.save_at) = (None, None);
        compact(operator).await
    }
}
