//! The periodic check of whether new keys may get provisional claims. That needs enough capacity to insert
//! without counting. The check also prunes old markers.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use super::markers::PRUNE;
use crate::config::Names;
use crate::error::{CallError, Cause};
use crate::single_key::{HEADROOM_VALIDITY, MIN_HEADROOM};
use crate::store::StoreInner;

const PRUNE_INTERVAL: Duration = Duration::from_secs(60);

const CHECK: &str =
    "SELECT m.by_scope, n.last_value + (SELECT coalesce(sum(c.keys), 0)::bigint FROM @@counts c WHERE c.scope = '')
FROM @@made n, @@meta m";

const COUNTS_SCOPES: &str =
    "the schema counts keys per scope: use a schema on which no store sets `max_keys_per_scope`";
const NEAR_LIMIT: &str = "the store has capacity for fewer than 500,000 more keys: raise `max_keys`";

#[derive(Debug)]
pub(crate) struct ReadinessCheck {
    check: String,
    prune: String,
    state: Mutex<State>,
}

#[derive(Clone, Copy, Debug, Default)]
struct State {
    checked_at: Option<Instant>,
    pruned_at: Option<Instant>,
    is_ready: bool,
    logged_obstacle: Option<&'static str>,
}

impl ReadinessCheck {
    pub(super) fn new(names: &Names) -> Self {
        Self { check: names.render(CHECK), prune: names.render(PRUNE), state: Mutex::default() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the cached result, or repeats the check.
    pub(crate) async fn is_ready(&self, store: &StoreInner) -> Result<bool, CallError> {
        let state = *self.state();
        if state.checked_at.is_some_and(|at| at.elapsed() < HEADROOM_VALIDITY) {
            return Ok(state.is_ready);
        }
        Box::pin(self.check(store)).await
    }

    async fn check(&self, store: &StoreInner) -> Result<bool, CallError> {
        let now = Instant::now();
        let rows = store.connections.query(&self.check, &[]).await?;
        let counts_scopes = rows.first().is_some_and(|row| row.try_get(0).unwrap_or(false));
        let keys =
            rows.first().and_then(|row| u64::try_from(row.try_get::<_, i64>(1).ok()?).ok()).unwrap_or(0);
        let obstacle = if counts_scopes {
            Some(COUNTS_SCOPES)
        } else {
            (keys.saturating_add(MIN_HEADROOM) > store.limits.keys).then_some(NEAR_LIMIT)
        };
        self.record(now, obstacle);
        if obstacle.is_none() && self.state().pruned_at.is_none_or(|at| at.elapsed() >= PRUNE_INTERVAL) {
            self.state().pruned_at = Some(now);
            match store.connections.query(&self.prune, &[]).await {
                Err(failure) if failure.cause == Cause::Connection => return Err(failure),
                Err(failure) => tracing::debug!(error = %failure.error, "old markers were not deleted"),
                Ok(_) => {}
            }
        }
        Ok(obstacle.is_none())
    }

    fn record(&self, at: Instant, obstacle: Option<&'static str>) {
        let mut state = self.state();
        (state.checked_at, state.is_ready) = (Some(at), obstacle.is_none());
        if let Some(obstacle) = obstacle
            && state.logged_obstacle.replace(obstacle) != Some(obstacle)
        {
            tracing::warn!(
                "the inbox writes a claim before each outcome, which is slower, because {obstacle}"
            );
        }
    }
}
