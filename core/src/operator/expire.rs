//! Expires a scope's completed IDs before their retention ends, to free capacity.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::Serialize;

use super::{Actor, Operator, Result, Task};
use crate::clock::Timestamp;
use crate::error::{InvalidSetting, StoreError, StoreErrorKind};
use crate::message::id::Scope;
use crate::process_state::origins::StoredFeeds;
use crate::store::{ExpireRequest, ExpiredPage};

/// How often, and at which interval, a step is retried, so that a lock timeout does not end a long scan.
const RETRIES: u32 = 5;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// What [`Operator::expire`] has removed, or would remove.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct ExpiryReport {
    /// The number of removed IDs. It can be too low if a response of the store was lost.
    pub expired: u64,
    /// The number of the scope's completed IDs that are more recent.
    pub retained: u64,
}

impl Operator {
    /// Returns the scopes that have received messages or jobs within their retention, even if no worker runs them now.
    ///
    /// # Errors
    /// When the store can't be read.
    pub async fn recent_scopes(&self) -> Result<BTreeSet<Scope>> {
        Ok(StoredFeeds::read(&self.store).await?.scopes())
    }

    /// Returns what [`expire`](Self::expire) would do, without writing anything.
    ///
    /// # Errors
    /// See [`expire`](Self::expire).
    pub async fn preview_expiry(&self, scope: &Scope, older_than: Duration) -> Result<ExpiryReport> {
        Ok(self.run_expiry(self.expiry_request(scope, older_than, true).await?).await?)
    }

    /// Removes the IDs of `scope` that were completed at least `older_than` ago by the store's clock, with their
    /// results. **Their duplicates run again.** IDs in any other state remain.
    ///
    /// It scans the whole store in small steps, and works while workers are running and while the store is full. It is
    /// safe to cancel and to repeat. The audit log gets one entry at the start, and one with the count at the end.
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// use einmal::operator::{Actor, Operator, OperatorError};
    ///
    /// # async fn example(operator: Operator, scope: einmal::Scope) -> Result<(), OperatorError> {
    /// let three_days = Duration::from_secs(3 * 24 * 3600);
    /// let report = operator.expire(&scope, three_days, &Actor::new("ada", "the store is full")).await?;
    /// println!("{} IDs were expired", report.expired);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// When the store fails or does not support this, or `scope` is one of Einmal's internal scopes.
    pub async fn expire(&self, scope: &Scope, older_than: Duration, actor: &Actor) -> Result<ExpiryReport> {
        let request = self.expiry_request(scope, older_than, false).await?;
        let what = format!("completed IDs of {} older than {}", scope.as_str(), describe_age(older_than));
        match self.append_audit(actor, "expire", what.clone(), None).await {
            // The expiry frees the capacity for its second entry.
            Err(error) if error.kind() == StoreErrorKind::Full => {}
            result => result?,
        }
        // Without their records, leftover steps would look like those of unfinished messages.
        self.remove_completed_steps(scope).await?;
        let report = self.run_expiry(request).await?;
        self.record(actor, "expire", format!("{what}: {} removed", report.expired), None).await?;
        Ok(report)
    }

    async fn expiry_request(&self, scope: &Scope, age: Duration, dry_run: bool) -> Result<ExpireRequest> {
        if scope.as_str().starts_with("einmal:") {
            let problem = "must not start with `einmal:`, because those scopes hold Einmal's own records";
            return Err(InvalidSetting::new("scope", problem).into());
        }
        let now = self.call(self.store.store_time()).await?;
        let completed_by = Timestamp::MIN.after(now.since(Timestamp::MIN).saturating_sub(age));
        Ok(ExpireRequest { scope: scope.clone(), completed_by, dry_run, after: None })
    }

    async fn run_expiry(&self, mut request: ExpireRequest) -> Result<ExpiryReport, StoreError> {
        let mut report = ExpiryReport::default();
        let stored = self.call(self.store.stats()).await?.keys;
        loop {
            let page = self.expire_page(&request).await?;
            report.expired += page.expired;
            report.retained += page.retained;
            let done = report.expired + report.retained;
            if page.next.is_none() {
                self.report_progress(Task::CheckingIds, done, done);
                return Ok(report);
            }
            self.report_progress(Task::CheckingIds, done, stored.max(done + 1));
            request.after = page.next;
            // The memory store never waits, and would otherwise occupy this thread until the end.
            tokio::task::yield_now().await;
        }
    }

    async fn expire_page(&self, request: &ExpireRequest) -> Result<ExpiredPage, StoreError> {
        for _ in 0..RETRIES {
            match self.call(self.store.expire_completed(request.clone())).await {
                Err(error) if error.is_retryable() => self.store.clock.sleep(RETRY_DELAY).await,
                result => return result,
            }
        }
        self.call(self.store.expire_completed(request.clone())).await
    }
}

/// Returns an age such as `3d 12h`.
pub(super) fn describe_age(age: Duration) -> String {
    let seconds = age.as_secs();
    let units =
        [(seconds / 86_400, 'd'), (seconds / 3600 % 24, 'h'), (seconds / 60 % 60, 'm'), (seconds % 60, 's')];
    let parts: Vec<_> =
        units.iter().filter(|(count, _)| *count > 0).map(|(count, unit)| format!("{count}{unit}")).collect();
    if parts.is_empty() { "0s".to_owned() } else { parts.join(" ") }
}
