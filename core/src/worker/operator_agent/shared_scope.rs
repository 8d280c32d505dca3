//! Detects two consumer groups that read the same messages under one scope, so that each skips those of the other.
//!
//! The worker does not stop, because a rolling rename looks the same.

use std::time::Duration;

use super::OperatorAgent;
use crate::error::StoreError;
use crate::flow::execution::rebuild::Log;
use crate::health::IssueKind;
use crate::operator::workers::LogReader;
use crate::store::positions::{ReadLog, share_subject};

/// A busy worker stores its report within this time.
const MINUTE: Duration = Duration::from_secs(60);
/// The pause after each read of the reports, which grow with the number of workers.
const PAUSE: Duration = Duration::from_mins(3);
/// How long the issue lasts after the other group was last seen.
const REPORTED_FOR: Duration = Duration::from_mins(15);

impl OperatorAgent<'_> {
    pub(super) async fn report_shared_scope(&self) {
        let flow = &self.shared.flow;
        let Some(log) = flow.log.as_deref().filter(|_| flow.client.store.capabilities().shared) else {
            return;
        };
        let issue = self.shared.health.issue(IssueKind::SharedScope);
        let duplicates = || self.shared.counters.summary(Default::default()).duplicate;
        let mut clear_at = Duration::ZERO;
        loop {
            if flow.clock.monotonic() >= clear_at {
                issue.clear();
            }
            let before = duplicates();
            flow.clock.sleep(MINUTE).await;
            // A message that the other group has taken looks like a duplicate.
            if duplicates() == before {
                continue;
            }
            flow.clock.sleep(MINUTE).await;
            // Older reports could be those of a group that was stopped before this one began.
            match self.describe_other_group(log, 2 * MINUTE).await {
                Ok(Some(reason)) => {
                    issue.degrade(reason);
                    clear_at = flow.clock.monotonic() + REPORTED_FOR;
                }
                Ok(None) => {}
                Err(error) => tracing::debug!(%error, "the other workers' reports can't be read"),
            }
            flow.clock.sleep(PAUSE).await;
        }
    }

    async fn describe_other_group(
        &self,
        log: &dyn Log,
        max_age: Duration,
    ) -> Result<Option<String>, StoreError> {
        let flow = &self.shared.flow;
        let scope = &flow.identifier.scope;
        let own_logs = flow.positions.read_logs();
        let is_shared = |other: &ReadLog| {
            let overlap = |left: &str, right: &str| log.filters_overlap(left, right);
            own_logs
                .iter()
                .any(|own| own.id == other.id && share_subject(&own.subjects, &other.subjects, overlap))
        };
        let rows = self.operator.recorded_reports().await?.into_iter();
        let reports = rows.filter(|row| row.age < max_age).filter_map(|row| row.value);
        let mut readers = reports.filter(|report| report.scope == *scope).filter_map(|report| report.reader);
        let is_rival =
            |reader: &LogReader| reader.consumer != log.consumer() && reader.logs.iter().any(is_shared);
        Ok(readers.find(is_rival).map(|rival| {
            format!(
                "the consumers {:?} and {:?} both read the same messages under the scope {:?}, so each skips those \
                 that the other has handled: if they do different work, give each its own scope, and compare their effects \
                 to find the skipped messages. After a rename, stop the old consumer",
                log.consumer(),
                rival.consumer,
                scope.as_str()
            )
        }))
    }
}
