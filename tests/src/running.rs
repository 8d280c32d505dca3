//! A worker in a test's own process, on a real broker.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use async_trait::async_trait;
use einmal::worker::{HealthCell, Summary};
use einmal::{Clock, Context, Failure, SystemClock};
use einmal_amqp::{AmqpWorker, AmqpWorkerError};
use einmal_kafka::{KafkaWorker, KafkaWorkerError};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// No test waits longer than this for one condition; none expects anything to be faster.
pub const PATIENCE: Duration = Duration::from_secs(120);

/// Waits for a condition.
///
/// # Errors
/// When it never comes, or can't be looked at.
pub async fn until(description: &str, mut condition: impl FnMut() -> Result<bool>) -> Result<()> {
    let wait = async {
        while !condition()? {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    };
    tokio::time::timeout(PATIENCE, wait).await.with_context(|| format!("never came: {description}"))?
}

/// How often a test looks at what takes a while to look at.
pub const LOOK: Duration = Duration::from_millis(20);

/// A count on its way. It may take any time, for a machine can be busy; but it may not stand still for [`PATIENCE`].
#[derive(Debug)]
pub struct Progress<'a> {
    description: &'a str,
    all: usize,
    last: Option<usize>,
    since: Duration,
}

impl<'a> Progress<'a> {
    /// Of what shall come to `all`.
    #[must_use]
    pub fn new(description: &'a str, all: usize) -> Self {
        Self { description, all, last: None, since: SystemClock.monotonic() }
    }

    /// Whether it has come there.
    ///
    /// # Errors
    /// When it stands still.
    pub fn is_all(&mut self, now: usize) -> Result<bool> {
        if self.last != Some(now) {
            (self.last, self.since) = (Some(now), SystemClock.monotonic());
        }
        let stalled_for = SystemClock.monotonic() - self.since;
        ensure!(stalled_for < PATIENCE, "{}: it stays at {now}, and does not come to {}", self.description, self.all);
        Ok(now == self.all)
    }
}

/// How often each id ran.
#[derive(Clone, Debug, Default)]
pub struct Runs(Arc<Mutex<BTreeMap<String, usize>>>);

impl Runs {
    fn all(&self) -> MutexGuard<'_, BTreeMap<String, usize>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts a run.
    pub fn note(&self, id: &str) {
        *self.all().entry(id.to_owned()).or_default() += 1;
    }

    /// A handler that counts its runs here, and is done.
    pub fn counter(
        &self,
    ) -> impl Fn(Context) -> std::future::Ready<Result<(), Failure>> + Send + Sync + use<> {
        let runs = self.clone();
        move |context| {
            runs.note(context.key().id().as_str());
            std::future::ready(Ok(()))
        }
    }

    /// How often this id ran.
    #[must_use]
    pub fn of(&self, id: &str) -> usize {
        self.all().get(id).copied().unwrap_or_default()
    }

    /// How many ids ran.
    #[must_use]
    pub fn ids(&self) -> usize {
        self.all().len()
    }

    /// How often any id ran once more.
    #[must_use]
    pub fn again(&self) -> usize {
        self.all().values().map(|runs| runs.saturating_sub(1)).sum()
    }

    /// Each id that ran.
    ///
    /// # Errors
    /// When one ran twice.
    pub fn once(&self) -> Result<Vec<String>> {
        let all = self.all();
        let again: Vec<_> = all.iter().filter(|(_, runs)| **runs != 1).collect();
        ensure!(again.is_empty(), "not once: {again:?}");
        Ok(all.keys().cloned().collect())
    }
}

/// What the workers of all adapters have.
#[async_trait]
pub trait Works: Debug + Send + Sync + 'static {
    /// Why it stopped by itself.
    type Error: std::error::Error + Send + Sync + 'static;

    /// Works until it is told to end.
    async fn run(&self, shutdown: CancellationToken) -> Result<Summary, Self::Error>;
    /// How it is.
    fn health(&self) -> &HealthCell;
    /// What it has answered.
    fn summary(&self) -> Summary;
}

macro_rules! works {
    ($worker:ty, $error:ty) => {
        #[async_trait]
        impl Works for $worker {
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

works!(KafkaWorker, KafkaWorkerError);
works!(AmqpWorker, AmqpWorkerError);

/// A worker that runs.
#[derive(Debug)]
pub struct Running<W: Works> {
    worker: Arc<W>,
    shutdown: CancellationToken,
    work: JoinHandle<Result<Summary, W::Error>>,
}

impl<W: Works> Running<W> {
    /// Starts it.
    #[must_use]
    pub fn start(worker: W) -> Self {
        let (worker, shutdown) = (Arc::new(worker), CancellationToken::new());
        let (running, stop) = (Arc::clone(&worker), shutdown.clone());
        let work = tokio::spawn(async move { running.run(stop).await });
        Self { worker, shutdown, work }
    }

    /// The worker.
    #[must_use]
    pub fn worker(&self) -> &W {
        &self.worker
    }

    /// Waits for a condition while it runs.
    ///
    /// # Errors
    /// When it ends by itself, or the condition never comes.
    pub async fn until(&self, description: &str, mut condition: impl FnMut() -> Result<bool>) -> Result<()> {
        until(description, || {
            ensure!(!self.work.is_finished(), "the worker ended by itself before {description}");
            condition()
        })
        .await
        .with_context(|| format!("{:?}, {:?}", self.worker.summary(), self.worker.health().read()))
    }

    /// Waits until it is not ready, for a reason that holds `text`, and hands that out.
    ///
    /// # Errors
    /// As for `until`.
    pub async fn until_trouble(&self, text: &str) -> Result<String> {
        self.until_issue(text, false).await
    }

    /// Waits until it is ready but degraded, for a reason that contains `text`, and returns that reason.
    ///
    /// # Errors
    /// As for `until`.
    pub async fn until_degraded(&self, text: &str) -> Result<String> {
        self.until_issue(text, true).await
    }

    async fn until_issue(&self, text: &str, is_ready: bool) -> Result<String> {
        let mut found = None;
        let issue = self.until("the health issue", || {
            let health = self.worker.health().read();
            found = health.reasons.into_iter().find(|reason| reason.contains(text));
            Ok(health.ready == is_ready && found.is_some())
        });
        issue.await.with_context(|| format!("no word of {text:?}"))?;
        found.context("no reason")
    }

    /// Waits until it ends by itself.
    ///
    /// # Errors
    /// Its own, or that it does not.
    pub async fn end(self) -> Result<Summary> {
        let ended = tokio::time::timeout(PATIENCE, self.work).await;
        Ok(ended.with_context(|| format!("it goes on: {:?}", self.worker.summary()))???)
    }

    /// Stops it in order, with nothing left in flight.
    ///
    /// # Errors
    /// When it fails.
    pub async fn stop(self) -> Result<Summary> {
        self.shutdown.cancel();
        let summary = self.work.await??;
        ensure!(summary.in_flight == 0, "left in flight: {summary:?}");
        Ok(summary)
    }

    /// Drops it where it stands: nothing runs on, nothing is given back, nothing more is settled. Says how many
    /// deliveries it leaves to others, with those that it had to give back before.
    pub async fn abandon(self) -> u64 {
        self.work.abort();
        let _ = self.work.await;
        let summary = self.worker.summary();
        summary.in_flight + summary.unsettled
    }
}
