//! A [`Hook`] that silences a connection at a chosen request.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::{Action, Direction, Hook};

/// Lets one request reach the server, and [silences](super::Proxy::silence) its connection in place of the response.
#[derive(Clone, Debug, Default)]
pub struct Tripwire(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    markers: VecDeque<&'static str>,
    has_fired: bool,
}

impl Tripwire {
    /// Waits for one request with each of `markers`, in their order. An empty marker matches any request.
    pub fn arm(&self, markers: &[&'static str]) {
        *self.state() = State { markers: markers.iter().copied().collect(), has_fired: false };
    }

    /// Returns whether a connection was silenced since the last call of [`arm`](Self::arm).
    #[must_use]
    pub fn has_fired(&self) -> bool {
        self.state().has_fired
    }

    /// Returns the hook for one connection.
    #[must_use]
    pub fn hook(&self) -> impl Hook + use<> {
        Connection { wire: self.clone(), is_tripped: AtomicBool::new(false) }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct Connection {
    wire: Tripwire,
    is_tripped: AtomicBool,
}

impl Hook for Connection {
    async fn on_frame(&self, direction: Direction, frame: &mut Vec<u8>) -> Action {
        let mut state = self.wire.state();
        if direction == Direction::ToClient && self.is_tripped.load(Ordering::SeqCst) {
            state.has_fired = true;
            return Action::Silence;
        }
        if direction == Direction::ToBroker
            && state.markers.front().is_some_and(|marker| String::from_utf8_lossy(frame).contains(marker))
        {
            state.markers.pop_front();
            self.is_tripped.store(state.markers.is_empty(), Ordering::SeqCst);
        }
        Action::Forward
    }
}
