//! [`Processor`], through which a consumer loop of the user's passes its messages to a service.
//!
//! The calls are the source of an ordinary worker, so a loop gets purging, redrives, pauses and health too.
//!
//! A call has no deadline. An error would turn a long outage into a series of restarts, each of which counts towards a
//! quorum queue's delivery limit. A broker's timeout costs only one redelivery.
//!
//! Invariant: After one call has failed, all later calls fail, so a loop can't commit past an unfinished message.
//! Tested by `fatal_error_fails_this_call_and_all_later_ones_with_its_cause`.

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use einmal::defaults::__private::{OWN_LOOP_MAX_OPEN, own_loop};
use einmal::worker::{Ack, Adapter, Assignment, Chosen, CircuitBreaker, Incoming, Worker};
use einmal::{Delivery, InvalidSetting, Position, Settings};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::sleep;

use super::custom::CustomSource;
use crate::consumer::Consumer;
use crate::service::failure::without_repeats;

/// The worker takes at most this many deliveries in one round.
const CHANNEL_CAPACITY: usize = 64;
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
/// let (_, running) = Service::builder(store).consume(payments.id_at("/id"), handler(book)).start().await?;
/// running.run_until(consume(ledger)).await?
/// # }
/// ```
#[derive(Clone)]
pub struct Processor {
    scope: String,
    calls: mpsc::Sender<Incoming<Reply>>,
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

impl Consumer<CustomSource> {
    /// Creates a consumer of the messages that your own loop passes to the returned [`Processor`]. Add the consumer to
    /// a service, and [start](crate::Service::start) that before the loop.
    ///
    /// A failing message gets five attempts in place, and then becomes a dead letter in the store. Three defaults are
    /// shorter than usual, because the whole loop waits for each message:
    ///
    /// | setting | default | reason |
    /// |---|---|---|
    /// | `time_limit` of the [policy](Self::policy) | 50 s | All attempts fit into Kafka's poll interval of 5 min. |
    /// | `max_open` of the [circuit breaker](Self::circuit_breaker) | 3 min | So does the wait of consecutive messages that fail quickly. |
    /// | `lease` of the policy | 10 s | On a shared store, the loop waits that long for the claim of a killed process. |
    ///
    /// Concurrent calls for one partition or queue run in order, unless you set other [lanes](Self::lanes). A batch
    /// handler gets only the messages of concurrent calls.
    #[doc(alias("lapin", "rdkafka", "own_loop"))]
    pub fn from_loop(scope: impl Into<String>) -> (Self, Processor) {
        connect(scope.into())
    }
}

/// This is not generic, so that it is compiled in this crate.
fn connect(scope: String) -> (Consumer<CustomSource>, Processor) {
    let ((calls, source), (report, failure)) = (mpsc::channel(CHANNEL_CAPACITY), watch::channel(None));
    let processor =
        Processor { scope: scope.clone(), calls: calls.clone(), has_started: Arc::default(), failure };
    let has_started = Arc::clone(&processor.has_started);
    let consumer = Consumer::from_adapter(OwnLoop { scope }, move |worker: Worker, shutdown| async move {
        // A loop usually ends before the shutdown, and a source that ended with it would fail the service.
        let _open = calls;
        has_started.get_or_init(|| true);
        let result = worker.run(source, shutdown).await.map_err(without_repeats);
        report.send_replace(result.as_ref().err().map(|error| format!("{error:#}")));
        result
    });
    let breaker = CircuitBreaker::default().max_open(OWN_LOOP_MAX_OPEN);
    (consumer.durable_retries(None).circuit_breaker(breaker), processor)
}

impl Processor {
    /// Handles `delivery` unless it is a duplicate, and returns when its outcome or its dead letter is durable.
    /// Acknowledge the message, or commit its offset, only after `Ok`.
    ///
    /// The call also waits through a pause, and through an outage of the store or of an
    /// [unavailable](crate::ResultExt::unavailable) dependency. If that outlasts Kafka's `max.poll.interval.ms` or
    /// RabbitMQ's `consumer_timeout`, your client reports an error afterwards, and the redelivery is a duplicate.
    ///
    /// # Errors
    /// Fails only if the service is not running, for example because its store has failed permanently. All later
    /// calls fail too, so end the loop without acknowledging the message.
    ///
    /// # Cancel safety
    /// If the future is dropped, a running attempt finishes and is recorded, but no other starts. Pass the message
    /// again or let the broker redeliver it, and commit no later offset of its partition meanwhile. Run the loop in
    /// [`run_until`](crate::RunningService::run_until), which waits for that attempt before `main` returns.
    pub async fn process(&self, delivery: Delivery) -> anyhow::Result<()> {
        let position = delivery.position().clone();
        let mut failure = self.failure.clone();
        let cause = tokio::select! {
            biased;
            () = self.watch(&position) => NOT_STARTED,
            () = self.settled(delivery) => return Ok(()),
            _ = failure.changed() => STOPPED,
        };
        let (scope, failure) = (&self.scope, failure.borrow());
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
                scope = self.scope,
                %position,
                "the loop still waits for this message, and may exceed Kafka's `max.poll.interval.ms` or RabbitMQ's \
                 `consumer_timeout`: the service's health has the cause"
            );
        }
    }

    /// Completes only if the worker settles the delivery. A worker that drops it is about to stop.
    async fn settled(&self, delivery: Delivery) {
        let ((reply, replied), assignment) = (oneshot::channel(), Assignment::default());
        // Cancelling a running handler could repeat its effect, and would never count the attempts of one that hangs.
        let _no_more_attempts = assignment.closing.clone().drop_guard();
        let incoming = Incoming { delivery, assignment, ack: Reply(reply) };
        if self.calls.send(incoming).await.is_err() || replied.await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

/// Ends a call of [`Processor::process`].
struct Reply(oneshot::Sender<()>);

impl Ack for Reply {
    fn settle(self) {
        // An error means that the call was cancelled.
        let _ = self.0.send(());
    }

    fn can_hand_over(&self) -> bool {
        false
    }
}

struct OwnLoop {
    scope: String,
}

impl Adapter for OwnLoop {
    type Letters = ();
    type Worker = Worker;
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
    ) -> Result<Worker, InvalidSetting> {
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
        let settings = chosen.settings.or_policy(own_loop());
        #[cfg(feature = "amqp")]
        let settings = einmal_amqp::__private::storing_properties(settings);
        let worker = worker(settings)?;
        if worker.policy_at_broker().rules().max_failures < chosen.policy.rules().max_failures {
            let problem = "can't move the messages of your own loop into the store: remove it, or add \
                           `strict_partition_order()` to retry in place for its period";
            return Err(InvalidSetting::new("durable_retries", problem));
        }
        Ok(worker)
    }
}
