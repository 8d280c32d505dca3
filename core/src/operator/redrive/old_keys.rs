//! Finds the dead letters whose downstream keys a provider may have forgotten. A step notices that by itself, but a
//! handler without steps just calls again.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::clock::Timestamp;
use crate::message::id::Scope;
use crate::operator::Operator;
use crate::operator::history::{HISTORY, HistoryRow};
use crate::policy::Policy;

/// The `key_lifetime` of each scope, from its workers' latest report. A scope without a report has the default.
pub(super) struct KeyLifetimes {
    reported: BTreeMap<Scope, Option<Duration>>,
    default: Duration,
    now: Timestamp,
}

impl KeyLifetimes {
    pub(super) async fn read(operator: &Operator) -> Self {
        // The lifetimes only decide a warning, so a preview works without them.
        let rows = HISTORY.read(&operator.store).await.unwrap_or_default();
        let mut reported = BTreeMap::new();
        for row in rows {
            if let Some(HistoryRow::Running(report) | HistoryRow::Stopped(report)) = row.value {
                reported.insert(report.scope, report.key_lifetime);
            }
        }
        Self { reported, default: Policy::default().key_lifetime(), now: operator.now() }
    }

    /// Returns whether a key that `scope` first used at `first_at` is older than its lifetime.
    pub(super) fn is_old(&self, scope: &Scope, first_at: Timestamp) -> bool {
        let lifetime = self.reported.get(scope).copied().flatten().unwrap_or(self.default);
        self.now.since(first_at) > lifetime
    }
}
