//! The owner of every thread that uses a client.
//!
//! A client must be destroyed before the process exits. In a TLS build, librdkafka's threads use OpenSSL even for
//! plaintext connections, and OpenSSL's exit handler frees that state while they run.
//! Tested by `no_client_outlives_a_service_however_it_ends`.

use std::sync::mpsc::{Receiver, TryRecvError, channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use tokio::runtime::Handle;

use crate::client::state::now;
use crate::error::{KafkaError, KafkaErrorKind};

/// How long the threads of a dropped consumer or producer may delay the exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
/// A join has no timeout, so a thread is joined only once it has finished.
const CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// The threads of one consumer or producer. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Threads(Arc<Mutex<Vec<JoinHandle<()>>>>);

/// Tells when one thread has dropped everything that it owned.
pub(crate) struct Completion(Receiver<()>);

impl Completion {
    pub(crate) fn is_finished(&self) -> bool {
        self.0.try_recv() == Err(TryRecvError::Disconnected)
    }

    pub(crate) fn wait(self) {
        let _ = self.0.recv();
    }
}

impl Threads {
    pub(crate) fn spawn(
        &self,
        name: &str,
        run: impl FnOnce() + Send + 'static,
    ) -> Result<Completion, KafkaError> {
        let (finished, completion) = channel();
        let spawned = std::thread::Builder::new().name(name.to_owned()).spawn(move || {
            run();
            drop(finished);
        });
        let thread = spawned.map_err(|error| {
            let problem = format!("a thread for the Kafka client could not be spawned: {error}");
            KafkaError::new(KafkaErrorKind::Setup, problem)
        })?;
        self.running().push(thread);
        Ok(Completion(completion))
    }

    /// Joins the finished threads, and returns the others.
    fn running(&self) -> MutexGuard<'_, Vec<JoinHandle<()>>> {
        let mut threads = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        for thread in threads.extract_if(.., |thread| thread.is_finished()) {
            let _ = thread.join();
        }
        threads
    }

    /// Joins all threads, which must have been told to stop. An unresponsive broker can block this.
    pub(crate) async fn join(&self) {
        while !self.running().is_empty() {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Joins all threads in a blocking task, for which the runtime's shutdown waits. Without a runtime, this blocks.
    pub(crate) fn join_before_exit(&self) {
        if self.running().is_empty() {
            return;
        }
        let join = JoinOnDrop { threads: self.clone(), deadline: now() + EXIT_TIMEOUT };
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn_blocking(move || drop(join));
        }
    }

    /// Logs the threads that are still running at their deadline.
    pub(crate) fn warn_if_running(&self) {
        let running = self.running();
        let threads: Vec<_> = running.iter().filter_map(|handle| handle.thread().name()).collect();
        if !threads.is_empty() {
            tracing::warn!(?threads, "Kafka clients are still waiting for the broker, and are abandoned");
        }
    }
}

/// A runtime that is shutting down drops its blocking tasks that have not started, so the drop does the work.
struct JoinOnDrop {
    threads: Threads,
    deadline: Duration,
}

impl Drop for JoinOnDrop {
    fn drop(&mut self) {
        while !self.threads.running().is_empty() && now() < self.deadline {
            std::thread::sleep(CHECK_INTERVAL);
        }
        self.threads.warn_if_running();
    }
}
