//! [`Consumer`], the settings of one worker of a service, for every kind of source.

mod hook;
mod ids;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use einmal::__private::{build_worker, with_dead_letter_hook};
use einmal::jobs::Jobs;
use einmal::worker::{
    CircuitBreaker, DurableRetries, Lanes, Limits, PauseSwitch, RateLimit, Rebuild, WorkerBuilder,
    WorkerConfig,
};
use einmal::{DedupStore, Identify, InboxMode, InvalidSetting, Mode, ModeSwitch, Policy, Scope, Settings};

use self::ids::IdChoices;
use crate::service::environment::PartKind;
use crate::service::follows::Follower;
use crate::service::scopes::ScopeUser;
use crate::service::wiring::{BuildPart, ErasedHandler, Wiring};
use crate::source::Source;

type Change<K> = Box<dyn FnOnce(WorkerBuilder<K>) -> WorkerBuilder<K> + Send>;

/// What a [`Service`](crate::Service) consumes, and how.
///
/// Get one from a broker's [`subscribe`](crate#changing-the-broker) or from [`Consumer::jobs`], and pass it to
/// [`Service::consume`](crate::Service::consume).
///
#[cfg_attr(all(doctest, not(feature = "kafka")), doc = "```text")]
#[cfg_attr(any(not(doctest), feature = "kafka"), doc = "```")]
/// use einmal_app::{Kafka, RateLimit};
///
/// let payments = Kafka::new("localhost:9092")
///     .subscribe("payments", "ledger")
///     .id_at("/payment/id")
///     .order_by_key()
///     .concurrency(16)
///     .rate_limit(RateLimit::per_second(200));
/// ```
///
/// # Defaults
/// | setting | Kafka | RabbitMQ | NATS | SQS | jobs |
/// |---|---|---|---|---|---|
/// | [order](Self::order_by_key) | by partition | none | none | FIFO: by group | none |
/// | [scope](Self::scope), unless `subscribe` names it | the group | the queue | `<stream>.<consumer>` | the queue | the queue |
/// | [message ID](Self::id_at) | [well-known headers](einmal::Identify::default) | the same, or `message_id` | the same, or `Nats-Msg-Id` | the same, in attributes | the job's ID |
///
/// MQTT messages run as jobs, ordered by topic. Their scope is the subscription's name, and their ID is in a well-known
/// user property.
///
/// Outcomes are [retained](Self::policy) for eight days. Up to 64 handlers run concurrently, each for at most five
/// minutes. A failing message is retried for 18 hours, unless [durable retries](Self::durable_retries) are off.
///
/// Dead letters are stored in the store, with their payloads, where the admin page and the `einmal` command can
/// redrive them. To publish them to the broker as well, see `dead_letter_topic`, `dead_letter_queue` and
/// `dead_letter_subject`.
#[must_use = "a consumer does nothing until it is passed to `Service::consume`"]
pub struct Consumer<K: Source> {
    pub(crate) source: K,
    /// The broker's destination for dead letters, in addition to the store.
    pub(crate) dead_letters: Option<K::Letters>,
    /// The job queue that gets a job for each dead letter.
    hook: Option<Jobs>,
    /// The name that was passed to `subscribe`.
    default_scope: Option<String>,
    /// The arguments of all calls of `scope`.
    scopes: Vec<String>,
    pub(crate) ids: IdChoices,
    /// The consumers that a job queue follows.
    pub(crate) follows: Vec<String>,
    drain: Option<Duration>,
    changes: Vec<Change<K>>,
}

impl<K: Source> fmt::Debug for Consumer<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Consumer").field("source", &self.source.describe()).finish_non_exhaustive()
    }
}

/// # Order
impl<K: Source> Consumer<K> {
    /// Handles the messages of each key in order, and different keys concurrently, so that a slow key delays no other.
    ///
    /// | source | key | messages without a key |
    /// |---|---|---|
    /// | Kafka, your own source | the record key | run in the order of their partition |
    /// | RabbitMQ | the routing key, unless it is the queue's name | share one key |
    /// | NATS | the subject, unless it is the stream's name | share one key |
    /// | SQS | the message group | are unordered |
    ///
    /// A [format](Self::format) or [a field](Self::order_by_field) can provide another key, and an empty key counts as no
    /// key. Messages that are in the store already keep their order. Jobs and MQTT messages are always ordered by key.
    ///
    /// A dead letter [holds its key](DurableRetries::dead_letter_holds_key) until it is redriven or archived. On RabbitMQ
    /// and NATS, one replica reads at a time.
    ///
    /// A batch or a shared transaction has several keys, so a slow one delays those keys.
    ///
    /// A consumer has one order, so this can't be combined with [`strict_partition_order`](Self::strict_partition_order)
    /// or [`unordered`](Self::unordered).
    #[doc(alias("order", "ordering"))]
    pub fn order_by_key(self) -> Self {
        self.configure(WorkerBuilder::order_by_key)
    }

    /// Like [`order_by_key`](Self::order_by_key), but the key is the string or number at the JSON `pointer`, such as
    /// `/order_id`. With a [format](Self::format), it is read from the decoded event. A message without such a value has
    /// no key. The message's ID and its parsing do not change. In a URL-encoded form, the pointer names a field.
    ///
    /// Messages run in the order in which they arrive, so on Kafka, equal values must share a partition. A job queue
    /// refuses this, because each job gets its [ordering key](crate::Job::ordering_key) when it is enqueued.
    pub fn order_by_field(self, pointer: &str) -> Self {
        let pointer = pointer.to_owned();
        self.configure(move |builder| builder.order_by_field(&pointer))
    }

    /// Handles each partition or queue in order even if a message fails: it blocks all later messages until it
    /// succeeds or is dead-lettered. On RabbitMQ and NATS, one replica reads at a time.
    pub fn strict_partition_order(self) -> Self {
        self.configure(WorkerBuilder::strict_partition_order)
    }

    /// Handles all messages concurrently, even those of one partition or key. Jobs and MQTT messages always follow their
    /// keys, so their consumers refuse this.
    #[doc(alias = "lanes")]
    pub fn unordered(self) -> Self {
        self.configure(|builder| builder.lanes(Lanes::None))
    }
}

/// # Failures and retries
impl<K: Source> Consumer<K> {
    /// Sets the handler's time limit, deadline, attempts, backoff and batch size, and the retention of its outcomes. Values
    /// that the policy does not set keep their [defaults](Self#defaults), or the values of an earlier policy.
    #[doc(alias("retries", "retention", "timeout"))]
    pub fn policy(self, policy: Policy) -> Self {
        self.configure(move |builder| builder.policy(policy))
    }

    /// Sets the [`DurableRetries`], with which a failing message delays only its own key, or turns them off with `None`.
    ///
    /// By default, a message waits in the store only if that is durable or is Redis with `appendfsync everysec`, and
    /// otherwise at its broker. This call makes it wait in any store, which then holds its only copy, unless it sets only
    /// `dead_letter_holds_key(false)`. With [`strict_partition_order`](Self::strict_partition_order), it stays at its
    /// broker regardless, and so does one from a FIFO queue unless the store is a durable embedded one.
    ///
    /// Without them, a message gets five [attempts](Self::policy), and the [circuit breaker](Self::circuit_breaker) is on.
    pub fn durable_retries(self, retries: impl Into<Option<DurableRetries>>) -> Self {
        let retries = retries.into();
        self.configure(move |builder| builder.durable_retries(retries))
    }

    /// Sets the circuit breaker, or turns it off with `None`. By default, only a consumer without
    /// [durable retries](Self::durable_retries) has one.
    ///
    /// When several different messages fail in a row, the breaker stops the consumer from taking work and from
    /// counting attempts, until a probe succeeds.
    pub fn circuit_breaker(self, breaker: impl Into<Option<CircuitBreaker>>) -> Self {
        let breaker = breaker.into();
        self.configure(move |builder| builder.circuit_breaker(breaker))
    }
}

/// # Limits
impl<K: Source> Consumer<K> {
    /// Sets the maximum number of concurrent handlers, from 1 to 100,000. The default is 64. Messages that
    /// are [ordered](Self::order_by_key) together form a lane, which runs one handler at a time.
    ///
    /// Lanes whose last handlers took 250 ms or longer together use at most seven eighths of the concurrency, so that
    /// other messages can start immediately. A concurrency below 32 has no such reserve. Unordered messages start in
    /// their order of arrival, and a handler that hangs keeps its slot until its time limit.
    pub fn concurrency(self, handlers: usize) -> Self {
        self.configure(move |builder| builder.concurrency(handlers))
    }

    /// Limits how often this process starts the handler. Duplicates do not count against the limit.
    pub fn rate_limit(self, limit: RateLimit) -> Self {
        self.configure(move |builder| builder.rate_limit(limit))
    }

    /// Sets all limits on what is in flight. To limit only the handlers, call [`concurrency`](Self::concurrency).
    /// An earlier concurrency remains if [`Limits::handlers`] has its default value.
    pub fn limits(self, limits: Limits) -> Self {
        self.configure(move |builder| builder.limits(limits))
    }

    /// Shortens the time for which running handlers may continue at shutdown. The default and the maximum is 60 % of
    /// the service's [`shutdown_timeout`](crate::Service::shutdown_timeout).
    pub const fn drain(mut self, drain: Duration) -> Self {
        self.drain = Some(drain);
        self
    }
}

/// # Operation and other settings
impl<K: Source> Consumer<K> {
    /// Lets your code pause and resume the consumer, through a clone of `switch`.
    pub fn pause_switch(self, switch: PauseSwitch) -> Self {
        self.configure(|builder| builder.pause_switch(switch))
    }

    /// Sets whether deduplication is enforced, only observed, or off.
    pub fn mode(self, mode: impl Into<ModeSwitch>) -> Self {
        let mode = mode.into();
        self.configure(|builder| builder.mode(mode))
    }

    /// Rebuilds the projection of the Kafka group or NATS consumer `previous`, without repeating its sends and jobs.
    /// This consumer needs a new name. See [`WorkerBuilder::rebuilds`].
    ///
    #[cfg_attr(all(doctest, not(feature = "kafka")), doc = "```text")]
    #[cfg_attr(any(not(doctest), feature = "kafka"), doc = "```")]
    /// let payments = einmal_app::Kafka::new("localhost:9092").subscribe("payments", "ledger-2").rebuilds("ledger");
    /// ```
    #[doc(alias("replay", "rewind"))]
    pub fn rebuilds(self, previous: impl Into<Rebuild>) -> Self {
        let previous = previous.into();
        self.configure(|builder| builder.rebuilds(previous))
    }

    /// Sets how a PostgreSQL inbox stores its claims and outcomes. The default is [`InboxMode::SingleWrite`].
    ///
    #[cfg_attr(all(doctest, not(feature = "kafka")), doc = "```text")]
    #[cfg_attr(any(not(doctest), feature = "kafka"), doc = "```")]
    /// use einmal_app::{Kafka, einmal::InboxMode};
    ///
    /// let payments = Kafka::new("localhost:9092")
    ///     .subscribe("payments", "ledger")
    ///     .inbox_mode(InboxMode::ClaimFirst);
    /// ```
    pub fn inbox_mode(self, mode: InboxMode) -> Self {
        self.configure(move |builder| builder.inbox_mode(mode))
    }

    /// Gives access to all settings of the worker's builder, after the service has applied its defaults.
    ///
    /// ```
    /// # use einmal_app::{Consumer, Source, einmal::Tombstones};
    /// # fn example<K: Source>(consumer: Consumer<K>) -> Consumer<K> {
    /// consumer.configure(|builder| builder.tombstones(Tombstones::PassOver))
    /// # }
    /// ```
    pub fn configure(
        mut self,
        change: impl FnOnce(WorkerBuilder<K>) -> WorkerBuilder<K> + Send + 'static,
    ) -> Self {
        self.changes.push(Box::new(change));
        self
    }
}

impl<K: Source> Consumer<K> {
    pub(crate) fn new(source: K) -> Self {
        Self {
            source,
            dead_letters: None,
            hook: None,
            default_scope: None,
            scopes: Vec::new(),
            ids: IdChoices::default(),
            follows: Vec::new(),
            drain: None,
            changes: Vec::new(),
        }
    }

    /// Sets a scope that [`scope`](Self::scope) may replace.
    #[cfg(any(feature = "amqp", feature = "mqtt", feature = "nats", feature = "sqs"))]
    pub(crate) fn with_default_scope(mut self, scope: &str) -> Self {
        self.default_scope = Some(scope.to_owned());
        self
    }

    /// Adds the settings that apply to a single delivery to those of a test harness.
    pub(crate) fn apply_to(self, settings: Settings) -> Result<Settings, InvalidSetting> {
        let Self { source, ids, changes, .. } = self;
        let is_jobs = source.job_queue().is_some();
        let identify = settings.id_sources().clone();
        let builder = WorkerBuilder::new(source, WorkerConfig::default()).with_settings(settings);
        let mut builder = changes.into_iter().fold(builder, |builder, change| change(builder));
        if let Some(chosen) = ids.resolve(builder.has_identify())? {
            builder = builder.identify(chosen);
        }
        let settings = builder.into_settings()?;
        Ok(if is_jobs { settings.identify(identify).mode(Mode::Enforce) } else { settings })
    }

    pub(crate) fn into_part(self, handler: ErasedHandler) -> BuildPart {
        Box::new(move |wiring| {
            let name = self.source.describe();
            self.build(wiring, handler).map_err(|error| cannot_start(error, &name))
        })
    }

    /// Builds the worker, and adds it to the service.
    fn build(self, wiring: &mut Wiring, handler: ErasedHandler) -> anyhow::Result<()> {
        let Self {
            source,
            dead_letters,
            hook: dead_letter_hook,
            default_scope,
            scopes,
            ids,
            follows,
            drain,
            changes,
        } = self;
        source.check()?;
        if let Some((queue, hook)) = source.job_queue().zip(dead_letter_hook.as_ref()) {
            wiring.hooks.add(queue, hook.name())?;
        }
        let name = source.describe();
        let is_jobs = source.job_queue().is_some();
        wiring.must_keep_running.fetch_or(source.must_keep_running(), std::sync::atomic::Ordering::Relaxed);
        let hook = source.span_fields();
        let declared_scope =
            scopes.last().or(default_scope.as_ref()).map_or(source.scope(), String::as_str).to_owned();
        let drain = drain.unwrap_or(wiring.drain);
        if drain > wiring.drain {
            let problem =
                format!("must be at most {:?}, not {drain:?}: raise `shutdown_timeout`", wiring.drain);
            return Err(InvalidSetting::new("drain", problem).into());
        }

        let config = WorkerConfig { lanes: source.default_lanes(), ..WorkerConfig::default() };
        let mut builder = wiring.with_defaults(WorkerBuilder::new(source, config)).drain(drain);
        let parse = |scope| {
            Scope::new(scope).map_err(|error| InvalidSetting::new("scope", format!("is invalid: {error}")))
        };
        if let Some(scope) = default_scope.as_ref().filter(|_| scopes.is_empty()) {
            builder = builder.with_default_scope(parse(scope)?);
        }
        for scope in &scopes {
            builder = builder.scope(parse(scope)?);
        }
        if !is_jobs {
            // A store without a queue can't hold dead letters, so they need the broker's destination.
            builder = match wiring.store.queue() {
                Some(_) => builder.dead_letters(dead_letters).store_dead_letters(),
                None => builder.dead_letters(Some(dead_letters.unwrap_or_default())),
            };
        }
        builder = with_dead_letter_hook(builder, dead_letter_hook.as_ref());
        if let Some(traces) = wiring.traces {
            builder = builder.on_span(move |span, delivery| {
                hook(span, delivery);
                (traces.on_delivery)(span, delivery);
            });
        }
        let mut builder = changes.into_iter().fold(builder, |builder, change| change(builder));
        match ids.resolve(builder.has_identify())? {
            Some(chosen) => builder = builder.identify(chosen),
            None if is_jobs || builder.has_identify() => {}
            None => builder = builder.identify(Identify::default().strict_json()),
        }
        let set_scope = builder.explicit_scope();
        let overrides = wiring.variables.overrides(
            set_scope.map_or(&declared_scope, Scope::as_str),
            builder.lease(),
            PartKind::Consumer,
        );
        let scope = set_scope.map_or(declared_scope.as_str(), Scope::as_str).to_owned();
        let user = ScopeUser::consumer(&name, declared_scope, set_scope, handler.type_id);
        let builder = builder.with_overrides(overrides);
        let run = (handler.into_run)();
        let worker = build_worker(builder, Arc::clone(&wiring.store), run).map_err(K::explain)?;

        if !is_jobs && !wiring.store.capabilities().shared {
            log_local_store(&name);
        }
        wiring.follows.candidates.push((scope, K::followed(&worker)));
        if let Some(worker) = K::following(&worker).filter(|_| !follows.is_empty()) {
            wiring.follows.followers.push(Follower { name: name.clone(), worker, follows });
        }
        let (health, run) = K::start(worker, wiring.stop.clone());
        wiring.scopes.add(user)?;
        wiring.add_worker(name, health, !is_jobs, run);
        Ok(())
    }
}

// These functions are outside the generic code above, which is compiled in the user's crate.

fn cannot_start(error: anyhow::Error, name: &str) -> anyhow::Error {
    error.context(format!("{name} can't start"))
}

fn log_local_store(name: &str) {
    tracing::info!(
        "{name} uses a store that other processes can't share: run one replica, or use a shared store such as PostgreSQL"
    );
}
