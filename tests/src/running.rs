//! Runs a broker's worker inside the test process, and waits for conditions on it.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use async_trait::async_trait;
use einmal::worker::pull::{PullAdapter, PullWorker, PullWorkerError};
use einmal::worker::{HealthCell, Summary, WorkerError};
use einmal::{Clock, Context, Failure, SystemClock};
use einmal_amqp::{AmqpWorker, AmqpWorkerError};
use einmal_kafka::{KafkaWorker, KafkaWorkerError};
use einmal_mqtt::MqttWorker;
use einmal_services::wait;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// The timeout for any single condition. It only keeps a broken test from hanging.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// Waits up to [`WAIT_TIMEOUT`] until `condition` returns `true`.
///
/// # Errors
/// If the wait times out, or `condition` returns an error.
pub async fn until(description: &str, condition: impl FnMut() -> Result<bool>) -> Result<()> {
    wait::try_until_sync(description, WAIT_TIMEOUT, condition).await
}

/// The pause between two checks of a condition that is expensive to check.
pub const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Watches a count that approaches a target. Reaching the target may take arbitrarily long on a busy machine, but the
/// count must change at least once per [`WAIT_TIMEOUT`].
#[derive(Debug)]
pub struct Progress<'a> {
    description: &'a str,
    target: usize,
    last: Option<usize>,
    since: Duration,
}

impl<'a> Progress<'a> {
    /// Starts watching a count that must reach `target`.
    #[must_use]
    pub fn new(description: &'a str, target: usize) -> Self {
        Self { description, target, last: None, since: SystemClock.monotonic() }
    }

    /// Records the current count, and returns whether it equals the target.
    ///
    /// # Errors
    /// If the count has not changed for [`WAIT_TIMEOUT`].
    pub fn has_reached_target(&mut self, now: usize) -> Result<bool> {
        if self.last != Some(now) {
            (self.last, self.since) = (Some(now), SystemClock.monotonic());
        }
        let stalled_for = SystemClock.monotonic() - self.since;
        ensure!(
            stalled_for < WAIT_TIMEOUT,
            "{}: stalled at {now}, expected {}",
            self.description,
            self.target
        );
        Ok(now == self.target)
    }
}

/// Counts the handler runs for each message ID.
#[derive(Clone, Debug, Default)]
pub struct Runs(Arc<Mutex<BTreeMap<String, usize>>>);

impl Runs {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, usize>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts a run for `id`.
    pub fn note(&self, id: &str) {
        *self.lock().entry(id.to_owned()).or_default() += 1;
    }

    /// Returns a handler that only counts its runs, and succeeds.
    pub fn counter(
        &self,
    ) -> impl Fn(Context) -> std::future::Ready<Result<(), Failure>> + Send + Sync + use<> {
        let runs = self.clone();
        move |context| {
            runs.note(context.key().id().as_str());
            std::future::ready(Ok(()))
        }
    }

    /// Returns the number of runs for `id`.
    #[must_use]
    pub fn count(&self, id: &str) -> usize {
        self.lock().get(id).copied().unwrap_or_default()
    }

    /// Returns the number of distinct IDs that ran.
    #[must_use]
    pub fn ids(&self) -> usize {
        self.lock().len()
    }

    /// Returns the number of repeated runs, summed over all IDs.
    #[must_use]
    pub fn again(&self) -> usize {
        self.lock().values().map(|runs| runs.saturating_sub(1)).sum()
    }

    /// Returns the IDs that ran, sorted, and checks that each ran exactly once.
    ///
    /// # Errors
    /// If an ID ran more than once.
    pub fn once(&self) -> Result<Vec<String>> {
        let counts = self.lock();
        let again: Vec<_> = counts.iter().filter(|(_, runs)| **runs != 1).collect();
        ensure!(again.is_empty(), "these IDs ran more than once: {again:?}");
        Ok(counts.keys().cloned().collect())
    }
}

/// The methods that all brokers' workers have in common.
#[async_trait]
pub trait BrokerWorker: Debug + Send + Sync + 'static {
    /// The error that ends the worker.
    type Error: std::error::Error + Send + Sync + 'static;

    /// Runs the worker until `shutdown` is cancelled.
    async fn run(&self, shutdown: CancellationToken) -> Result<Summary, Self::Error>;
    /// Returns the worker's health.
    fn health(&self) -> &HealthCell;
    /// Returns the worker's counters.
    fn summary(&self) -> Summary;
}

macro_rules! impl_broker_worker {
    ($worker:ty, $error:ty $(, $($generics:tt)+)?) => {
        #[async_trait]
        impl$(<$($generics)+>)? BrokerWorker for $worker {
            type Error = $error;

            async fn run(&self, shutdown: CancellationToken) -> Result<Summary, $error> {
                self.run(shutdown).await
            }

            fn health(&self) -> &HealthCell {
                self.health()
            }

            fn summary(&self) -> Summary {
                self.summary()
            }
        }
    };
}

impl_broker_worker!(KafkaWorker, KafkaWorkerError);
impl_broker_worker!(AmqpWorker, AmqpWorkerError);
impl_broker_worker!(MqttWorker, WorkerError);
impl_broker_worker!(PullWorker<A>, PullWorkerError, A: PullAdapter + Send + Sync + 'static);

/// A worker that runs in a background task.
#[derive(Debug)]
pub struct Running<W: BrokerWorker> {
    worker: Arc<W>,
    shutdown: CancellationToken,
    work: JoinHandle<Result<Summary, W::Error>>,
}

impl<W: BrokerWorker> Running<W> {
    /// Spawns the worker.
    #[must_use]
    pub fn start(worker: W) -> Self {
        let (worker, shutdown) = (Arc::new(worker), CancellationToken::new());
        let (running, stop) = (Arc::clone(&worker), shutdown.clone());
        let work = tokio::spawn(async move { running.run(stop).await });
        Self { worker, shutdown, work }
    }

    /// Returns the worker.
    #[must_use]
    pub fn worker(&self) -> &W {
        &self.worker
    }

    /// Waits until `condition` returns `true`. An error includes the worker's counters and health.
    ///
    /// # Errors
    /// If the worker exits, the wait times out, or `condition` returns an error.
    pub async fn until(&self, description: &str, mut condition: impl FnMut() -> Result<bool>) -> Result<()> {
        until(description, || {
            ensure!(!self.work.is_finished(), "the worker exited while the test waited for {description}");
            condition()
        })
        .await
        .with_context(|| format!("{:?}, {:?}", self.worker.summary(), self.worker.health().read()))
    }

    /// Waits until the worker is not ready because of a health issue that contains `text`, and returns that issue.
    ///
    /// # Errors
    /// See [`until`](Self::until).
    pub async fn until_not_ready(&self, text: &str) -> Result<String> {
        self.until_issue(text, false).await
    }

    /// Waits until the worker is ready but has a health issue that contains `text`, and returns that issue.
    ///
    /// # Errors
    /// See [`until`](Self::until).
    pub async fn until_degraded(&self, text: &str) -> Result<String> {
        self.until_issue(text, true).await
    }

    async fn until_issue(&self, text: &str, is_ready: bool) -> Result<String> {
        let mut found = None;
        let issue = self.until("the health issue", || {
            let health = self.worker.health().read_with_details();
            found = health.reasons.into_iter().find(|reason| reason.contains(text));
            Ok(health.ready == is_ready && found.is_some())
        });
        issue.await.with_context(|| format!("no health issue contains {text:?}"))?;
        found.context("no matching health issue")
    }

    /// Waits until the worker exits without being asked to.
    ///
    /// # Errors
    /// Returns the worker's error, or an error if it does not exit in time.
    pub async fn end(self) -> Result<Summary> {
        let ended = tokio::time::timeout(WAIT_TIMEOUT, self.work).await;
        Ok(ended.with_context(|| format!("the worker did not exit: {:?}", self.worker.summary()))???)
    }

    /// Shuts the worker down gracefully, and checks that nothing is left in flight.
    ///
    /// # Errors
    /// If the worker fails, or leaves deliveries in flight.
    pub async fn stop(self) -> Result<Summary> {
        self.shutdown.cancel();
        let summary = self.work.await??;
        ensure!(summary.in_flight == 0, "left in flight: {summary:?}");
        Ok(summary)
    }

    /// Aborts the worker's task as in a crash, so that it releases no claim and settles no more messages. Returns the
    /// number of deliveries that it leaves to other workers, including those that it had left unsettled earlier.
    pub async fn abandon(self) -> u64 {
        self.work.abort();
        let _ = self.work.await;
        let summary = self.worker.summary();
        summary.in_flight + summary.unsettled
    }
}
