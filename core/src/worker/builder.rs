//! [`WorkerBuilder`], the builder that all adapters share, and the [`Adapter`] trait through which they add their
//! broker.

pub(crate) mod batches;
pub(crate) mod choices;
mod for_adapters;
pub(crate) mod own_loop;
mod report;
mod service;

use std::sync::Arc;
use std::time::Duration;

use crate::check::hazard::Confirmations;
use crate::error::InvalidSetting;
use crate::flow::admission::control::{CircuitBreaker, PauseSwitch, RateLimit};
use crate::flow::claim::single_write::InboxMode;
use crate::flow::execution::rebuild::{Rebuild, Rebuilding};
use crate::flow::outcome::retries::inputs::Runner;
use crate::handler::{
    BatchHandler, BatchTxHandler, Batched, BatchedInTx, Context, Failure, Handler, InTx, Recovered, Run,
    TxHandler,
};
use crate::idempotent::erased::checked_flow;
use crate::message::delivery::Delivery;
use crate::message::fingerprint::FingerprintPolicy;
use crate::message::format::Format;
use crate::message::id::Scope;
use crate::message::identify::{Identify, Tombstones};
use crate::message::order_field::OrderField;
use crate::mode::ModeSwitch;
use crate::outbox::Outbox;
use crate::policy::Policy;
use crate::process_state::hazards::confirm;
use crate::settings::Settings;
use crate::store::DedupStore;
use crate::store::transactional::TransactionalStore;

use super::{DurableRetries, Lanes, Limits, Worker, WorkerConfig};
use batches::BatchNeeds;
use choices::{Choices, OrderChoice};
use report::WorkerReport;
pub use report::log_settings;
pub use service::Overrides;

/// The broker-specific part of a [`WorkerBuilder`], usually the consumer's configuration.
pub trait Adapter: Sized {
    /// The type of the setting that selects the dead-letter destination. Its `Default` is used unless the user sets
    /// another.
    type Letters: Default;
    /// The worker that is built.
    type Worker;
    /// The error of building it.
    type Error: From<InvalidSetting>;

    /// Returns the default scope, such as the consumer group or the queue.
    fn scope(&self) -> &str;

    /// Returns whether the worker should warn at startup if its store is local to the process, because a broker could
    /// redeliver a message to a process with another store. It has no other effect.
    ///
    /// Return `false` if messages come from the store, if only one process can receive them, or if the adapter detects
    /// other replicas itself, as those for Kafka and RabbitMQ do.
    fn has_broker(&self) -> bool {
        true
    }

    /// Returns whether the adapter divides `limits.deliveries` among partitions.
    #[doc(hidden)]
    fn __private_has_partition_quotas(&self) -> bool {
        false
    }

    /// Validates `chosen` against the adapter's own settings and adds the dead-letter destination. It then calls
    /// `worker` with the final settings, and connects the result to the consumer.
    ///
    /// # Errors
    /// When settings are out of range or contradict each other.
    fn join(
        self,
        chosen: Chosen<Self::Letters>,
        worker: impl FnOnce(Settings) -> Result<Worker, InvalidSetting>,
    ) -> Result<Self::Worker, Self::Error>;
}

/// The options that the user set on a [`WorkerBuilder`], as they are passed to the [`Adapter`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Chosen<L> {
    /// The settings, including scope and policy.
    pub settings: Settings,
    /// The handler's policy.
    pub policy: Policy,
    /// The ordering and concurrency settings.
    pub worker: WorkerConfig,
    /// The dead-letter destination. With `None`, a message that fails permanently stays unsettled.
    pub letters: Option<L>,
    pub(crate) choices: Choices,
    batch_needs: Option<BatchNeeds>,
}

/// For adapters: returns whether the lanes come from [`WorkerBuilder::order_by_key`].
#[must_use]
pub fn orders_by_key<L>(chosen: &Chosen<L>) -> bool {
    chosen.choices.orders_by_key()
}

/// For adapters: returns whether the user has called [`WorkerBuilder::order_by_field`].
#[must_use]
pub const fn orders_by_field<L>(chosen: &Chosen<L>) -> bool {
    chosen.settings.order_field.is_some()
}

/// Builds the worker of an adapter.
///
/// # Examples
///
/// ```
/// use einmal::jobs::Jobs;
/// use einmal::{Context, Failure, MemoryStore, Policy};
///
/// async fn send_email(context: Context) -> Result<(), Failure> {
///     println!("writing to {}", context.json::<String>()?);
///     Ok(())
/// }
///
/// // Job queues and broker adapters have the same builder.
/// let store = MemoryStore::default();
/// let jobs = Jobs::builder(store.clone(), "emails").build()?;
/// let policy = Policy::builder().max_attempts(10).build()?;
/// let worker = jobs.worker().policy(policy).build(store, send_email)?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct WorkerBuilder<A: Adapter> {
    adapter: A,
    scope: Option<Scope>,
    rebuild: Option<Rebuild>,
    accepted: Vec<String>,
    default_lanes: Lanes,
    chosen: Chosen<A::Letters>,
}

impl<A: Adapter> WorkerBuilder<A> {
    /// For adapters: creates a builder with `worker` as the default configuration.
    pub fn new(adapter: A, worker: WorkerConfig) -> Self {
        let mut settings = Settings::default();
        settings.runner = Runner::Consumer;
        let chosen = Chosen {
            settings,
            policy: Policy::default(),
            worker,
            letters: Some(A::Letters::default()),
            choices: Choices::default(),
            batch_needs: None,
        };
        Self {
            adapter,
            scope: None,
            rebuild: None,
            accepted: Vec::new(),
            default_lanes: worker.lanes,
            chosen,
        }
    }

    pub(crate) const fn adapter(&self) -> &A {
        &self.adapter
    }

    pub(crate) const fn settings_mut(&mut self) -> &mut Settings {
        &mut self.chosen.settings
    }

    /// Sets the scope within which a message ID is handled once. The default is the consumer group or the queue. Two
    /// different scopes are refused.
    pub fn scope(mut self, scope: Scope) -> Self {
        self.chosen.choices.set_scope(&scope);
        self.scope = Some(scope);
        self
    }

    /// Rebuilds the projection of the Kafka group or NATS consumer `previous`, and then replaces it. This worker needs
    /// a new name, so that it reads the whole log in a new scope.
    ///
    /// On its first start, it waits until `previous` has stopped, and records its position in the store. The handler
    /// runs for every message, but its sends and jobs are dropped for those that `previous` has handled. See
    /// [`Context::is_rebuilding`].
    #[doc(alias("replay", "rewind"))]
    pub fn rebuilds(mut self, previous: impl Into<Rebuild>) -> Self {
        self.rebuild = Some(previous.into());
        self
    }

    /// Confirms a change at which the worker has stopped with a [`WorkerError::Hazard`](super::WorkerError::Hazard).
    /// Pass the `value` that the error has printed, which is valid for three days. An empty one confirms nothing.
    /// For tests, `new-scope` and `new-store` alone are permanent.
    ///
    /// A service reads this value from the variable `EINMAL_ACCEPT`.
    #[doc(alias("confirm", "EINMAL_ACCEPT"))]
    pub fn accept(mut self, value: impl Into<String>) -> Self {
        self.accepted.push(value.into());
        self
    }

    /// Sets where message IDs are found. [`Identify::default`] reads well-known headers and the payload of a
    /// structured CloudEvent. It never uses the record key or the offset.
    pub fn identify(mut self, identify: Identify) -> Self {
        self.chosen.settings = self.chosen.settings.identify(identify);
        self.chosen.choices.set_identify();
        self
    }

    /// Sets the [format](crate::format) that decodes each message for its ID, its fingerprint and the handler.
    pub fn format(mut self, format: impl Format) -> Self {
        self.chosen.settings = self.chosen.settings.format(format);
        self
    }

    /// Sets how an inbox stores its claims and outcomes. The default is [`InboxMode::SingleWrite`].
    pub const fn inbox_mode(mut self, mode: InboxMode) -> Self {
        self.chosen.settings.inbox_mode = Some(mode);
        self
    }

    /// Sets which parts of a message must match for it to count as a duplicate.
    pub fn fingerprint(mut self, fingerprint: FingerprintPolicy) -> Self {
        self.chosen.settings = self.chosen.settings.fingerprint(fingerprint);
        self
    }

    /// Sets what happens to records without a value.
    pub fn tombstones(mut self, tombstones: Tombstones) -> Self {
        self.chosen.settings = self.chosen.settings.tombstones(tombstones);
        self
    }

    /// Sets the handler's timeouts, retries and limits. Values that `policy` does not set stay as they are.
    pub fn policy(mut self, policy: Policy) -> Self {
        self.chosen.policy = policy.after(self.chosen.policy);
        self
    }

    /// Sets several settings for ordering and concurrency. To change one, use a setter such as [`lanes`](Self::lanes)
    /// or [`concurrency`](Self::concurrency).
    ///
    /// A field that has its default value does not undo an earlier call. However, on an unordered queue, its
    /// `Lanes::Partition` runs the messages one at a time, unless you have chosen another order.
    pub fn worker(mut self, worker: WorkerConfig) -> Self {
        // The user may need this order, so it wins over an adapter that has none, although it is the field's default.
        if self.default_lanes == Lanes::None {
            self.chosen.worker.lanes = worker.lanes;
        }
        self.chosen.choices.set_config(worker);
        self
    }

    /// Sets which deliveries are processed in order. The default depends on the adapter. Two different orders are
    /// refused.
    ///
    /// With [durable retries](Self::durable_retries), a failed message delays only its own key, even under
    /// [`Lanes::Partition`]. To block the whole partition, call [`strict_partition_order`](Self::strict_partition_order).
    pub fn lanes(mut self, lanes: Lanes) -> Self {
        self.chosen.choices.set_order(OrderChoice::Lanes(lanes));
        self
    }

    /// Processes each partition or queue in order even if a message fails: it blocks all later messages until it
    /// succeeds or is dead-lettered. On RabbitMQ and NATS, one replica reads at a time.
    pub fn strict_partition_order(mut self) -> Self {
        self.chosen.choices.set_order(OrderChoice::StrictPartition);
        self
    }

    /// Processes the messages of each [ordering key](crate::Delivery::ordering_key) in order, and different keys
    /// concurrently.
    ///
    /// A dead letter [holds its key](DurableRetries::dead_letter_holds_key). On RabbitMQ and NATS, one replica reads at a
    /// time, and messages without a key share one.
    ///
    /// Unlike with [`Lanes::Key`], a Kafka record without a key keeps the order of its partition. An empty key counts as
    /// no key, and so does a routing key or subject that only repeats the name of its queue or stream. Different keys
    /// also share claims, batches and shared transactions, which makes this faster than `Lanes::Key`.
    pub fn order_by_key(mut self) -> Self {
        self.chosen.choices.set_order(OrderChoice::ByKey);
        self
    }

    /// Like [`order_by_key`](Self::order_by_key), but the key is the string or number at the JSON `pointer`, such as
    /// `/order_id`. With a [format](Self::format), it is read from the decoded event. A message without such a value has
    /// no key. The message's ID and its parsing do not change. In a URL-encoded form, the pointer names a field.
    pub fn order_by_field(mut self, pointer: &str) -> Self {
        let field = OrderField(pointer.into());
        let earlier = self.chosen.settings.order_field.replace(field.clone());
        self.chosen.choices.set_order_field(earlier.as_ref(), &field);
        self
    }

    /// Sets the maximum number of concurrent handlers. See [`Limits::handlers`].
    pub fn concurrency(mut self, handlers: usize) -> Self {
        self.chosen.choices.handlers = Some(handlers);
        self
    }

    /// Sets the concurrency and memory limits. A field that has its default value does not undo an earlier call.
    pub fn limits(mut self, limits: Limits) -> Self {
        self.chosen.choices.set_limits(limits);
        self
    }

    /// Sets how long running handlers may continue after a shutdown request. See [`WorkerConfig::drain`].
    pub fn drain(mut self, drain: Duration) -> Self {
        self.chosen.choices.drain = Some(drain);
        self
    }

    /// Sets how long a delivery may be in flight before the worker fails readiness. The default is three times the
    /// policy's `time_limit`, and at least 15 min. See [`WorkerConfig::stalled_after`].
    pub fn stalled_after(mut self, stalled_after: Duration) -> Self {
        self.chosen.choices.stalled_after = Some(stalled_after);
        self
    }

    /// Sets the [`DurableRetries`], or turns them off with `None`. A second call must repeat the values of the first.
    ///
    /// By default, a message waits in the store only if that is durable or is Redis with `appendfsync everysec`, and
    /// otherwise at its broker. This call makes it wait in any store, which then holds its only copy, unless it sets only
    /// `dead_letter_holds_key(false)`. With [`strict_partition_order`](Self::strict_partition_order), it stays at its
    /// broker regardless, and so does one from a FIFO queue unless the store is a durable embedded one.
    pub fn durable_retries(mut self, retries: impl Into<Option<DurableRetries>>) -> Self {
        self.chosen.choices.set_durable_retries(retries.into());
        self
    }

    /// Sets the [`CircuitBreaker`], which protects good messages during an outage behind the handler, or turns it off
    /// with `None`. By default, only a worker without [durable retries](Self::durable_retries) has one.
    pub fn circuit_breaker(mut self, breaker: impl Into<Option<CircuitBreaker>>) -> Self {
        self.chosen.choices.retries.breaker = Some(breaker.into());
        self
    }

    /// Limits the rate at which this worker passes messages to its handler. There is no limit by default.
    pub fn rate_limit(mut self, limit: RateLimit) -> Self {
        self.chosen.settings.control.rate = Some(limit);
        self
    }

    /// Lets `switch` pause and resume this worker. Keep a clone of it.
    pub fn pause_switch(mut self, switch: PauseSwitch) -> Self {
        self.chosen.settings.control.pause = Some(switch);
        self
    }

    /// Sets the dead-letter destination. With `None`, a message that fails permanently stays unsettled, with its
    /// dead letter pending. A consumer whose dead letters [hold their keys](DurableRetries::dead_letter_holds_key) stores
    /// them in any case.
    pub fn dead_letters(mut self, destination: Option<A::Letters>) -> Self {
        self.chosen.letters = destination;
        self
    }

    /// Also stores each dead letter in the store, with its payload, where [operators](crate::operator) can find it.
    /// With `dead_letters(None)`, it goes only to the store.
    pub fn store_dead_letters(mut self) -> Self {
        self.chosen.settings = self.chosen.settings.store_dead_letters();
        self
    }

    /// Declares the destinations that the handler may [send](crate::Context::send) to. A
    /// [`Relay`](crate::relay::Relay) delivers the messages.
    pub fn outbox(mut self, outbox: Outbox) -> Self {
        self.chosen.settings = self.chosen.settings.outbox(outbox);
        self
    }

    /// Sets a function that finds out whether an interrupted run had its effect. See [`Settings::recover`].
    pub fn recover<F, Fut>(mut self, recover: F) -> Self
    where
        F: Fn(Context) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Recovered, Failure>> + Send + 'static,
    {
        self.chosen.settings = self.chosen.settings.recover(recover);
        self
    }

    /// Sets the clock, for tests.
    pub fn clock(mut self, clock: Arc<dyn crate::clock::Clock>) -> Self {
        self.chosen.settings = self.chosen.settings.clock(clock);
        self
    }

    /// Passes each span of a message to `hook`, which can continue the producer's trace. See [`Settings::on_span`].
    pub fn on_span(mut self, hook: impl Fn(&tracing::Span, &Delivery) + Send + Sync + 'static) -> Self {
        self.chosen.settings = self.chosen.settings.on_span(hook);
        self
    }

    /// Sets whether deduplication is enforced, only observed, or off. Pass a [`Mode`](crate::Mode), or a
    /// [`ModeSwitch`] to change it at run time. The default is [`Enforce`](crate::Mode::Enforce).
    pub fn mode(mut self, mode: impl Into<ModeSwitch>) -> Self {
        self.chosen.settings = self.chosen.settings.mode(mode);
        self
    }

    /// Builds a worker that runs `handler` and records its outcomes in `store`.
    ///
    /// # Errors
    /// When settings are out of range, contradict each other, or are not supported by the store.
    pub fn build<S: DedupStore, H: Handler>(self, store: S, handler: H) -> Result<A::Worker, A::Error> {
        build_worker(self, Arc::new(store), Arc::new(handler))
    }

    /// Builds a worker that runs `handler` in the transaction of its outcome.
    ///
    /// # Errors
    /// The same as for [`build`](WorkerBuilder::build).
    pub fn build_in_tx<S, H>(self, store: S, handler: H) -> Result<A::Worker, A::Error>
    where
        S: TransactionalStore,
        H: TxHandler<S>,
    {
        let store = Arc::new(store);
        build_worker(self, Arc::<S>::clone(&store), Arc::new(InTx { store, handler }))
    }

    /// Builds a worker that passes batches of messages to `handler`.
    ///
    /// # Errors
    /// The same as for [`build`](WorkerBuilder::build).
    pub fn build_batch<S: DedupStore, H: BatchHandler>(
        self,
        store: S,
        handler: H,
    ) -> Result<A::Worker, A::Error> {
        build_worker(self, Arc::new(store), Arc::new(Batched(handler)))
    }

    /// Builds a worker that passes batches of messages to `handler`, in the transaction of their outcomes.
    ///
    /// # Errors
    /// The same as for [`build`](WorkerBuilder::build).
    pub fn build_batch_in_tx<S, H>(self, store: S, handler: H) -> Result<A::Worker, A::Error>
    where
        S: TransactionalStore,
        H: BatchTxHandler<S>,
    {
        let store = Arc::new(store);
        build_worker(self, Arc::<S>::clone(&store), Arc::new(BatchedInTx(InTx { store, handler })))
    }

    /// For adapters that have their own kind of handler.
    #[doc(hidden)]
    pub fn build_run<S: DedupStore, H: Run>(self, store: S, handler: H) -> Result<A::Worker, A::Error> {
        build_worker(self, Arc::new(store), Arc::new(handler))
    }
}

/// The implementation of [`WorkerBuilder::build`] and its variants, which is compiled once for each adapter.
///
/// # Errors
/// The same as for [`WorkerBuilder::build`].
pub fn build_worker<A: Adapter>(
    builder: WorkerBuilder<A>,
    store: Arc<dyn DedupStore>,
    handler: Arc<dyn Run>,
) -> Result<A::Worker, A::Error> {
    let WorkerBuilder { adapter, scope, rebuild, accepted, default_lanes, mut chosen } = builder;
    let confirmations = Confirmations::parse("accept", &accepted.join(","))?;
    let has_broker = adapter.has_broker();
    let scope = match scope {
        Some(scope) => scope,
        None => default_scope(adapter.scope())?,
    };
    chosen.choices.check()?;
    chosen.settings.scope = Some(scope.clone());
    chosen.settings.policy = chosen.policy;
    chosen.settings.retry_setup = chosen.choices.retries;
    chosen.worker = chosen.choices.config(&chosen.worker, &chosen.policy);
    chosen.fit_batches(&*handler, &*store, adapter.__private_has_partition_quotas());
    let config = chosen.worker;
    let choices = chosen.choices.clone();
    let parts = WorkerParts {
        store,
        handler,
        scope,
        rebuild,
        confirmations,
        default_lanes,
        config,
        choices,
        has_broker,
    };
    adapter.join(chosen, |settings| parts.build(settings))
}

fn default_scope(name: &str) -> Result<Scope, InvalidSetting> {
    Scope::new(name).map_err(|error| {
        let problem = format!("must be set, because the consumer's name is not a valid scope: {error}");
        InvalidSetting::new("scope", problem)
    })
}

/// Everything that a worker needs besides the settings, which its adapter completes.
struct WorkerParts {
    store: Arc<dyn DedupStore>,
    handler: Arc<dyn Run>,
    scope: Scope,
    rebuild: Option<Rebuild>,
    confirmations: Confirmations,
    default_lanes: Lanes,
    config: WorkerConfig,
    choices: Choices,
    has_broker: bool,
}

impl WorkerParts {
    fn build(self, mut settings: Settings) -> Result<Worker, InvalidSetting> {
        let Self {
            store,
            handler,
            scope,
            rebuild,
            confirmations,
            default_lanes,
            config,
            choices,
            has_broker,
        } = self;
        if let Some(rebuild) = rebuild {
            settings.rebuilding = Some(Rebuilding::new(rebuild, &scope, settings.log.as_deref())?);
        }
        settings.key_choice = choices.key_choice(default_lanes, config.lanes, &settings);
        let report = WorkerReport::new(&settings, config);
        let flow = checked_flow(Arc::clone(&store), &handler, settings)?;
        if flow.dead_letter_holds_key() && config.lanes == Lanes::None && !report.is_for_jobs() {
            let problem = "has no effect on unordered messages: call `order_by_key`, or remove it";
            return Err(InvalidSetting::new("dead_letter_holds_key", problem));
        }
        report.log(&flow.retries);
        if choices.order.is_none() && config.lanes != default_lanes && !report.is_for_jobs() {
            tracing::warn!(
                %scope,
                "`worker` sets `Lanes::Partition`, which runs a queue's messages one at a time: call `lanes` or \
                 `strict_partition_order` to choose the order"
            );
        }
        if has_broker && !store.capabilities().shared {
            tracing::warn!(
                "the store is local to this process, so a message that is redelivered to another process can run again \
                 there; run only one worker process, or use a shared store"
            );
        }
        confirm(flow.client.store.local(), confirmations);
        Worker::from_flow(flow, handler, config).map(Worker::with_start_check)
    }
}
