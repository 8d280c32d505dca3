//! Whether a consumer's messages may run on the server that its store has reached.
//!
//! A new server may lack the last transactions of the old one. Their messages must run again before any later message
//! does, whether that comes from the broker or from the store's queue. `worker/rewind` drives the states. They are
//! defined here, because each run reads them, and can be the first to meet the new server.
//!
//! Invariant: After a failover, no message overtakes one whose transaction was lost.
//! Tested by `stored_retry_never_overtakes_a_lost_message_of_its_key`.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::Flow;
use crate::handler::{Context, Hold};
use crate::process_state::server::ServerId;

/// `server` is `None` unless the consumer rereads, and such a consumer never drains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RewindState {
    /// Messages run, and their transactions and the saves go only to `server`. The broker's offsets have shown what
    /// that server has `since` this time.
    Steady { server: Option<ServerId>, since: Duration },
    /// No message starts or begins a transaction, and nothing is taken or saved. Handlers may finish until `deadline`.
    Draining { server: ServerId, deadline: Duration },
    /// Like `Steady`, but the broker may still have offsets that must be rewound.
    Checking { server: Option<ServerId> },
    /// The store lacks messages that the consumer has committed, and will not read again.
    Stopped { server: Option<ServerId> },
}

impl RewindState {
    /// Returns the server on which the current epochs were checked.
    pub(crate) const fn server(self) -> Option<ServerId> {
        match self {
            Self::Draining { server, .. } => Some(server),
            Self::Steady { server, .. } | Self::Checking { server } | Self::Stopped { server } => server,
        }
    }

    pub(crate) const fn is_running(self) -> bool {
        matches!(self, Self::Steady { .. } | Self::Checking { .. })
    }

    /// Stops the messages of a consumer that rereads.
    pub(crate) fn drain(&mut self, flow: &Flow) {
        let Some(server) = self.server().filter(|_| self.is_running()) else { return };
        tracing::info!(
            scope = %flow.identifier.scope,
            "the store has restarted, failed over or lost writes, so the consumer drains, and then checks its offsets"
        );
        *self = Self::Draining { server, deadline: flow.clock.monotonic() + flow.policy.time_limit() };
    }

    fn observe_server(&mut self, flow: &Flow) {
        let current = flow.client.store.local().server();
        if self.server().is_none() || self.server() == current {
            return;
        }
        match self {
            _ if flow.mode.get().is_enforced() => self.drain(flow),
            // A reread would run the duplicates too.
            Self::Steady { server, .. } | Self::Checking { server } => *server = current,
            Self::Draining { .. } | Self::Stopped { .. } => {}
        }
    }
}

#[derive(Debug)]
pub(crate) struct RewindCell(Mutex<RewindState>);

impl Default for RewindCell {
    fn default() -> Self {
        Self(Mutex::new(RewindState::Steady { server: None, since: Duration::ZERO }))
    }
}

impl Flow {
    /// Locks the state, which has taken the store's current server into account.
    pub(crate) fn rewind_state(&self) -> MutexGuard<'_, RewindState> {
        let mut state = self.rewind.0.lock().unwrap_or_else(PoisonError::into_inner);
        state.observe_server(self);
        state
    }

    /// Checks that the messages of `contexts` may run on the store's server. Stored messages that may not are handed back.
    pub(super) fn check_server(&self, contexts: &[Context]) -> Result<(), Hold> {
        let must_rewind = !self.rewind_state().is_running();
        let mut may_run = !must_rewind;
        for entry in contexts.iter().filter_map(|context| context.held().queued.as_ref()) {
            if must_rewind || entry.is_from_other_server() {
                entry.run.closing.cancel();
                may_run = false;
            }
        }
        if may_run { Ok(()) } else { Err(Hold::Readmit) }
    }
}
