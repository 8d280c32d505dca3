//! A gate that lets a test block the syncs of the simulated disk.

use tokio::sync::watch;
use tokio::task::yield_now;

#[derive(Clone, Debug)]
pub(super) struct SyncGate(watch::Sender<GateState>);

#[derive(Clone, Copy, Debug, Default)]
struct GateState {
    closed: bool,
    waiting: usize,
}

impl Default for SyncGate {
    fn default() -> Self {
        Self(watch::Sender::new(GateState::default()))
    }
}

impl SyncGate {
    pub(super) fn set_closed(&self, closed: bool) {
        self.0.send_modify(|state| state.closed = closed);
    }

    /// Simulates a sync. It completes as soon as the gate is open.
    pub(super) async fn pass(&self) {
        struct Waiting<'a>(&'a watch::Sender<GateState>);
        impl Drop for Waiting<'_> {
            fn drop(&mut self) {
                self.0.send_modify(|state| state.waiting -= 1);
            }
        }
        self.0.send_modify(|state| state.waiting += 1);
        let _waiting = Waiting(&self.0);
        // A real sync is never instant. Yielding gives the caller a point at which to cancel the call.
        yield_now().await;
        let _ = self.0.subscribe().wait_for(|state| !state.closed).await;
    }

    /// Waits until a sync is blocked at the closed gate.
    pub(super) async fn wait_held(&self) {
        let _ = self.0.subscribe().wait_for(|state| state.closed && state.waiting > 0).await;
    }
}
