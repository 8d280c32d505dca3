//! Stores a worker's status reports while an operator is watching, and removes them afterwards.

use crate::error::StoreError;
use crate::operator::Report;
use crate::operator::workers::REPORTS;
use crate::store::queue::Counts;
use crate::store::system_tables::{MAX_REPORT_AGE, REQUEST_LIFETIME, WATCHERS, find};
use crate::store::timed::TimedStore;

fn may_have_reports(counts: &[Counts]) -> bool {
    find(counts, &WATCHERS.queue()).or(find(counts, &REPORTS.queue())).is_some()
}

/// Removes the reports of a worker that has stopped, so that it no longer counts as running.
pub(crate) async fn remove_reports(
    store: &TimedStore,
    counts: &[Counts],
    worker: u32,
) -> Result<(), StoreError> {
    if !may_have_reports(counts) {
        return Ok(());
    }
    let rows = REPORTS.read(store).await?;
    let own = rows.iter().filter(|row| row.value.as_ref().is_some_and(|report| report.worker == worker));
    let numbers: Vec<_> = own.map(|row| row.number).collect();
    REPORTS.remove(store, &numbers).await
}

/// Stores `report` if an operator is watching, and otherwise removes old requests and reports.
pub(crate) async fn report_if_watched(
    store: &TimedStore,
    counts: &[Counts],
    report: &Report,
) -> Result<(), StoreError> {
    if !may_have_reports(counts) {
        return Ok(());
    }
    let watchers = WATCHERS.read(store).await?;
    if watchers.iter().any(|row| row.age < REQUEST_LIFETIME) {
        return REPORTS.append(store, report).await;
    }
    WATCHERS.remove_expired(store, &watchers, REQUEST_LIFETIME).await?;
    REPORTS.remove_expired(store, &REPORTS.read(store).await?, MAX_REPORT_AGE).await
}
