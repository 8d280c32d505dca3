//! The relays' reports of their deliveries in flight. Like the workers' reports, they are written only while an
//! operator is watching.

use std::collections::HashSet;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::user_queue;
use crate::error::StoreError;
use crate::operator::workers::{MAX_REPORT_AGE, POLL_INTERVAL};
use crate::operator::{Operator, Result};
use crate::store::queue::{History, QueueName};
use crate::store::system_tables::{Table, find};

const REPORTS: Table<Report> = Table::new("deliveries");

/// An entry's number and the count of its earlier attempts. The count outdates a report as soon as a failure is stored.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Attempt(u64, u32);

impl Attempt {
    pub(crate) const fn new(number: u64, history: &History) -> Self {
        Self(number, history.failures.saturating_add(history.postponed))
    }
}

#[derive(Serialize, Deserialize)]
struct Report {
    /// A random number by which a relay finds its earlier reports.
    reporter: u32,
    queue: QueueName,
    attempts: Vec<Attempt>,
}

impl Operator {
    /// Asks relays to report their deliveries, so that [`entries`](Self::entries) shows outbox messages as running.
    ///
    /// As with [`workers`](Self::workers), the request lasts for 30 seconds, and the first call takes two seconds. It
    /// does nothing for a read-only user, or if no relay holds `queue`. Relays of version 0.1.1 don't respond.
    ///
    /// # Examples
    ///
    /// ```
    /// use einmal::operator::{EntryState, Operator, OperatorError};
    ///
    /// # async fn show(operator: Operator) -> Result<(), OperatorError> {
    /// operator.watch_deliveries("webhooks").await?;
    /// println!("{:?}", operator.entries("webhooks", Some(EntryState::Running), None, 50).await?);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// When the store can't be read, or the queue's name is invalid.
    pub async fn watch_deliveries(&self, queue: &str) -> Result<()> {
        let queue = user_queue(queue)?;
        if self.read_entries(&queue, &mut None, 1).await?.iter().any(|stored| stored.key.is_none())
            && self.is_queue_held(&queue).await?
            && let Some(age) = self.request_reports().await?
        {
            self.store.clock.sleep((2 * POLL_INTERVAL).saturating_sub(age)).await;
        }
        Ok(())
    }

    pub(super) async fn is_queue_held(&self, queue: &QueueName) -> Result<bool> {
        Ok(find(&self.store.all_counts().await?, queue).is_some_and(|counts| counts.is_held))
    }

    pub(super) async fn deliveries_in_flight(&self, queue: &QueueName) -> Result<HashSet<Attempt>> {
        let rows = REPORTS.read(&self.store).await?;
        let reports = rows.into_iter().filter(|row| row.age < MAX_REPORT_AGE).filter_map(|row| row.value);
        Ok(reports.filter(|report| report.queue == *queue).flat_map(|report| report.attempts).collect())
    }

    /// Reports each update of a relay's deliveries. An idle relay neither reads nor writes.
    pub(crate) async fn report_deliveries(
        &self,
        queue: &QueueName,
        mut updates: watch::Receiver<Vec<Attempt>>,
    ) {
        let (reporter, mut is_stored) = (rand::random(), false);
        while updates.changed().await.is_ok() {
            let attempts = updates.borrow_and_update().clone();
            if is_stored || !attempts.is_empty() {
                match self
                    .replace_report(&Report { reporter, queue: queue.clone(), attempts }, is_stored)
                    .await
                {
                    Ok(is_stored_now) => is_stored = is_stored_now,
                    Err(error) => tracing::debug!(%error, "the relay's deliveries can't be reported"),
                }
                // With short leases, updates are much more frequent than operators need.
                self.store.clock.sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Removes outdated reports, and returns whether it has stored `report`.
    async fn replace_report(&self, report: &Report, has_previous: bool) -> Result<bool, StoreError> {
        let is_wanted = !report.attempts.is_empty() && self.is_watched().await?;
        if is_wanted || has_previous {
            let rows = REPORTS.read(&self.store).await?;
            if is_wanted {
                REPORTS.append(&self.store, report).await?;
            }
            let is_own = |other: &Report| other.reporter == report.reporter;
            let outdated =
                rows.iter().filter(|row| row.age >= MAX_REPORT_AGE || row.value.as_ref().is_some_and(is_own));
            let numbers: Vec<_> = outdated.map(|row| row.number).collect();
            REPORTS.remove(&self.store, &numbers).await?;
        }
        Ok(is_wanted)
    }
}
