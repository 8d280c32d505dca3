//! The set of a worker's tasks. Each task can spawn more, and all of them are aborted when `Worker::run` ends.

use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Poll;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::task::{JoinError, JoinSet};

use crate::cancellation::Signal;

/// The owner of the set. Dropping it aborts all tasks.
pub(in crate::worker) struct Tasks(Spawner);

#[derive(Clone)]
pub(in crate::worker) struct Spawner(Arc<Set>);

struct Set {
    running: Mutex<Option<JoinSet<()>>>,
    panicked: Signal,
}

impl Spawner {
    fn lock(&self) -> MutexGuard<'_, Option<JoinSet<()>>> {
        self.0.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(in crate::worker) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        // Boxed, because these futures are large and the runtime moves a new task about a dozen times.
        self.spawn_boxed(Box::pin(task));
    }

    fn spawn_boxed(&self, task: BoxFuture<'static, ()>) {
        let set = Arc::clone(&self.0);
        let task = std::panic::AssertUnwindSafe(task).catch_unwind().map(move |ended| {
            if let Err(panic) = ended {
                // Raise the signal under the lock, so that from here on only `join` removes finished tasks.
                let running = set.running.lock();
                set.panicked.raise();
                drop(running);
                std::panic::resume_unwind(panic);
            }
        });
        if let Some(running) = &mut *self.lock() {
            // Remove finished tasks here, so that a task that ends normally wakes nothing.
            while !self.0.panicked.is_raised() && running.try_join_next().is_some() {}
            running.spawn(task);
        }
    }
}

impl Tasks {
    pub(in crate::worker) fn new() -> Self {
        Self(Spawner(Arc::new(Set {
            running: Mutex::new(Some(JoinSet::new())),
            panicked: Signal::default(),
        })))
    }

    pub(in crate::worker) fn spawner(&self) -> Spawner {
        self.0.clone()
    }

    pub(in crate::worker) async fn panicked(&self) {
        self.0.0.panicked.raised().await;
    }

    /// Waits until all tasks have ended, or returns the first panic.
    pub(in crate::worker) async fn join(&self) -> Option<JoinError> {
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

    /// Aborts all tasks and waits for them to end.
    pub(in crate::worker) async fn shutdown(self) {
        let tasks = self.0.lock().take();
        tasks.unwrap_or_default().shutdown().await;
    }
}

impl Drop for Tasks {
    fn drop(&mut self) {
        let _stopped = self.0.lock().take();
    }
}
