//! Detects a user's pool that can't connect, so that no handler can start although the store works.

use std::time::Duration;

use crate::health::IssueText;
use crate::store::tx_capacity::{ConnectFailures, TxCapacity};
use crate::worker::state::Shared;

/// The failures must span this time, so that a lost connection or a restart of the server is not reported.
const REPORT_AFTER: Duration = Duration::from_secs(5);
/// A waiting message tries again much sooner, so an older failure says nothing about the pool.
const FORGET_AFTER: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct BrokenPool {
    series: Option<Series>,
}

/// Failures without a success in between, and when the first and the latest were seen.
struct Series {
    failures: ConnectFailures,
    first_at: Duration,
    last_at: Duration,
}

impl BrokenPool {
    /// Returns why the worker can't work, if its pool is the cause. Call this about once a second.
    pub(super) fn check(&mut self, shared: &Shared, now: Duration) -> Option<IssueText> {
        let earlier = self.series.take();
        // Only a message's next try can show that the pool works again.
        if shared.budget.usage().0 == 0 {
            return None;
        }
        let failures = shared.flow.tx.capacity.get().and_then(TxCapacity::connect_failures)?;
        let earlier = earlier.filter(|series| series.failures.first == failures.first);
        let first_at = earlier.as_ref().map_or(now, |series| series.first_at);
        let unchanged = earlier.filter(|series| series.failures.last == failures.last);
        let last_at = unchanged.map_or(now, |series| series.last_at);
        let series = self.series.insert(Series { failures, first_at, last_at });
        if last_at < first_at + REPORT_AFTER || now >= last_at + FORGET_AFTER {
            return None;
        }
        let problem = IssueText::from(
            "no handler can start, because the connection pool can't connect; check its address, its credentials and \
             its certificate files",
        );
        // The error can come from the user's own hooks.
        Some(problem.then_detail(format_args!(": {}", series.failures.error)))
    }
}
