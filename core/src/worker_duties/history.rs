//! Writes the [history](crate::operator::history): `recorder` appends a worker's activity, and this file compacts the
//! old rows of all workers.

mod recorder;

use std::time::Duration;

use crate::error::StoreError;
use crate::operator::history::{HISTORY, HistoryRow, Series, Snapshot, latest_snapshot, sum, to_minute};
use crate::operator::{Operator, Period};
use crate::store::queue::ListKind;

pub(crate) use recorder::Recorder;

/// The table is compacted when its first row has reached this age.
const COMPACT_AFTER: Duration = Duration::from_secs(600);
/// Younger rows are not compacted, because a write with a lower number may still commit, or be repeated.
const MIN_COMPACTED_AGE: Duration = Duration::from_secs(120);
/// The most scopes in a snapshot. Each takes up to about 6 kB.
const MAX_SCOPES: usize = 1000;

/// Drops the minutes that no chart shows, and merges those that only the day's chart shows.
fn downsample(series: Series, now: u64) -> Series {
    let mut retained = Series::new();
    for (minute, tally) in series {
        let distance = now.abs_diff(minute);
        if distance <= Period::Day.minutes() {
            let period = if distance <= Period::Hour.minutes() { Period::Hour } else { Period::Day };
            retained.entry(period.step_start(minute)).or_default().add(tally);
        }
    }
    retained
}

/// Replaces the old rows with a snapshot, if the first row is old enough.
async fn compact(operator: &Operator) -> Result<(), StoreError> {
    let first = operator.call(operator.queue()?.list(&HISTORY.queue(), ListKind::Dead, None, 1)).await?;
    if first.entries.iter().all(|row| row.age < COMPACT_AFTER) {
        return Ok(());
    }
    let rows = HISTORY.read(&operator.store).await?;
    let old: Vec<_> =
        rows.iter().take_while(|row| row.age >= MIN_COMPACTED_AGE).map(|row| row.number).collect();
    let Some(&last_row) = old.last() else { return Ok(()) };
    if latest_snapshot(&rows).is_none_or(|snapshot| snapshot.last_row < last_row) {
        let now = to_minute(operator.now());
        let scopes =
            sum(&rows, last_row, &[]).into_iter().map(|(scope, series)| (scope, downsample(series, now)));
        let scopes = scopes.filter(|(_, series)| !series.is_empty()).take(MAX_SCOPES).collect();
        HISTORY.append(&operator.store, &HistoryRow::Snapshot(Snapshot { last_row, scopes })).await?;
    }
    HISTORY.remove(&operator.store, &old).await
}
