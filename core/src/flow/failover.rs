//! Holds back a consumer's messages from the moment that its store meets another server, until its adapter has rewound.
//!
//! The new server may lack the last transactions of the old one. Their messages must run again before any later message
//! does, whether that comes from the broker or from the store's queue.
//!
//! Invariant: After a failover, no message overtakes one whose transaction was lost.
//! Tested by `stored_retry_never_overtakes_a_lost_message_of_its_key`.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::Flow;
use crate::handler::{Context, Hold};
use crate::process_state::server::{ServerCell, ServerId};

/// How many earlier servers are remembered.
const MAX_LEFT: usize = 16;

#[derive(Debug, Default)]
pub(crate) struct FailoverGuard {
    /// The server on which messages may run. It is empty unless the consumer rereads after a failover.
    accepted: ServerCell,
    /// Whether that server has lost a position, as in a restore without a restart. It then counts as a new one.
    has_gone_back: AtomicBool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The servers that the consumer has used before, oldest first.
    left: VecDeque<ServerId>,
    /// Whether the broker's offsets have yet to be checked against the store.
    are_offsets_unchecked: bool,
    /// When they were last checked.
    checked_at: Duration,
    /// Whether the consumer has stopped, because the store lacks messages that it has committed.
    has_gap: bool,
}

impl FailoverGuard {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn accepted(&self) -> Option<ServerId> {
        self.accepted.get()
    }

    /// Returns the store's server, if the consumer has yet to rewind for it.
    pub(crate) fn new_server(&self, flow: &Flow) -> Option<ServerId> {
        let accepted = self.accepted()?;
        let has_gone_back = self.has_gone_back.load(Ordering::SeqCst);
        flow.client.store.local().server().filter(|server| *server != accepted || has_gone_back)
    }

    pub(super) fn record_lost_position(&self) {
        self.has_gone_back.store(true, Ordering::SeqCst);
    }

    /// Lets messages run on `server`.
    pub(crate) fn accept(&self, server: ServerId) {
        let mut state = self.state();
        state.left.extend(self.accepted().filter(|previous| *previous != server));
        if state.left.len() > MAX_LEFT {
            state.left.pop_front();
        }
        self.accepted.set(server);
        self.has_gone_back.store(false, Ordering::SeqCst);
    }

    /// Returns whether this process has run messages on `server`.
    pub(crate) fn has_used(&self, server: ServerId) -> bool {
        self.accepted() == Some(server) || self.state().left.contains(&server)
    }

    pub(crate) fn doubt_offsets(&self) {
        self.state().are_offsets_unchecked = true;
    }

    pub(crate) fn confirm_offsets(&self, now: Duration) {
        let mut state = self.state();
        state.are_offsets_unchecked = false;
        state.checked_at = now;
    }

    pub(crate) fn record_gap(&self) {
        self.state().has_gap = true;
    }

    /// Returns the time since which the broker's offsets show what the store has, or `None` if they don't now.
    pub(crate) fn offsets_valid_since(&self, flow: &Flow) -> Option<Duration> {
        let state = self.state();
        let is_doubted = state.are_offsets_unchecked || state.has_gap || self.new_server(flow).is_some();
        (!is_doubted).then_some(state.checked_at)
    }

    /// Checks that the messages of `contexts` may run on the store's server. Stored messages that may not are handed back.
    pub(super) fn check(&self, flow: &Flow, contexts: &[Context]) -> Result<(), Hold> {
        let must_rewind = self.new_server(flow).is_some() && flow.mode.get().is_enforced();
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
