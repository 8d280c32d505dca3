//! Keeps a transaction open while its handler does slow work before its first statement.
//!
//! A transaction that holds locks from the start has its idle timeout running, so that a frozen or disconnected process
//! loses them. A live process restarts that timeout with an empty query. Each connection has one task
//! for this, and a transaction only registers with it.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use futures_util::FutureExt;
use tokio::task::JoinHandle;

use crate::cancel::HandlerConnection;

const BEATS_PER_LEASE: u32 = 4;

/// The heartbeat of one connection.
#[derive(Default)]
pub(crate) struct Heartbeat(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    connection: Weak<HandlerConnection>,
    /// How much longer to beat, so that a leaked transaction does not hold its locks forever.
    remaining: Duration,
    period: Duration,
    task: Option<JoinHandle<()>>,
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Heartbeat {
    /// Keeps the transaction on `connection` open for up to `time_limit`.
    pub(crate) fn start(connection: &Arc<HandlerConnection>, lease: Duration, time_limit: Duration) {
        let shared = &connection.heartbeat.0;
        let period = lease / BEATS_PER_LEASE;
        let mut state = lock(shared);
        state.connection = Arc::downgrade(connection);
        state.remaining = time_limit;
        if state.period != period {
            state.period = period;
            state.task.replace(tokio::spawn(beat(Arc::clone(shared), period))).inspect(JoinHandle::abort);
        }
    }

    /// Stops beating. Once this returns, the task has no reference to the connection.
    pub(crate) fn stop(&self) {
        lock(&self.0).connection = Weak::new();
    }
}

impl Drop for Heartbeat {
    fn drop(&mut self) {
        lock(&self.0).task.take().inspect(JoinHandle::abort);
    }
}

async fn beat(state: Arc<Mutex<State>>, period: Duration) {
    loop {
        tokio::time::sleep(period).await;
        let mut state = lock(&state);
        // This is never the last reference, because a transaction stops its heartbeat before it is dropped.
        if !state.remaining.is_zero()
            && let Some(connection) = state.connection.upgrade()
        {
            state.remaining = state.remaining.saturating_sub(period);
            let _ = connection.batch_execute("").now_or_never();
        }
    }
}
