//! Suggests `order_by_key` while slow attempts delay the other keys of their partitions. That is a health issue
//! only if they fail, because a handler may be slow by design.

use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::Duration;

use crate::health::IssueKind;
use crate::message::delivery::Position;
use crate::worker::state::Shared;

/// A message counts as delayed once it has waited this long.
pub(in crate::worker) const DELAYED_AFTER: Duration = Duration::from_secs(5);
/// How long slow attempts must have delayed other keys in total, so that a single timeout is not reported.
const REPORT_AFTER: Duration = Duration::from_secs(10);
/// This spans the gaps between the slow attempts of one incident.
const CLEAR_AFTER: Duration = Duration::from_secs(25);

#[derive(Default)]
pub(in crate::worker) struct BlockedPartitions {
    incident: Mutex<Option<Incident>>,
    hint: OnceLock<()>,
}

struct Incident {
    blocked_for: Duration,
    last_at: Duration,
    last_position: Position,
    failed_at: Option<Duration>,
}

impl BlockedPartitions {
    /// Records that the attempt at `position` has delayed another key for the past `interval`.
    pub(in crate::worker) fn record(&self, shared: &Shared, position: &Position, interval: Duration) {
        // In these cases, other keys could not run in lanes of their own either.
        if shared.slots.available_permits() == 0 || shared.flow.client.store.is_unavailable() {
            return;
        }
        let now = shared.flow.clock.monotonic();
        let mut incident = self.incident.lock().unwrap_or_else(PoisonError::into_inner);
        // Time during which several partitions are blocked counts once.
        let blocked_for = incident.as_ref().map_or(interval, |earlier| {
            earlier.blocked_for + interval.min(now.saturating_sub(earlier.last_at))
        });
        let failed_at = incident.as_ref().and_then(|earlier| earlier.failed_at);
        *incident = Some(Incident { blocked_for, last_at: now, last_position: position.clone(), failed_at });
    }

    /// Records that an attempt has failed after it delayed another key.
    pub(in crate::worker) fn record_failure(&self, shared: &Shared) {
        if let Some(incident) = &mut *self.incident.lock().unwrap_or_else(PoisonError::into_inner) {
            incident.failed_at = Some(shared.flow.clock.monotonic());
        }
    }

    pub(in crate::worker) fn update_health(&self, shared: &Shared) {
        let now = shared.flow.clock.monotonic();
        let mut incident = self.incident.lock().unwrap_or_else(PoisonError::into_inner);
        incident.take_if(|incident| now >= incident.last_at + CLEAR_AFTER);
        let reason = incident.as_ref().filter(|incident| incident.blocked_for >= REPORT_AFTER).map(|incident| {
            format!(
                "slow attempts have blocked their partitions for {} s, most recently at {}, while messages of other \
                 keys waited: if different keys may run concurrently, call `order_by_key()` on the consumer",
                incident.blocked_for.as_secs(),
                incident.last_position
            )
        });
        let is_failing = incident
            .as_ref()
            .and_then(|incident| incident.failed_at)
            .is_some_and(|at| now < at + CLEAR_AFTER);
        if let Some(hint) = reason.as_ref().filter(|_| !is_failing) {
            self.hint.get_or_init(|| tracing::info!(scope = %shared.flow.identifier.scope, "{hint}"));
        }
        shared.health.issue(IssueKind::BlockedPartitions).set_degraded(reason.filter(|_| is_failing));
    }
}
