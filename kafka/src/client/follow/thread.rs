//! The one thread that makes a sampler's blocking requests. It runs only while it is used.

use std::sync::mpsc::{Receiver, RecvTimeoutError, SendError, Sender, channel};
use std::time::Duration;

use tokio::sync::{Mutex, oneshot};
use tokio_util::sync::CancellationToken;

use super::clients::Clients;
use crate::client::state::now;
use crate::client::threads::Threads;
use crate::config::KafkaConfig;

/// The thread ends after this long without a call, which closes its connections.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// How often idle clients are polled, which keeps their tokens current.
const CALLBACK_INTERVAL: Duration = Duration::from_secs(2);
/// An error ends a thread that is at least this old, so that the next one has new connections and the current password.
const MIN_LIFETIME: Duration = Duration::from_secs(10);

/// Returns whether it has failed.
type Call = Box<dyn FnOnce(Result<&Clients, &str>) -> bool + Send>;

pub(super) struct ClientThread {
    config: KafkaConfig,
    calls: Mutex<Option<Sender<Call>>>,
    threads: Threads,
    stopped: CancellationToken,
}

impl ClientThread {
    pub(super) fn new(config: KafkaConfig) -> Self {
        Self {
            config,
            calls: Mutex::new(None),
            threads: Threads::default(),
            stopped: CancellationToken::new(),
        }
    }

    /// Runs `work` on the thread. If the future is dropped, `work` is skipped unless it has started.
    pub(super) async fn call<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Clients) -> Result<T, String> + Send + 'static,
    ) -> Result<T, String> {
        let (reply, response) = oneshot::channel::<Result<T, String>>();
        let call: Call = Box::new(move |clients: Result<&Clients, &str>| {
            if reply.is_closed() {
                return false;
            }
            let result = clients.map_err(str::to_owned).and_then(work);
            let has_failed = result.is_err();
            let _ = reply.send(result);
            has_failed
        });
        self.send(call).await?;
        response.await.map_err(|_| replaced())?
    }

    async fn send(&self, mut call: Call) -> Result<(), String> {
        let mut current = self.calls.lock().await;
        if let Some(calls) = current.as_ref() {
            match calls.send(call) {
                Ok(()) => return Ok(()),
                Err(SendError(returned)) => call = returned,
            }
        }
        // Clients that are slow to close must not pile up.
        self.threads.join().await;
        let config = self.config.with_fetched_credentials().await?;
        let (calls, received) = channel();
        let stopped = self.stopped.clone();
        self.threads
            .spawn("einmal-kafka-follow", move || run(&config, received, stopped))
            .map_err(|error| error.to_string())?;
        current.insert(calls).send(call).map_err(|_| replaced())
    }
}

impl Drop for ClientThread {
    fn drop(&mut self) {
        self.stopped.cancel();
        *self.calls.get_mut() = None;
        self.threads.join_before_exit();
    }
}

fn replaced() -> String {
    "the Kafka client that reads the group's offsets is being replaced".to_owned()
}

fn run(config: &KafkaConfig, calls: Receiver<Call>, stopped: CancellationToken) {
    let clients = Clients::new(config, stopped);
    let started_at = now();
    let mut used_at = started_at;
    while now().saturating_sub(used_at) < IDLE_TIMEOUT {
        let received = calls.recv_timeout(CALLBACK_INTERVAL);
        if let Ok(clients) = &clients {
            clients.serve_callbacks();
        }
        let call = match received {
            Ok(call) => call,
            Err(RecvTimeoutError::Timeout) => continue,
            Err(RecvTimeoutError::Disconnected) => break,
        };
        let has_failed = call(clients.as_ref().map_err(String::as_str));
        used_at = now();
        if has_failed && used_at.saturating_sub(started_at) >= MIN_LIFETIME {
            break;
        }
    }
    // Closing the clients takes time, during which no call may be queued.
    drop(calls);
}
