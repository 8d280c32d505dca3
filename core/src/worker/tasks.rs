//! The tasks of a worker. Each can start more, and all end with the worker's run.

use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Poll;

use futures_util::FutureExt;
use tokio::task::{JoinError, JoinSet};

use crate::cancellation::Signal;

/// Dropped, it stops them all.
pub(super) struct Tasks(Spawner);

#[derive(Clone)]
pub(super) struct Spawner(Arc<Set>);

struct Set {
    running: Mutex<Option<JoinSet<()>>>,
    panicked: Signal,
}

impl Spawner {
    fn lock(&self) -> MutexGuard<'_, Option<JoinSet<()>>> {
        self.0.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let set = Arc::clone(&self.0);
        // In a box: the runtime moves a new task's future about a dozen times, and these are large.
        let task = std::panic::AssertUnwindSafe(Box::pin(task)).catch_unwind().map(move |ended| {
            if let Err(panic) = ended {
                // Under the lock: from here on only `join` takes out what has ended.
                let running = set.running.lock();
                set.panicked.raise();
                drop(running);
                std::panic::resume_unwind(panic);
            }
        });
        if let Some(running) = &mut *self.lock() {
            // Taken out here, so that nobody has to be woken when a task ends well.
            while !self.0.panicked.is_raised() && running.try_join_next().is_some() {}
            running.spawn(task);
        }
    }
}

impl Tasks {
    pub(super) fn new() -> Self {
        Self(Spawner(Arc::new(Set {
            running: Mutex::new(Some(JoinSet::new())),
            panicked: Signal::default(),
        })))
    }

    pub(super) fn spawner(&self) -> Spawner {
        self.0.clone()
    }

    pub(super) async fn panicked(&self) {
        self.0.0.panicked.raised().await;
    }

    /// Ends when all have, or with the first that panicked.
    pub(super) async fn join(&self) -> Option<JoinError> {
        let next = || {
            poll_fn(|context| {
                self.0.lock().as_mut().map_or(Poll::Ready(None), |tasks| tasks.poll_join_next(context))
            })
        };
        loop {
            if let Err(error) = next().await? {
                return Some(error);
            }
        }
    }

    /// Stops them, and waits for that.
    pub(super) async fn shutdown(self) {
        let tasks = self.0.lock().take();
        tasks.unwrap_or_default().shutdown().await;
    }
}

impl Drop for Tasks {
    fn drop(&mut self) {
        let _stopped = self.0.lock().take();
    }
}
