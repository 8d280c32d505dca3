//! [`Settings`], the configuration of an idempotent handler, and how the flow is built from it.

use std::sync::Arc;

use crate::activity::Activity;
use crate::clock::{Clock, SystemClock};
use crate::dead_letter::DeadLetters;
use crate::error::InvalidSetting;
use crate::flow::admission::control::{ControlSettings, PauseState};
use crate::flow::claim::single_write::InboxMode;
use crate::flow::execution::rebuild::{Log, Rebuilding};
use crate::flow::ordering::{KeyChoice, OrderRule};
use crate::flow::outcome::hook::DeadLetterHook;
use crate::flow::outcome::retries::inputs::{AskedOrder, RetryChoices, Runner, StoreSupport};
use crate::flow::outcome::retries::resolve::resolve;
use crate::flow::{
    BatchState, Flow, Leases, Originals, Publisher, Reports, Routes, Spans, StoreClient, TxState,
};
use crate::handler::{Context, Failure, Recover, Recovered};
use crate::logs::repeats::Repeats;
use crate::message::delivery::Delivery;
use crate::message::fingerprint::FingerprintPolicy;
use crate::message::format::{Decoder, Format};
use crate::message::id::Scope;
use crate::message::identify::IdRule;
use crate::message::identify::{Identifier, Identify, Tombstones};
use crate::message::order_field::OrderField;
use crate::mode::ModeSwitch;
use crate::outbox::{Outbox, OutboxMonitor};
use crate::policy::{OnLate, OnUnknown, Policy};
use crate::process_state::TrackedStore;
use crate::process_state::origins::{Sources, Tracker};
use crate::store::DedupStore;
use crate::store::queue::QueueName;
use crate::store::system_tables::consumer_queue;

/// The configuration of an [`Idempotent`](crate::Idempotent) handler, apart from its store.
///
/// # Examples
///
/// ```
/// use einmal::{IdSource, Identify, Policy, Scope, Settings};
///
/// let settings = Settings::new(Scope::new("billing")?)
///     .identify(Identify::new([IdSource::json_pointer("/event_id")]))
///     .policy(Policy::builder().max_attempts(10).build()?)
///     .store_dead_letters();
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct Settings {
    pub(crate) scope: Option<Scope>,
    decoder: Option<Decoder>,
    /// Only a worker's builder sets this.
    pub(crate) order_field: Option<OrderField>,
    identify: Identify,
    fingerprint: FingerprintPolicy,
    tombstones: Tombstones,
    pub(crate) policy: Policy,
    clock: Arc<dyn Clock>,
    dead_letters: Option<Arc<dyn DeadLetters>>,
    /// Only a worker's builder sets this.
    pub(crate) dead_letter_hook: Option<Arc<dyn DeadLetterHook>>,
    outbox: Option<Outbox>,
    recover: Option<Recover>,
    retry_rejected: bool,
    pub(crate) stores_dead_letters: bool,
    originals: Originals,
    /// Set for the worker of a job queue.
    pub(crate) job_queue: Option<QueueName>,
    sources: Option<Sources>,
    spans: Spans,
    pub(crate) mode: ModeSwitch,
    /// Only a worker applies flow control, so only its builder sets this.
    pub(crate) control: ControlSettings,
    pub(crate) inbox_mode: Option<InboxMode>,
    pub(crate) runner: Runner,
    /// Only a worker's builder sets this.
    pub(crate) retry_setup: RetryChoices,
    pub(crate) ignored_key: Option<Arc<str>>,
    /// Only a worker's builder sets this.
    pub(crate) key_choice: KeyChoice,
    pub(crate) log: Option<Arc<dyn Log>>,
    /// Only a worker's builder sets this.
    pub(crate) rebuilding: Option<Arc<Rebuilding>>,
}

/// The defaults without a scope, for an adapter that derives the scope from its consumer.
impl Default for Settings {
    fn default() -> Self {
        Self {
            scope: None,
            decoder: None,
            order_field: None,
            identify: Identify::default(),
            fingerprint: FingerprintPolicy::Message,
            tombstones: Tombstones::default(),
            policy: Policy::default(),
            clock: Arc::new(SystemClock),
            dead_letters: None,
            dead_letter_hook: None,
            outbox: None,
            recover: None,
            retry_rejected: false,
            stores_dead_letters: false,
            originals: Originals::default(),
            job_queue: None,
            sources: None,
            spans: Spans::default(),
            mode: ModeSwitch::default(),
            control: ControlSettings::default(),
            inbox_mode: None,
            runner: Runner::default(),
            retry_setup: RetryChoices::default(),
            ignored_key: None,
            key_choice: KeyChoice::default(),
            log: None,
            rebuilding: None,
        }
    }
}

/// For adapters: makes `order_by_key` ignore `key`, in upper or lower case. It is the address of the whole queue or
/// stream, so one failing message would hold all others.
pub fn ignore_ordering_key(settings: &mut Settings, key: &str) {
    settings.ignored_key = Some(key.into());
}

/// For adapters: records that the program has asked for the order of each key, by choosing the source of that key.
pub const fn ask_for_order(settings: &mut Settings) {
    settings.retry_setup.order = AskedOrder::Keys;
}

/// For adapters: records that dead letters are discarded automatically, so that none holds its key by default.
pub const fn discard_dead_letters(settings: &mut Settings) {
    settings.retry_setup.may_lose_dead_letters = true;
}

/// For the test harness: limits the attempts as a consumer with durable retries does.
pub const fn for_harness(mut settings: Settings) -> Settings {
    settings.runner = Runner::Harness;
    settings
}

/// For adapters: returns the clock that the worker will use.
#[must_use]
pub fn clock_of(settings: &Settings) -> Arc<dyn Clock> {
    Arc::clone(&settings.clock)
}

/// For the adapter of a `broker` whose messages have no offset: warns of a setting that identifies messages by it.
pub fn warn_if_offsets_are_needed(settings: &Settings, broker: &str) {
    if let Some(setting) = settings.identify.needs_offsets(settings.tombstones) {
        tracing::warn!(
            scope = settings.scope.as_ref().map(display),
            "`{setting}` has no effect, because {broker} messages have no offset, so a message without an ID does not \
             run: use `MissingIdPolicy::AtLeastOnce` or `MissingIdPolicy::Content`"
        );
    }
}

impl Settings {
    /// Creates settings for `scope`, with [`Identify::default`], [`FingerprintPolicy::Message`], the default
    /// [`Policy`], no dead-letter queue, and the mode [`Enforce`](crate::Mode::Enforce).
    pub fn new(scope: Scope) -> Self {
        Self::default().scope(scope)
    }

    /// Sets the scope within which a message ID is handled once.
    pub fn scope(mut self, scope: Scope) -> Self {
        self.scope = Some(scope);
        self
    }

    /// Sets the [format](crate::format) that messages are decoded with. ID sources stay in force, and stored outcomes
    /// still match their duplicates. IDs change only for the events of a list, and if a pointer now finds an ID in a
    /// message that was identified by its position.
    pub fn format(mut self, format: impl Format) -> Self {
        self.decoder = Some(Decoder::new(Box::new(format)));
        self
    }

    /// Sets where message IDs are found.
    pub fn identify(mut self, identify: Identify) -> Self {
        self.identify = identify;
        self
    }

    /// For adapters: returns what was set with [`identify`](Self::identify).
    #[doc(hidden)]
    #[must_use = "this only reads the setting"]
    pub const fn id_sources(&self) -> &Identify {
        &self.identify
    }

    /// For adapters: selects the worker's topics or queues by name, so that it can warn of a renamed consumer before
    /// the first message arrives, and leaves the stored messages of other sources to their consumers.
    #[doc(hidden)]
    pub fn consuming(mut self, is_source: impl Fn(&str) -> bool + Send + Sync + 'static) -> Self {
        self.sources = Some(Sources(Arc::new(is_source)));
        self
    }

    /// For adapters whose broker retains handled messages: enables rebuilds.
    #[doc(hidden)]
    pub fn reading_log(mut self, log: impl Log + 'static) -> Self {
        self.log = Some(Arc::new(log));
        self
    }

    /// For adapters whose broker moves ordering keys between workers without notice: makes messages wait in place,
    /// because the next worker would not know that an earlier message of the key is in the store.
    #[doc(hidden)]
    pub const fn waiting_in_place(mut self, in_place: bool) -> Self {
        if in_place {
            self.runner = Runner::FifoConsumer;
        }
        self
    }

    /// For adapters that reply to requests: makes messages wait at their broker by default, where a request must stay
    /// until it has a result.
    #[doc(hidden)]
    pub const fn sending_replies(mut self, sends_replies: bool) -> Self {
        if sends_replies {
            self.runner = Runner::ReplyingConsumer;
        }
        self
    }

    /// Sets which parts of a message must match for it to count as a duplicate.
    pub fn fingerprint(mut self, fingerprint: FingerprintPolicy) -> Self {
        self.fingerprint = fingerprint;
        self
    }

    /// Sets what happens to records without a value.
    pub const fn tombstones(mut self, tombstones: Tombstones) -> Self {
        self.tombstones = tombstones;
        self
    }

    /// Sets the timeouts, retries and limits. Values that `policy` does not set stay as they are.
    pub fn policy(mut self, policy: Policy) -> Self {
        self.policy = policy.after(self.policy);
        self
    }

    /// For adapters: completes the policy with [`Policy::or_defaults`].
    #[doc(hidden)]
    pub fn or_policy(mut self, defaults: Policy) -> Self {
        self.policy = self.policy.or_defaults(defaults);
        self
    }

    /// Sets the dead-letter queue. Without one, a message that fails permanently stays unsettled, with its
    /// dead letter pending.
    pub fn dead_letters(mut self, dead_letters: impl DeadLetters) -> Self {
        self.dead_letters = Some(Arc::new(dead_letters));
        self
    }

    /// Also stores each dead letter in the store, with its payload, where [operators](crate::operator) can find it.
    /// Without a [dead-letter queue](Self::dead_letters), it goes only to the store. The store must have a queue.
    pub const fn store_dead_letters(mut self) -> Self {
        self.stores_dead_letters = true;
        self
    }

    /// For adapters whose deliveries have an [original](Delivery::original): `keep` converts it into a
    /// [`KeptOriginal`](crate::__private::KeptOriginal) for a stored dead letter, and `restore` converts it back for a redrive.
    #[doc(hidden)]
    pub const fn originals(
        mut self,
        keep: fn(Delivery) -> Delivery,
        restore: fn(Delivery) -> Delivery,
    ) -> Self {
        self.originals = Originals { to_stored: keep, restore };
        self
    }

    /// Declares the destinations that the handler may [send](crate::Context::send) to. The store must have a queue.
    pub fn outbox(mut self, outbox: Outbox) -> Self {
        self.outbox = Some(outbox);
        self
    }

    /// Sets a function that finds out whether an interrupted run had its effect. A run is interrupted by a crash, a
    /// lost lease, a shutdown, the time limit or a panic.
    ///
    /// The function is called before the handler would run again. It should check where the effect would be, for
    /// example by looking up the [`downstream_key`](Context::downstream_key) at the payment provider. If it fails,
    /// the handler does not run and an attempt is counted. After the last attempt, the message is parked, as it is
    /// if the function returns [`Recovered::Unknown`].
    ///
    /// This costs one more fsync per message, before the handler starts. In addition, a run that a shutdown cancels
    /// counts as an interruption, and its key stays claimed until the lease expires.
    ///
    /// The interruption is also detected after a power loss. A crash can mark a message whose handler was only about
    /// to start. [`Recovered::Done`] stores the messages that this function sends, but not those of the interrupted
    /// run.
    pub fn recover<F, Fut>(mut self, recover: F) -> Self
    where
        F: Fn(Context) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Recovered, Failure>> + Send + 'static,
    {
        self.recover = Some(Recover::new(recover));
        self
    }

    /// Configures the worker of the job queue `queue`.
    pub(crate) fn for_jobs(mut self, queue: &QueueName) -> Self {
        self.job_queue = Some(queue.clone());
        self.runner = Runner::Jobs;
        self
    }

    /// Treats rejected and parked messages as ordinary failures, which are retried.
    ///
    /// Use it when there is no dead-letter queue and the sender keeps retrying, as with webhooks. Without it, a
    /// rejected message would never reach the handler again, even after the handler was fixed.
    ///
    /// For the same reason, if there is no dead-letter queue, different content is a conflict only once its ID has an
    /// outcome.
    pub const fn retry_rejected(mut self) -> Self {
        self.retry_rejected = true;
        self
    }

    /// Passes each span of a message to `hook` before the span is entered. The spans are `einmal.attempt` for a run
    /// of the handler, `einmal.duplicate` for a duplicate (with the field `answered_by_attempt`), and
    /// `einmal.dead_letter` for publishing a dead letter.
    ///
    /// Use it to continue the producer's trace. With `tracing-opentelemetry`, pass the result of
    /// `TraceContextPropagator::new().extract(&delivery.trace_context())` to `span.set_parent`, or add it as a link.
    /// This hook only logs the producer's trace context:
    ///
    /// ```
    /// let settings = einmal::Settings::default().on_span(|span, delivery| {
    ///     tracing::debug!(parent: span, traceparent = delivery.traceparent(), "received");
    /// });
    /// ```
    ///
    /// `span.metadata()` identifies the span. Disabled spans are not passed. If the hook panics, that is logged and
    /// processing continues.
    pub fn on_span(mut self, hook: impl Fn(&tracing::Span, &Delivery) + Send + Sync + 'static) -> Self {
        self.spans = Spans::with_hook(hook);
        self
    }

    /// Sets whether deduplication is enforced, only observed, or off. Pass a [`Mode`](crate::Mode), or a
    /// [`ModeSwitch`] to change it at run time.
    pub fn mode(mut self, mode: impl Into<ModeSwitch>) -> Self {
        self.mode = mode.into();
        self
    }

    /// Sets how an inbox stores its claims and outcomes. The default is [`InboxMode::SingleWrite`].
    pub const fn inbox_mode(mut self, mode: InboxMode) -> Self {
        self.inbox_mode = Some(mode);
        self
    }

    /// Sets the clock, for tests.
    pub fn clock(mut self, clock: Arc<dyn Clock>) -> Self {
        self.clock = clock;
        self
    }

    /// Validates the settings against `store`, and builds the flow.
    pub(crate) fn flow(mut self, store: Arc<dyn DedupStore>) -> Result<Flow, InvalidSetting> {
        if self.recover.is_some() {
            self.policy = self.policy.with_recovery();
        }
        self.policy.check()?;
        self.decoder.iter().try_for_each(Decoder::check)?;
        self.order_field.iter().try_for_each(OrderField::check)?;
        self.identify.check()?;
        self.fingerprint.check()?;
        let retries = resolve(&self.policy, &self.retry_setup, self.runner, &StoreSupport::new(&*store))?;
        self.control.breaker = retries.breaker;
        self.stores_dead_letters |= retries.durable.is_some_and(|durable| durable.dead_letter_holds_key);
        let pause = PauseState::new(self.control.pause.clone());
        let control = self.control.build(&self.clock)?;
        let max = self.policy.max_result();
        let store_max = store.capabilities().max_value;
        if max > store_max {
            let problem = format!("is {max} bytes, but the store accepts at most {store_max}");
            return Err(InvalidSetting::new("max_result", problem));
        }
        if self.policy.on_late() == OnLate::Recover && self.recover.is_none() {
            return Err(InvalidSetting::new("on_late", "is `Recover`, but there is no `recover` function"));
        }
        let Some(scope) = self.scope else {
            return Err(InvalidSetting::new(
                "scope",
                "must be set: it names the consumer within which each message ID is handled once",
            ));
        };
        let mode = self.mode.get();
        if !mode.is_enforced() {
            tracing::warn!(%scope, %mode, "duplicates are not suppressed in this mode");
        }
        if self.stores_dead_letters {
            crate::store::require_queue(&*store, "store_dead_letters")?;
        }
        if self.dead_letter_hook.is_some() {
            crate::store::require_queue(&*store, "on_dead_letter")?;
        }
        if self.rebuilding.is_some() {
            crate::store::require_queue(&*store, "rebuilds")?;
        }
        let (queue, routes) = match self.job_queue {
            Some(queue) => (queue, Routes::for_jobs(self.dead_letters, self.stores_dead_letters)),
            None => {
                (consumer_queue(&scope), Routes::for_consumer(self.dead_letters, self.stores_dead_letters))
            }
        };
        let scope_label: Arc<str> = scope.to_string().into();
        let clock = Arc::clone(&self.clock);
        let lease = self.policy.rules().lease;
        let new_monitor = |outbox| OutboxMonitor::new(outbox, Arc::clone(&store), Arc::clone(&clock));
        let outbox = self.outbox.map(new_monitor).transpose()?;
        let outbox = outbox.map(|monitor| Arc::new(monitor.for_reader_of(&queue)));
        let store = TrackedStore::new(store, &self.policy, Arc::clone(&clock), self.mode.clone());
        if let Some(hook) = &self.dead_letter_hook {
            hook.check_consumer(&store, &queue)?;
        }
        let activity = Arc::new(Activity::new(Arc::clone(&clock)));
        let repeats = Arc::new(Repeats::new(Arc::clone(&clock)));
        let client =
            StoreClient { store, clock, activity, repeats, lease, scope_label: Arc::clone(&scope_label) };
        let Self { decoder, order_field, identify, fingerprint, tombstones, .. } = self;
        let retention = self.policy.rules().retention;
        let is_shared = identify.is_shared_across_origins();
        let origins = Tracker::new(
            Arc::clone(&client.store),
            Arc::clone(&self.clock),
            self.mode.clone(),
            retention,
            is_shared,
        )
        .with_sources(self.sources, IdRule::new(&identify));
        let recovers = self.recover.is_some() || self.policy.on_unknown() == OnUnknown::Park;
        let clock = Arc::clone(&self.clock);
        let next_warning_at = 0.into();
        Ok(Flow {
            schedule: crate::flow::outcome::retries::schedule::Schedule::new(Arc::clone(&clock)),
            reports: Reports::new(&scope_label, &clock, self.spans),
            log: self.log,
            rebuilding: self.rebuilding,
            positions: Default::default(),
            replay: Default::default(),
            rewind: Default::default(),
            clock: self.clock,
            policy: self.policy,
            mode: self.mode,
            retry_rejected: self.retry_rejected,
            identifier: Identifier {
                scope,
                decoder,
                order_field,
                identify,
                fingerprint,
                tombstones,
                clock,
                next_warning_at,
                has_warned_of_envelope: false.into(),
            },
            intake_identifier: Default::default(),
            handler: None,
            queue,
            origins,
            recover: self.recover,
            leases: Leases::new(client.clone(), self.policy, recovers),
            client,
            dead_letters: Publisher::new(routes, self.originals),
            dead_letter_hook: self.dead_letter_hook,
            outbox,
            pause,
            control,
            tx: TxState::default(),
            retries,
            batches: BatchState { has_chosen_size: self.policy.set.batch.is_some(), ..BatchState::default() },
            is_own_loop: self.runner == Runner::OwnLoop,
            order_rule: OrderRule {
                choice: self.key_choice,
                is_strict: retries.order == AskedOrder::Strict,
                overtakes: retries.durable.is_some_and(|durable| durable.overtake),
            },
        })
    }
}
