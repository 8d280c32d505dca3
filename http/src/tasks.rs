//! Handlers that outlive the connection of their client, and how a shutdown waits for them.

use std::time::Duration;

use einmal::Clock;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::timeout::with_timeout;

/// What runs now. Cloning gives another handle of the same.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tasks(TaskTracker, CancellationToken);

impl Tasks {
    /// The right to run something that a drain waits for; `None` once it has begun.
    pub(crate) fn enter(&self) -> Option<TaskTrackerToken> {
        // Counted first: a drain that begins now either sees this or is seen here.
        let token = self.0.token();
        (!self.0.is_closed()).then_some(token)
    }

    /// The same for what no drain refuses.
    pub(crate) fn enter_even_if_draining(&self) -> TaskTrackerToken {
        self.0.token()
    }

    /// Ends when a drain has begun.
    pub(crate) async fn closed(&self) {
        self.1.cancelled().await;
    }

    /// Lets nothing more in, waits for what runs, and says how much still does after `timeout`.
    pub(crate) async fn drain(&self, clock: &dyn Clock, timeout: Duration) -> usize {
        self.0.close();
        self.1.cancel();
        with_timeout(clock, timeout, self.0.wait()).await.map_or_else(|| self.0.len(), |()| 0)
    }
}
