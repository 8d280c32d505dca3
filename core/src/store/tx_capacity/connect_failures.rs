//! Remembers that a user's pool fails to open connections. The store has connections of its own, which can go on
//! working, so none of its calls reveals that.

use super::TxCapacity;

/// The failures since the pool last provided a connection.
#[derive(Clone, Debug)]
pub(crate) struct ConnectFailures {
    /// The number of the first failure, which tells one series from the next.
    pub(crate) first: u64,
    /// The number of the latest failure.
    pub(crate) last: u64,
    pub(crate) error: String,
}

impl TxCapacity {
    /// Records that the pool has provided a connection.
    #[doc(hidden)]
    pub fn record_connected(&self) {
        self.state().connect_failures = None;
    }

    /// Records that the pool has failed to provide a connection, and not because all were in use.
    #[doc(hidden)]
    pub fn record_connect_failure(&self, error: &str) {
        let mut state = self.state();
        state.failed_connects += 1;
        let last = state.failed_connects;
        let first = state.connect_failures.as_ref().map_or(last, |failures| failures.first);
        state.connect_failures = Some(ConnectFailures { first, last, error: error.to_owned() });
    }

    /// Returns the current failures, unless a handler still works on an older connection.
    pub(crate) fn connect_failures(&self) -> Option<ConnectFailures> {
        let state = self.state();
        let is_working = state.runs.values().any(|run| run.has_transaction);
        state.connect_failures.clone().filter(|_| !is_working)
    }
}
