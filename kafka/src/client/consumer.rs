//! [`KafkaConsumer`], the handle that starts and stops the poll thread.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use einmal::__private::quota::Amount;
use einmal::__private::{Deployment, Rewind};
use einmal::worker::{HealthCell, Member, WorkerConfig};
use futures_util::FutureExt;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::client::lost_offsets::LostOffsets;
use crate::client::poll::Poller;
use crate::client::session::Session;
use crate::client::state::{ConsumerState, lock};
use crate::client::threads::Threads;
use crate::client::topics::{self, Expectations};
use crate::config::KafkaConfig;
use crate::error::{KafkaError, KafkaErrorKind};
use crate::names;
use crate::offsets::ledger::Ledger;
use crate::source::{AckSender, Command, DeliveryQueue, KafkaSource};
use crate::token::TokenProvider;

/// What a consumer knows of its worker.
#[derive(Clone, Debug)]
pub(crate) struct WorkerLink {
    pub(crate) expectations: Expectations,
    pub(crate) config: WorkerConfig,
    pub(crate) deployment: Arc<Deployment>,
    pub(crate) rewind: Rewind,
}

/// The partitions' backlogs together hold up to this many times as many messages as the delivery queue.
const BACKLOG_FACTOR: usize = 64;

/// How long `close` waits beyond its timeout before it abandons the thread.
const GRACE: Duration = Duration::from_secs(1);

/// The handle of a running consumer group member, used to stop it.
///
/// The member runs on its own thread. Dropping the handle starts closing the member, without waiting for it. The
/// runtime's shutdown then waits up to five seconds for the member's threads.
///
/// ```no_run
/// use einmal::worker::Worker;
/// use einmal_kafka::{KafkaConfig, KafkaConsumer};
/// use tokio_util::sync::CancellationToken;
///
/// async fn consume(config: &KafkaConfig, worker: Worker, shutdown: CancellationToken) -> anyhow::Result<()> {
///     let (source, consumer) = KafkaConsumer::start(config, worker.health().clone())?;
///     let result = worker.run(source, shutdown).await;
///     // Commit the settled offsets even if the worker has failed.
///     consumer.close().await?;
///     result?;
///     Ok(())
/// }
/// ```
#[derive(Debug)]
pub struct KafkaConsumer {
    commands: Sender<Command>,
    /// Receives the result of the poll loop, before the client is dropped.
    ended: oneshot::Receiver<Result<(), KafkaError>>,
    /// Completes when the client has been dropped.
    dropped: oneshot::Receiver<()>,
    close_timeout: Duration,
    threads: Threads,
    /// Whether `close` was called. Its caller then decides how long to wait.
    is_closing: bool,
}

impl KafkaConsumer {
    /// Starts joining the group, and returns immediately with the source of the messages.
    ///
    /// The source ends when the consumer is closed or fails permanently. After a failure,
    /// [`close`](KafkaConsumer::close) returns the error and `health` is no longer live.
    ///
    /// # Errors
    /// Fails if the client can't be created from the settings or can't subscribe, or if a thread can't be spawned.
    pub fn start(config: &KafkaConfig, health: HealthCell) -> Result<(KafkaSource, Self), KafkaError> {
        let Some(password) = &config.password else { return Self::start_for_worker(config, health, None) };
        let problem = match password.get().now_or_never() {
            Some(Ok(password)) => {
                return Self::start_for_worker(&config.with_password(&password), health, None);
            }
            Some(Err(error)) => error.to_string(),
            None => {
                "the password function did not return immediately, and only a KafkaWorker can wait for it"
                    .to_owned()
            }
        };
        Err(KafkaError::new(KafkaErrorKind::Setup, problem))
    }

    /// Like [`start`](Self::start), but also checks the topics against the worker's expectations and applies its
    /// limits.
    pub(crate) fn start_for_worker(
        config: &KafkaConfig,
        health: HealthCell,
        worker: Option<WorkerLink>,
    ) -> Result<(KafkaSource, Self), KafkaError> {
        // This also tells the provider the runtime, which the client's threads don't know.
        config.tokens.iter().for_each(TokenProvider::refresh_if_due);
        let (commands, received) = channel();
        let queue = Arc::new(DeliveryQueue::new(config.limits.queue_len, config.limits.queue_bytes));
        let worker_config = worker.as_ref().map(|worker| worker.config);
        let waiting =
            Amount { messages: BACKLOG_FACTOR * config.limits.queue_len, bytes: config.limits.queue_bytes };
        let ledger = Ledger::new(AckSender::new(commands.clone()), worker_config, waiting)
            .with_batches(config.limits.batch);
        let mut state = ConsumerState::new(ledger, queue.clone(), config, received, health.clone());
        let expectations = worker.as_ref().map(|worker| worker.expectations.clone());
        state.client_health.start();
        let threads = Threads::default();
        if let Some(WorkerLink { deployment, rewind, .. }) = worker {
            state.lost_offsets =
                LostOffsets::start(config, Arc::clone(&deployment), &threads, &state.stopped);
            state.deployment = deployment;
            state.rewind = rewind;
        }
        state.topics =
            topics::watch(config.clone(), expectations, health.clone(), &threads, state.stopped.clone());
        // Topics that match a pattern are inspected when they are assigned.
        state.inspect_topics(config.topics.iter().filter(|topic| !topic.starts_with('^')));
        let state = Arc::new(Mutex::new(state));
        // If the start fails, stop the helper threads that are already running, or they would wait forever.
        let stop_helper_threads = |_: &KafkaError| {
            lock(&state).stop_helper_threads();
            threads.join_before_exit();
        };
        let session = Session::start(config, &state, &commands, &threads).inspect_err(stop_helper_threads)?;
        let (ended_tx, ended) = oneshot::channel();
        let (dropped_tx, dropped) = oneshot::channel();
        let thread = PollThread {
            config: config.clone(),
            state: state.clone(),
            commands: commands.clone(),
            health,
            threads: threads.clone(),
        };
        let polling = threads.spawn("einmal-kafka", move || {
            let mut session = Some(session);
            let _ = ended_tx.send(thread.run(&mut session));
            // An unresponsive broker can block this. Everything that waits for it has a timeout.
            if let Some(session) = session {
                session.close();
            }
            let _ = dropped_tx.send(());
        });
        polling.inspect_err(stop_helper_threads)?;
        let source = KafkaSource { queue, commands: commands.clone() };
        Ok((
            source,
            Self { commands, ended, dropped, close_timeout: config.limits.close, threads, is_closing: false },
        ))
    }

    /// Stops delivering messages. Deliveries in flight can still be settled, and the consumer stays in its group.
    pub fn stop_intake(&self) {
        let _ = self.commands.send(Command::StopIntake);
    }

    /// Commits the settled offsets, leaves the group and ends the source. Call it after the worker has stopped.
    /// It also joins the consumer's threads, so that no client is running when the process exits.
    ///
    /// # Errors
    /// Returns the error that had already stopped the consumer, if there is one. Also fails if the consumer did not
    /// close within its timeout, in which case its thread is abandoned.
    ///
    /// # Cancel safety
    /// Closing continues if the future is dropped. Only its result is lost.
    pub async fn close(mut self) -> Result<(), KafkaError> {
        let _ = self.commands.send(Command::Close(self.close_timeout));
        self.is_closing = true;
        let close_timeout = self.close_timeout;
        let _ = tokio::time::timeout(close_timeout + GRACE, self.threads.join()).await;
        self.threads.warn_if_running();
        self.ended.try_recv().unwrap_or(Ok(()))?;
        // Only the current client affects the offsets and the group, so another thread that is late is no error.
        if self.dropped.try_recv() != Err(oneshot::error::TryRecvError::Empty) {
            return Ok(());
        }
        tracing::error!("the Kafka client did not close in time; its thread is abandoned");
        Err(KafkaError::new(
            KafkaErrorKind::NotClosed,
            format!("the Kafka client did not close in {close_timeout:?}"),
        ))
    }
}

#[async_trait]
impl Member for KafkaConsumer {
    type Error = KafkaError;

    fn stop_intake(&self) {
        Self::stop_intake(self);
    }

    async fn close(self) -> Result<(), KafkaError> {
        Self::close(self).await
    }
}

impl Drop for KafkaConsumer {
    fn drop(&mut self) {
        let _ = self.commands.send(Command::Close(self.close_timeout));
        if !self.is_closing && Handle::try_current().is_ok() {
            self.threads.join_before_exit();
        }
    }
}

/// The data that moves to the poll thread.
struct PollThread {
    config: KafkaConfig,
    state: Arc<Mutex<ConsumerState>>,
    commands: Sender<Command>,
    health: HealthCell,
    threads: Threads,
}

impl PollThread {
    /// Runs until the consumer is closed or fails. Leaves the last session for the caller to close.
    fn run(&self, session: &mut Option<Session>) -> Result<(), KafkaError> {
        let result = catch_unwind(AssertUnwindSafe(|| self.poll(session))).unwrap_or_else(|panic| {
            let text = panic_text(&*panic);
            Err(KafkaError::new(KafkaErrorKind::Panicked, format!("the Kafka thread panicked: {text}")))
        });
        if let Err(error) = &result {
            tracing::error!(%error, "the Kafka consumer has stopped");
            self.health.fatal(error.to_string());
        }
        let mut state = lock(&self.state);
        state.stop_helper_threads();
        state.ledger.end_all();
        state.queue.end();
        result
    }

    fn poll(&self, session: &mut Option<Session>) -> Result<(), KafkaError> {
        while let Some(current) = session.as_ref()
            && let Some(restart) = Poller::new(&current.consumer, self.config.is_static()).run()?
        {
            metrics::counter!(names::CLIENT_RESTARTS, "reason" => restart.label()).increment(1);
            session.take().map_or(Ok(()), |old| old.retire(restart, &self.threads))?;
            if lock(&self.state).close_by.is_none() {
                *session = Some(Session::start(&self.config, &self.state, &self.commands, &self.threads)?);
            }
        }
        Ok(())
    }
}

fn panic_text(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("(no text)")
}
