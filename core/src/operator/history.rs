//! What the workers of each scope did in the last hour and day, for charts.
//!
//! A busy worker appends an [`Increment`] about once a minute, and an idle worker writes nothing. Whichever worker
//! finds old rows replaces them with a [`Snapshot`]. That needs no lock: a snapshot names the last row that it
//! includes, and readers use only the snapshot that includes the most rows.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::erase::Redaction;
use super::{Operator, Report, Result};
use crate::clock::Timestamp;
use crate::error::StoreError;
use crate::message::id::Scope;
use crate::store::system_tables::{Row, Table};

pub(crate) const HISTORY: Table<HistoryRow> = Table::new("history");

/// The time that a chart covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Period {
    /// The last hour, in steps of one minute.
    Hour,
    /// The last day, in steps of 15 minutes.
    Day,
}

impl Period {
    /// Returns the time that one point covers.
    #[must_use]
    pub const fn step(self) -> Duration {
        Duration::from_secs(60 * self.step_minutes())
    }

    const fn step_minutes(self) -> u64 {
        match self {
            Self::Hour => 1,
            Self::Day => 15,
        }
    }

    pub(crate) const fn minutes(self) -> u64 {
        match self {
            Self::Hour => 60,
            Self::Day => 24 * 60,
        }
    }

    pub(crate) const fn step_start(self, minute: u64) -> u64 {
        minute - minute % self.step_minutes()
    }

    fn points(self, series: &Series, now: u64) -> Vec<ActivityPoint> {
        let step = self.step_minutes();
        let point = |start: u64| {
            let mut sum = Tally::default();
            series.range(start..start + step).for_each(|(_, tally)| sum.add(*tally));
            let Tally { done, duplicates, failed_attempts, dead_lettered } = sum;
            let at = Timestamp::MIN.after(Duration::from_secs(60 * start));
            ActivityPoint { at, done, duplicates, failed_attempts, dead_lettered }
        };
        let steps_back = (0..self.minutes() / step).rev();
        steps_back.filter_map(|back| self.step_start(now).checked_sub(back * step)).map(point).collect()
    }
}

/// What the workers of one scope did during a [`Period`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Activity {
    /// The scope.
    pub scope: Scope,
    /// One point for each step, oldest first. The last step has not ended yet.
    pub points: Vec<ActivityPoint>,
}

/// The counts of one step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct ActivityPoint {
    /// The start of the step.
    pub at: Timestamp,
    /// The number of successful runs.
    pub done: u64,
    /// The number of duplicates.
    pub duplicates: u64,
    /// The number of runs that failed, including those that were retried.
    pub failed_attempts: u64,
    /// The number of new dead letters.
    pub dead_lettered: u64,
}

/// The counts of an [`ActivityPoint`]. They are stored as an array.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "[u64; 4]", into = "[u64; 4]")]
pub(crate) struct Tally {
    pub(crate) done: u64,
    pub(crate) duplicates: u64,
    pub(crate) failed_attempts: u64,
    pub(crate) dead_lettered: u64,
}

impl Tally {
    pub(crate) const fn add(&mut self, other: Self) {
        self.done = self.done.saturating_add(other.done);
        self.duplicates = self.duplicates.saturating_add(other.duplicates);
        self.failed_attempts = self.failed_attempts.saturating_add(other.failed_attempts);
        self.dead_lettered = self.dead_lettered.saturating_add(other.dead_lettered);
    }

    /// Returns how much each count has grown since `earlier`.
    pub(crate) const fn since(self, earlier: Self) -> Self {
        Self {
            done: self.done.saturating_sub(earlier.done),
            duplicates: self.duplicates.saturating_sub(earlier.duplicates),
            failed_attempts: self.failed_attempts.saturating_sub(earlier.failed_attempts),
            dead_lettered: self.dead_lettered.saturating_sub(earlier.dead_lettered),
        }
    }
}

impl From<[u64; 4]> for Tally {
    fn from([done, duplicates, failed_attempts, dead_lettered]: [u64; 4]) -> Self {
        Self { done, duplicates, failed_attempts, dead_lettered }
    }
}

impl From<Tally> for [u64; 4] {
    fn from(Tally { done, duplicates, failed_attempts, dead_lettered }: Tally) -> Self {
        [done, duplicates, failed_attempts, dead_lettered]
    }
}

/// Counts by the minute since the Unix epoch.
pub(crate) type Series = BTreeMap<u64, Tally>;

pub(crate) const fn to_minute(time: Timestamp) -> u64 {
    time.since(Timestamp::MIN).as_secs() / 60
}

/// What one worker did since its previous increment. It keeps its ID and grows until the store has confirmed it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Increment {
    id: u64,
    pub(crate) series: Series,
}

impl Increment {
    /// Creates an empty increment with a random ID.
    pub(crate) fn new() -> Self {
        Self { id: rand::random(), series: Series::new() }
    }
}

/// The sum of all rows up to the number `last_row`.
#[derive(Serialize, Deserialize)]
pub(crate) struct Snapshot {
    pub(crate) last_row: u64,
    pub(crate) scopes: Vec<(Scope, Series)>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum HistoryRow {
    /// The report of a running worker, with its increment.
    Running(Report),
    /// The same, for a worker that has shut down.
    Stopped(Report),
    Snapshot(Snapshot),
}

pub(crate) fn latest_snapshot(rows: &[Row<HistoryRow>]) -> Option<&Snapshot> {
    let snapshots = rows.iter().filter_map(|row| match &row.value {
        Some(HistoryRow::Snapshot(snapshot)) => Some(snapshot),
        _ => None,
    });
    snapshots.max_by_key(|snapshot| snapshot.last_row)
}

/// Adds up the latest snapshot, the later rows up to `last_row`, and the increments in `live`.
pub(crate) fn sum(rows: &[Row<HistoryRow>], last_row: u64, live: &[Report]) -> BTreeMap<Scope, Series> {
    let snapshot = latest_snapshot(rows);
    let is_wanted = |number| number <= last_row && snapshot.is_none_or(|snapshot| number > snapshot.last_row);
    let stored = rows.iter().filter(|row| is_wanted(row.number)).filter_map(|row| match &row.value {
        Some(HistoryRow::Running(report) | HistoryRow::Stopped(report)) => Some(report),
        _ => None,
    });
    // An increment can be reported several times while it grows, so only its latest version counts.
    let mut distinct = BTreeMap::new();
    for report in stored.chain(live) {
        let Some(Increment { id, series }) = &report.increment else { continue };
        for (minute, tally) in series {
            let key = (&report.scope, *id, *minute);
            let latest = distinct.entry(key).or_insert(*tally);
            // No count ever decreases, so the later version is the greater one, whichever field differs first.
            if *tally > *latest {
                *latest = *tally;
            }
        }
    }
    let mut scopes: BTreeMap<Scope, Series> =
        snapshot.iter().flat_map(|snapshot| snapshot.scopes.clone()).collect();
    for ((scope, _, minute), tally) in distinct {
        let series = scopes.entry(scope.clone()).or_default();
        series.entry(minute).or_default().add(tally);
    }
    scopes
}

impl Operator {
    /// Returns the activity of each scope whose workers processed messages during `period`, sorted by scope.
    ///
    /// Workers record it even if nobody is watching. It is up to a minute behind, unless somebody is calling
    /// [`workers`](Self::workers). A worker that is killed loses its last minute.
    ///
    /// # Examples
    ///
    /// ```
    /// use einmal::operator::{Operator, OperatorError, Period};
    ///
    /// # async fn print(operator: Operator) -> Result<(), OperatorError> {
    /// for activity in operator.activity(Period::Hour).await? {
    ///     let failed: u64 = activity.points.iter().map(|point| point.failed_attempts).sum();
    ///     println!("{}: {failed} failed attempts", activity.scope);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// When the store fails.
    pub async fn activity(&self, period: Period) -> Result<Vec<Activity>> {
        // In this order, an increment that is stored in between is not missed.
        let live = self.live_reports().await?;
        let rows = HISTORY.read(&self.store).await?;
        let now = to_minute(self.now());
        let activity = |(scope, series): (Scope, Series)| {
            let points = period.points(&series, now);
            series.range(to_minute(points.first()?.at)..).next().map(|_| Activity { scope, points })
        };
        Ok(sum(&rows, u64::MAX, &live).into_iter().filter_map(activity).collect())
    }

    /// Returns the reports that running workers have stored with their increments, oldest first.
    pub(crate) async fn recorded_reports(&self) -> Result<Vec<Row<Report>>, StoreError> {
        let mut reports = Vec::new();
        for Row { number, age, value } in HISTORY.read(&self.store).await? {
            match value {
                Some(HistoryRow::Running(report)) => reports.push(Row { number, age, value: Some(report) }),
                Some(HistoryRow::Stopped(stopped)) => {
                    reports.retain(|row| {
                        row.value.as_ref().is_some_and(|report| report.worker != stopped.worker)
                    });
                }
                _ => {}
            }
        }
        Ok(reports)
    }

    /// Removes the errors from the stored reports that mention erased data. Their counts remain.
    pub(super) async fn redact_history(&self, redaction: &mut Redaction<'_>) -> Result<(), StoreError> {
        let rows = HISTORY.read(&self.store).await?;
        let compacted = latest_snapshot(&rows).map(|snapshot| snapshot.last_row);
        for Row { number, value, .. } in rows {
            if let Some(HistoryRow::Running(report) | HistoryRow::Stopped(report)) = value
                && redaction.is_in_report(&report)
                && redaction.count_log_entry()
            {
                let increment = report.increment.filter(|_| Some(number) > compacted);
                let counts_only = Report { increment, ..Report::new(report.scope) };
                HISTORY.replace(&self.store, number, &HistoryRow::Stopped(counts_only)).await?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tally_is_stored_as_an_array() {
        let tally = Tally { done: 1, duplicates: 2, failed_attempts: 3, dead_lettered: 4 };
        assert_eq!(serde_json::to_string(&tally).unwrap(), "[1,2,3,4]");
        assert_eq!(serde_json::from_str::<Tally>("[1,2,3,4]").unwrap(), tally);
    }
}
