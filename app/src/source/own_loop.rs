//! [`Processor`], through which a consumer loop of the user's passes its messages to a service.
//!
//! The calls are the source of an ordinary worker, so a loop gets purging, redrives, pauses and health too.
//!
//! A call has no deadline. An error would turn a long outage into a series of restarts, each of which counts towards a
//! quorum queue's delivery limit. A broker's timeout costs only one redelivery.
//!
//! Invariant: After one call has failed, all later calls fail, so a loop can't commit past an unfinished message.
//! Tested by `fatal_error_fails_this_call_and_all_later_ones_with_its_cause`.

mod calls;
mod concurrency;
mod partition;

use std::fmt;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use einmal::__private::{concurrency_in_default_order, own_loop_settings, sharing_missing_key};
use einmal::worker::{Adapter, Chosen, Summary, Worker};
use einmal::{Clock, Delivery, InvalidSetting, Position, Settings};
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use self::calls::{Call, Calls};
use self::concurrency::ConcurrencyWarning;
use super::custom::CustomSource;
use crate::consumer::Consumer;
use crate::service::failure::without_repeats;

/// How long a call waits for a service that is starting on another task.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// The first warning follows `START_TIMEOUT`, and precedes the default of Kafka's `max.poll.interval.ms`.
const WARNING_INTERVAL: Duration = Duration::from_secs(240);
const NOT_STARTED: &str = "its service was not started: await `Service::start` before the loop";
const STOPPED: &str = "its service has stopped or was dropped: run the loop in `RunningService::run_until`, which returns the cause";

/// Runs a handler for the messages of your own consumer loop. Get it from [`Consumer::from_loop`]. It is cheap to clone.
///
/// ```
/// use einmal_app::{Consumer, Delivery, Json, MemoryStore, Position, Processor, Service, handler};
///
/// async fn book(Json(payment): Json<serde_json::Value>) {
///     println!("booking {} cents", payment["cents"]);
/// }
///
/// async fn consume(ledger: Processor) -> anyhow::Result<()> {
///     for payload in [r#"{"id": "p1", "cents": 100}"#; 2] {
///         // `kafka::delivery_of` and `amqp::delivery_of` convert the messages of rdkafka and lapin.
///         ledger.process(Delivery::new(Position::in_queue("payments"), Some(payload.into()))).await?;
///         // Acknowledge the message here.
///     }
///     Ok(())
/// }
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> anyhow::Result<()> {
/// # let store = MemoryStore::default();
/// let (payments, ledger) = Consumer::from_loop("ledger");
/// let payments = payments.id_at("/id");
/// let (_, running) = Service::builder(store).consume(payments, handler(book)).start().await?;
/// # let shutdown = std::future::pending::<()>();
/// let until_shutdown = async {
///     tokio::select! {
///         result = consume(ledger) => result,
///         // A started service handles no signals, so this future must complete on SIGTERM and Ctrl-C.
///         () = shutdown => Ok(()),
///     }
/// };
/// running.run_until(until_shutdown).await?
/// # }
/// ```
#[derive(Clone)]
pub struct Processor {
    scope: Arc<str>,
    calls: Arc<Calls>,
    /// Set by the worker's start, or by the first call that stops waiting for it.
    has_started: Arc<OnceLock<bool>>,
    /// The worker's error. The channel closes when the worker has stopped.
    failure: watch::Receiver<Option<String>>,
}

impl fmt::Debug for Processor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Processor").field("scope", &self.scope).finish_non_exhaustive()
    }
}

/// # Your own loop
impl Consumer<CustomSource> {
    /// Creates a consumer of the messages that your own loop passes to the returned [`Processor`]. Add the consumer to
    /// a service, and [start](crate::Service::start) that before the loop.
    ///
    /// On a durable store, a failing message [waits there](Self::durable_retries), and the loop continues. The later
    /// messages of its key follow it, which costs one read of the store for each message that has a key. A queue's
    /// messages share one key, unless you call [`order_by_key`](Self::order_by_key), which ignores a routing key that is
    /// the queue's name, or [`unordered`](Self::unordered).
    ///
    /// On other stores, and under a strict order, the loop waits for a failing message. Three defaults are therefore
    /// shorter than usual:
    ///
    /// | setting | default | reason |
    /// |---|---|---|
    /// | `time_limit` of the [policy](Self::policy) | 50 s | Five attempts fit into Kafka's poll interval of 5 min. |
    /// | `max_open` of the [circuit breaker](Self::circuit_breaker) | 3 min | So does the wait of consecutive messages that fail quickly. Retries in the store turn this breaker off. |
    /// | `lease` of the policy | 10 s | On a shared store, the loop waits that long for the claim of a killed process. |
    ///
    /// Concurrent calls for one partition or queue run in the order in which you call [`process`](Processor::process),
    /// whatever the [concurrency](Self::concurrency), unless you call `order_by_key` or [`unordered`](Self::unordered).
    /// A batch handler gets only the messages of concurrent calls.
    #[doc(alias("lapin", "rdkafka", "own_loop"))]
    pub fn from_loop(scope: impl Into<String>) -> (Self, Processor) {
        connect(scope.into())
    }
}

/// This is not generic, so that it is compiled in this crate.
fn connect(scope: String) -> (Consumer<CustomSource>, Processor) {
    let calls = Arc::<Calls>::default();
    let (report, failure) = watch::channel(None);
    let processor = Processor {
        scope: scope.as_str().into(),
        calls: Arc::clone(&calls),
        has_started: Arc::default(),
        failure,
    };
    let has_started = Arc::clone(&processor.has_started);
    let consumer =
        Consumer::from_adapter(OwnLoop { scope }, move |worker: LoopWorker, shutdown| async move {
            has_started.get_or_init(|| true);
            let result = worker.run(&calls, &shutdown).await;
            report.send_replace(result.as_ref().err().map(|error| format!("{error:#}")));
            result
        });
    (consumer, processor)
}

impl Processor {
    /// Handles `delivery` unless it is a duplicate, and returns when its outcome or its dead letter is durable.
    /// Acknowledge the message, or commit its offset, only after `Ok`.
    ///
    /// With [durable retries](Consumer::durable_retries), it also returns when the message waits in the store, because
    /// it or an earlier message of its key has failed. `Ok` can then precede the handler's success.
    ///
    /// The call waits through a pause and through an outage of the store. If a failed message can't move into the store,
    /// it also waits for its retries. If that outlasts Kafka's
    /// `max.poll.interval.ms` or RabbitMQ's `consumer_timeout`, your client reports an error afterwards, and the
    /// redelivery is a duplicate.
    ///
    /// # Order
    /// The message takes its place in its partition or queue when you call this method. It starts when its future, or
    /// that of a later call for the partition or queue, is first polled. The future does not borrow the processor, so
    /// `tokio::spawn(processor.process(delivery))` keeps the order, whereas calls inside spawned tasks have none.
    ///
    /// # Errors
    /// Fails only if the service is not running or has to stop, for example because its store has failed permanently.
    /// All later calls fail too, so end the loop without acknowledging the message.
    ///
    /// # Cancel safety
    /// If the future is dropped, a running attempt finishes and is recorded. Don't acknowledge the message. Run the
    /// loop in [`run_until`](crate::RunningService::run_until), which waits for that attempt before `main` returns.
    ///
    /// If that attempt fails, the message moves into the store if it can, and is retried from there.
    /// Otherwise, a queue's message gets no other attempt until you pass it again, or the broker redelivers it.
    ///
    /// A message with an offset is retained until it is finished, because committing a later offset would skip it. It
    /// gets further attempts only while a call with a higher offset of its partition waits. Such a call first submits
    /// it again, and waits for it. A call with the same offset replaces it.
    ///
    /// The service stops with an error if the message to submit again was passed longer ago than the retention,
    /// because another consumer may have handled it since. It also stops if the loop continues after 100,000 messages
    /// or 128 MiB are retained.
    pub fn process(&self, delivery: Delivery) -> impl Future<Output = anyhow::Result<()>> + Send + use<> {
        let position = delivery.position().clone();
        let delivery = if position.partition().is_none() { sharing_missing_key(delivery) } else { delivery };
        self.clone().finish(self.calls.add(delivery), position)
    }

    async fn finish(self, call: Call, position: Position) -> anyhow::Result<()> {
        let mut failure = self.failure.clone();
        let cause = tokio::select! {
            biased;
            () = self.watch(&position) => NOT_STARTED,
            () = call.settled() => return Ok(()),
            refusal = self.calls.refused() => refusal,
            _ = failure.changed() => STOPPED,
        };
        let scope = &self.scope;
        let failure = failure.borrow();
        let cause = failure.as_deref().unwrap_or(cause);
        anyhow::bail!("the consumer {scope} did not finish {position}, so don't acknowledge it: {cause}")
    }

    /// Warns of a long wait. Completes only if the service has not started in time.
    async fn watch(&self, position: &Position) {
        if self.has_started.get() != Some(&false) {
            sleep(START_TIMEOUT).await;
        }
        while *self.has_started.get_or_init(|| false) {
            sleep(WARNING_INTERVAL).await;
            tracing::warn!(
                scope = &*self.scope,
                %position,
                "the loop still waits for this message, and may exceed Kafka's `max.poll.interval.ms` or RabbitMQ's \
                 `consumer_timeout`: the service's health names the issue, and `einmal stats` has its error"
            );
        }
    }
}

struct LoopWorker {
    worker: Worker,
    clock: Arc<dyn Clock>,
    warning: Option<ConcurrencyWarning>,
}

impl LoopWorker {
    /// Runs until `shutdown`, or until the calls are refused, which shuts the worker down gracefully too.
    async fn run(self, calls: &Arc<Calls>, shutdown: &CancellationToken) -> anyhow::Result<Summary> {
        let source = calls.source(self.clock, self.worker.policy_at_broker().rules().retention, self.warning);
        let stop = shutdown.child_token();
        let mut work = pin!(self.worker.run(source, stop.clone()));
        let result = tokio::select! {
            result = &mut work => result,
            _ = calls.refused() => {
                stop.cancel();
                work.await
            }
        };
        let summary = result.map_err(without_repeats)?;
        calls.refusal().map_or(Ok(summary), |refusal| Err(anyhow::anyhow!("{refusal}")))
    }
}

struct OwnLoop {
    scope: String,
}

impl Adapter for OwnLoop {
    type Letters = ();
    type Worker = LoopWorker;
    type Error = InvalidSetting;

    fn scope(&self) -> &str {
        &self.scope
    }

    /// Suppresses the warning about an embedded store, which a single replica can't act on. `Consumer` logs a note.
    fn has_broker(&self) -> bool {
        false
    }

    fn join(
        self,
        chosen: Chosen<()>,
        worker: impl FnOnce(Settings) -> Result<Worker, InvalidSetting>,
    ) -> Result<LoopWorker, InvalidSetting> {
        // A consumer asks for the broker's destination if its store has no queue.
        if chosen.letters.is_some() {
            let problem = "of your own loop can go only to the store: use a store that has a queue";
            return Err(InvalidSetting::new("dead_letters", problem));
        }
        if einmal::__private::batch_needs(&chosen).is_some() {
            tracing::warn!(
                scope = self.scope,
                "a batch has only the messages of concurrent `process` calls, so a loop that awaits each call waits \
                 the whole linger time for each message"
            );
        }
        let concurrency = concurrency_in_default_order(&chosen);
        let settings = own_loop_settings(chosen);
        #[cfg(feature = "amqp")]
        let settings = einmal_amqp::__private::storing_properties(settings);
        let clock = einmal::__private::clock_of(&settings);
        Ok(LoopWorker {
            worker: worker(settings)?,
            clock,
            warning: concurrency.map(|limit| ConcurrencyWarning { scope: self.scope, limit }),
        })
    }
}
