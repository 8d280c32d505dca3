//! The relays' reports of their deliveries in flight and of outages. Like the workers' reports, they are written only
//! while an operator is watching.

use std::collections::{BTreeMap, HashSet};

use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::user_queue;
use crate::error::StoreError;
use crate::operator::erase::Redaction;
use crate::operator::workers::{MAX_REPORT_AGE, POLL_INTERVAL};
use crate::operator::{Obstacle, Operator, Result};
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
    #[serde(flatten)]
    status: DeliveryStatus,
}

/// What a relay knows about one destination.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct DeliveryStatus {
    pub(crate) attempts: Vec<Attempt>,
    /// The last error, while the destination is down.
    pub(crate) outage: Option<String>,
}

impl DeliveryStatus {
    const fn is_idle(&self) -> bool {
        self.attempts.is_empty() && self.outage.is_none()
    }
}

impl Operator {
    /// Asks relays to report their deliveries, so that [`entries`](Self::entries) shows outbox messages as running.
    ///
    /// As with [`workers`](Self::workers), the request lasts for 30 seconds, and the first call takes two seconds. It
    /// does nothing for a read-only user, or if no relay holds `queue`.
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

    /// Returns the names of the destinations that are down, each with its last error.
    ///
    /// Relays report this only on request, so call [`watch_deliveries`](Self::watch_deliveries) or
    /// [`workers`](Self::workers) first.
    ///
    /// # Errors
    /// When the store can't be read.
    pub async fn destination_outages(&self) -> Result<BTreeMap<String, String>> {
        if !self.has_queue() {
            return Ok(BTreeMap::new());
        }
        let outage = |report: Report| Some((report.queue.to_string(), report.status.outage?));
        Ok(self.relay_reports().await?.into_iter().filter_map(outage).collect())
    }

    async fn relay_reports(&self) -> Result<Vec<Report>> {
        let rows = REPORTS.read(&self.store).await?;
        Ok(rows.into_iter().filter(|row| row.age < MAX_REPORT_AGE).filter_map(|row| row.value).collect())
    }

    /// Removes the reports that mention erased data. A relay that is still running would store its error again.
    pub(in crate::operator) async fn redact_outages(&self, redaction: &mut Redaction<'_>) -> Result<()> {
        for row in REPORTS.read(&self.store).await? {
            let Some(Report { queue, status, .. }) = row.value else { continue };
            if status.outage.is_some_and(|error| redaction.is_in_text(&error)) && redaction.count_log_entry()
            {
                REPORTS.remove(&self.store, &[row.number]).await?;
                if row.age < MAX_REPORT_AGE {
                    redaction
                        .leave(format!("relay of {}", redaction.quote(queue.as_str())), Obstacle::Worker);
                }
            }
        }
        Ok(())
    }

    pub(super) async fn is_queue_held(&self, queue: &QueueName) -> Result<bool> {
        Ok(find(&self.store.all_counts().await?, queue).is_some_and(|counts| counts.is_held))
    }

    pub(super) async fn deliveries_in_flight(&self, queue: &QueueName) -> Result<HashSet<Attempt>> {
        let reports = self.relay_reports().await?.into_iter();
        Ok(reports
            .filter(|report| report.queue == *queue)
            .flat_map(|report| report.status.attempts)
            .collect())
    }

    /// Reports each update of a relay's deliveries. An idle relay neither reads nor writes.
    pub(crate) async fn report_deliveries(
        &self,
        queue: &QueueName,
        mut updates: watch::Receiver<DeliveryStatus>,
    ) {
        let reporter = rand::random();
        let mut is_stored = false;
        while updates.changed().await.is_ok() {
            let status = updates.borrow_and_update().clone();
            if is_stored || !status.is_idle() {
                match self.replace_report(&Report { reporter, queue: queue.clone(), status }, is_stored).await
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
        let is_wanted = !report.status.is_idle() && self.is_watched().await?;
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
