//! Tracks running handlers, which can outlive their client's connection, so that a graceful shutdown can wait for
//! them.

use std::time::Duration;

use einmal::Clock;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::timeout::with_timeout;

/// The set of running handlers, and a token that is cancelled when a drain starts. Clones share both.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tasks(TaskTracker, CancellationToken);

impl Tasks {
    /// Registers a handler that a drain must wait for. Returns `None` if a drain has started.
    pub(crate) fn enter(&self) -> Option<TaskTrackerToken> {
        // Register before checking, so that a concurrent drain either sees this token or is seen here.
        let token = self.0.token();
        (!self.0.is_closed()).then_some(token)
    }

    /// Registers a handler even if a drain has started.
    pub(crate) fn enter_even_if_draining(&self) -> TaskTrackerToken {
        self.0.token()
    }

    /// Completes when a drain has started.
    pub(crate) async fn drain_started(&self) {
        self.1.cancelled().await;
    }

    /// Refuses new handlers and waits for the running ones. Returns how many are still running after `timeout`.
    pub(crate) async fn drain(&self, clock: &dyn Clock, timeout: Duration) -> usize {
        self.0.close();
        self.1.cancel();
        with_timeout(clock, timeout, self.0.wait()).await.map_or_else(|| self.0.len(), |()| 0)
    }
}
