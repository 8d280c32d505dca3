//! The builder of `WebhookReceiver`: its settings and their validation.

use std::fmt;
use std::sync::{Arc, Mutex};

use einmal::__private::{
    ErasedIdempotent, JobDecoder, Overrides, UnusableMessages, build_worker, defaults, log_settings,
    monitor_webhook,
};
use einmal::format::Format;
use einmal::jobs::{JobLetters, JobWorker, JobWorkerBuilder, Jobs};
use einmal::outbox::{Bound, Outbox};
use einmal::worker::{DurableRetries, Lanes, WorkerConfig};
use einmal::{
    Clock, Context, DeadLetters, DedupStore, Delivery, Failure, FingerprintPolicy, Handler, Identify, InTx,
    InboxMode, InvalidSetting, ModeSwitch, Policy, Position, Recovered, Scope, Settings, SystemClock,
    TransactionalStore, TxHandler,
};
use futures_util::future::BoxFuture;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tracing::Span;

use super::ordering::{self, OrderingKey};
use super::rejection::OnReject;
use super::{
    Admission, ProcessEvent, ReceiverMode, ReceiverState, Tenants, WebhookReceiver, id_sources,
    with_json_from_form,
};
use crate::tasks::Tasks;
use crate::webhook::comparison::Comparison;
use crate::webhook::providers::Provider;

impl WebhookReceiver {
    /// Returns a builder for a receiver of the webhooks from `provider`.
    ///
    /// `endpoint` is a name of your choice, 1 to 255 bytes, which must stay the same across restarts. Events are
    /// deduplicated only within one endpoint.
    pub fn builder(provider: Provider, endpoint: impl Into<String>) -> WebhookReceiverBuilder {
        let clock: Arc<dyn Clock> = Arc::new(SystemClock);
        WebhookReceiverBuilder {
            max_body: provider.max_body,
            fingerprint: provider.comparison.map_or(FingerprintPolicy::Unchecked, Comparison::policy),
            provider,
            tenants: None,
            endpoint: endpoint.into(),
            format: None,
            ordering_keys: Vec::new(),
            retries: Vec::new(),
            outbox: None,
            recover: None,
            on_span: None,
            on_reject: None,
            policy: Policy::default(),
            overrides: Overrides::default(),
            dead_letters: None,
            hook: None,
            mode: None,
            bound: None,
            worker: None,
            clock,
            max_running: 1024,
            is_shared_across_origins: false,
        }
    }
}

type RecoverFn = dyn Fn(Context) -> BoxFuture<'static, Result<Recovered, Failure>> + Send + Sync;

struct Recover(Box<RecoverFn>);

impl fmt::Debug for Recover {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Recover")
    }
}

type OnSpanFn = dyn Fn(&Span, &Delivery) + Send + Sync;

struct OnSpan(Box<OnSpanFn>);

impl fmt::Debug for OnSpan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OnSpan")
    }
}

struct AnyFormat(Arc<dyn Format>);

impl fmt::Debug for AnyFormat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Format")
    }
}

/// Builds a [`WebhookReceiver`].
#[derive(Debug)]
#[must_use]
pub struct WebhookReceiverBuilder {
    provider: Provider,
    pub(super) tenants: Option<Arc<Tenants>>,
    endpoint: String,
    fingerprint: FingerprintPolicy,
    format: Option<AnyFormat>,
    /// One for each call of a setter.
    ordering_keys: Vec<OrderingKey>,
    /// One for each call of the setter, so that the worker's builder can refuse a call that discards another.
    retries: Vec<Option<DurableRetries>>,
    outbox: Option<Outbox>,
    recover: Option<Recover>,
    on_span: Option<OnSpan>,
    pub(super) on_reject: Option<OnReject>,
    policy: Policy,
    overrides: Overrides,
    dead_letters: Option<Arc<dyn DeadLetters>>,
    pub(super) hook: Option<Jobs>,
    mode: Option<ModeSwitch>,
    bound: Option<Bound>,
    worker: Option<WorkerConfig>,
    clock: Arc<dyn Clock>,
    max_body: usize,
    max_running: usize,
    is_shared_across_origins: bool,
}

impl WebhookReceiverBuilder {
    /// Sets the dead-letter queue for events that fail permanently, have no ID, cannot be read, or conflict.
    ///
    /// Without one, an event that has no ID, cannot be read or conflicts gets a 4xx with the reason. An event that
    /// the handler fails or rejects gets 500, and runs again on every redelivery. See also
    /// [`on_reject`](Self::on_reject).
    ///
    /// With a dead-letter queue, a body that lacks the expected list of events, or has more than 10,000 events, is
    /// dead-lettered as a whole and acknowledged.
    pub fn dead_letters(mut self, dead_letters: impl DeadLetters) -> Self {
        self.dead_letters = Some(Arc::new(dead_letters));
        self
    }

    /// Sets the [format](einmal::format) that decodes each verified event. IDs still come from the provider, so prefer
    /// [`Webhook::events`](crate::webhook::Webhook::events) for a sender that may batch a redelivery differently.
    pub fn format(mut self, format: impl Format) -> Self {
        self.format = Some(AnyFormat(Arc::new(format)));
        self
    }

    /// Sets the handler's timeouts and limits. Values that `policy` does not set keep the receiver's defaults.
    ///
    /// In `wait` mode, the default is that of [`Policy`] without a backoff, because the sender has its own. Without
    /// [`dead_letters`](Self::dead_letters), the default failure and crash limits are at their maximum. For `accept`
    /// mode, see [`build_accepting`](Self::build_accepting). `max_age` ends the retries of an error only in that mode.
    ///
    /// Unless the policy sets a retention, the retention outlasts the sender's retries and manual resends: 8 days in
    /// general, 31 for Stripe, Adyen, PayPal and custom providers, and 91 for Svix, Paddle and tenants.
    pub fn policy(mut self, policy: Policy) -> Self {
        self.policy = policy.after(self.policy);
        self
    }

    /// Sets what must match for a delivery with a known ID to be a duplicate. Other content is a conflict.
    ///
    /// The default is canonical JSON for Standard Webhooks, Svix, Event Grid and custom providers, and the type and data
    /// for CloudEvents. The other presets compare nothing, because their senders assign unique IDs, and some render an
    /// event again for each delivery.
    ///
    /// In `wait` mode without [`dead_letters`](Self::dead_letters), content conflicts only once a delivery of its ID has
    /// completed. It is compared with the content of the first delivery.
    pub fn fingerprint(mut self, fingerprint: FingerprintPolicy) -> Self {
        self.fingerprint = fingerprint;
        self
    }

    /// Lets the handler [send](einmal::Context::send) messages with its outcome. While the outbox is full, new events
    /// get 503.
    pub fn outbox(mut self, outbox: Outbox) -> Self {
        self.outbox = Some(outbox);
        self
    }

    /// Sets a function that determines the result of an interrupted run. See [`Settings::recover`].
    pub fn recover<F, Fut>(mut self, recover: F) -> Self
    where
        F: Fn(Context) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Recovered, Failure>> + Send + 'static,
    {
        self.recover = Some(Recover(Box::new(move |context| Box::pin(recover(context)))));
        self
    }

    /// Passes each span of an event to `hook`, which can continue the sender's trace. See [`Settings::on_span`].
    pub fn on_span(mut self, hook: impl Fn(&Span, &Delivery) + Send + Sync + 'static) -> Self {
        self.on_span = Some(OnSpan(Box::new(hook)));
        self
    }

    /// Sets the queue capacity in [`accept`](Self::build_accepting) mode, by default a million events and 1 GiB.
    ///
    /// A warning is logged when the queue is half full, and senders get 503 when it is full. For a sender that does
    /// not [retry](Provider::comes_back), the queue may grow to twice this capacity.
    ///
    /// A webhook from such a sender that is still refused, for example by a full store, is logged and counted as lost.
    #[doc(alias = "capacity")]
    pub const fn bound(mut self, bound: Bound) -> Self {
        self.bound = Some(bound);
        self
    }

    /// Sets the worker's concurrency limits and drain time in [`accept`](Self::build_accepting) mode. Only an
    /// [ordering key](Self::ordering_key) orders events, so `lanes` that ask for another order are refused.
    pub const fn worker(mut self, worker: WorkerConfig) -> Self {
        self.worker = Some(worker);
        self
    }

    /// Uses the string or number at a JSON pointer, such as `/data/object/id`, as each event's
    /// [ordering key](Self::ordering_key). Events that have none there are unordered. In a URL-encoded form, `/From`
    /// names the field `From`.
    pub fn ordering_key_at(mut self, pointer: impl Into<String>) -> Self {
        let pointer = pointer.into();
        self.ordering_keys.retain(|key| !key.is_at(&pointer));
        self.ordering_keys.push(OrderingKey::Pointer { pointer, has_warned: false.into() });
        self
    }

    /// Runs events with the same [ordering key](einmal::jobs::Job::ordering_key) one at a time, in the order of their
    /// arrival. That may differ from the order in which they happened. An event for which `key` returns `None` is
    /// unordered. This requires [`accept`](Self::build_accepting) mode, and a receiver can have only one ordering key.
    ///
    /// Never fail or snooze to wait for another event of the same key, because the awaited event is held meanwhile.
    ///
    /// ```
    /// # fn example(builder: einmal_http::webhook::WebhookReceiverBuilder) {
    /// let builder = builder.ordering_key(|event| {
    ///     let shop = event.header("x-shopify-shop-domain").next()??;
    ///     String::from_utf8(shop.to_vec()).ok()
    /// });
    /// # }
    /// ```
    pub fn ordering_key(mut self, key: impl Fn(&Delivery) -> Option<String> + Send + Sync + 'static) -> Self {
        self.ordering_keys.push(OrderingKey::Function(Box::new(key)));
        self
    }

    /// Sets the worker's [durable retries](DurableRetries). This requires [`accept`](Self::build_accepting) mode.
    pub fn durable_retries(mut self, retries: impl Into<Option<DurableRetries>>) -> Self {
        self.retries.push(retries.into());
        self
    }

    /// Sets the enforcement mode for deduplication. Signatures are verified in every mode.
    pub fn mode(mut self, mode: impl Into<ModeSwitch>) -> Self {
        self.mode = Some(mode.into());
        self
    }

    /// Sets the maximum body size in bytes. The default is 1 MiB, or more for providers that send more. For example,
    /// it is 25 MiB for GitHub, and 10 MiB for CloudEvents and custom providers.
    pub const fn max_body(mut self, bytes: usize) -> Self {
        self.max_body = bytes;
        self
    }

    /// Sets the maximum number of webhooks processed concurrently, default 1,024. Further webhooks get 503.
    pub const fn max_running(mut self, webhooks: usize) -> Self {
        self.max_running = webhooks;
        self
    }

    /// Declares that an event ID means the same event, whichever URL path (origin) its webhook arrives on.
    ///
    /// Without this setting, Einmal warns when verified webhooks for one endpoint name arrive on two paths: they may
    /// come from two senders that number their events independently.
    ///
    /// The prefix of axum's `nest` is compared if both paths have one.
    pub const fn shared_across_origins(mut self) -> Self {
        self.is_shared_across_origins = true;
        self
    }

    /// Sets the clock, for tests.
    pub fn clock(mut self, clock: Arc<dyn Clock>) -> Self {
        self.clock = clock;
        self
    }

    /// Builds a receiver in `wait` mode, which runs `handler` while the sender waits and stores outcomes in `store`.
    ///
    /// # Errors
    /// Fails if a setting is out of range or not supported by the store. It also fails if the sender, like GitHub,
    /// neither [retries](Provider::comes_back) nor [reads](Provider::reading) the handler's result.
    pub fn build<S: DedupStore, H: Handler>(
        self,
        store: S,
        handler: H,
    ) -> Result<WebhookReceiver, InvalidSetting> {
        self.build_run(store, handler)
    }

    /// Like [`build`](Self::build), but runs `handler` in the transaction that stores its outcome.
    ///
    /// # Errors
    /// Fails in the same cases as [`build`](WebhookReceiverBuilder::build).
    pub fn build_in_tx<S: TransactionalStore, H: TxHandler<S>>(
        self,
        store: S,
        handler: H,
    ) -> Result<WebhookReceiver, InvalidSetting> {
        let store = Arc::new(store);
        self.build_waiting(Arc::<S>::clone(&store), Arc::new(InTx::new(store, handler)))
    }

    /// Builds a receiver in `accept` mode, which responds as soon as a webhook's events are stored. They are stored
    /// in one atomic write. The returned worker runs `handler` afterwards, in no particular order unless the events
    /// have an [ordering key](Self::ordering_key).
    ///
    /// Unless the [`policy`](Self::policy) says otherwise, a failing event is retried for 18 hours. Without
    /// [durable retries](Self::durable_retries), it gets 30 attempts, up to an hour apart, and the worker has a
    /// circuit breaker. Unless [`dead_letters`](Self::dead_letters) is set, dead letters [stay in the
    /// store](einmal::jobs::Jobs::dead_letters).
    ///
    /// # Errors
    /// Fails if a setting is out of range or not supported by the store, if the store has no queue, or if the sender
    /// reads the handler's result.
    pub fn build_accepting<S: DedupStore, H: Handler>(
        self,
        store: S,
        handler: H,
    ) -> Result<(WebhookReceiver, JobWorker), InvalidSetting> {
        self.accepting(Arc::new(store), Arc::new(handler), None)
    }

    /// Like [`build_accepting`](Self::build_accepting), but runs `handler` in the transaction that stores its
    /// outcome.
    ///
    /// # Errors
    /// Fails in the same cases as [`build_accepting`](Self::build_accepting).
    pub fn build_accepting_in_tx<S: TransactionalStore + Clone, H: TxHandler<S>>(
        self,
        store: S,
        handler: H,
    ) -> Result<(WebhookReceiver, JobWorker), InvalidSetting> {
        let store = Arc::new(store);
        self.accepting(Arc::<S>::clone(&store), Arc::new(InTx::new(store, handler)), None)
    }

    /// For `einmal-app`: adds the outbox of a service to the receiver's own.
    #[doc(hidden)]
    pub fn add_outbox(mut self, outbox: Option<&Outbox>) -> Self {
        self.outbox = Outbox::merged(self.outbox.take(), outbox);
        self
    }

    /// For `einmal-app`: runs `hook` before the receiver's own [`on_span`](Self::on_span).
    #[doc(hidden)]
    pub fn add_span_hook(mut self, hook: impl Fn(&Span, &Delivery) + Send + Sync + 'static) -> Self {
        let own = self.on_span.take();
        self.on_span(move |span, delivery| {
            hook(span, delivery);
            own.iter().for_each(|OnSpan(own)| own(span, delivery));
        })
    }

    /// For `einmal-app`: applies the overrides for this scope and policy.
    #[doc(hidden)]
    pub fn with_overrides(mut self, overrides: impl FnOnce(&str, Policy) -> Overrides) -> Self {
        let policy = self.policy_or(Policy::default());
        self.overrides = overrides(&format!("{}{}", self.prefix(), self.endpoint), policy);
        self.policy = self.overrides.retention.into_iter().fold(self.policy, Policy::with_retention);
        self
    }

    /// For `einmal-app`: like [`build`](Self::build), for any kind of handler.
    #[doc(hidden)]
    pub fn build_run<S: DedupStore, H: einmal::Run>(
        self,
        store: S,
        handler: H,
    ) -> Result<WebhookReceiver, InvalidSetting> {
        self.build_waiting(Arc::new(store), Arc::new(handler))
    }

    /// For `einmal-app`: like [`build_accepting`](Self::build_accepting), for any kind of handler. `configure` changes
    /// the worker's builder, except for the receiver's outbox.
    #[doc(hidden)]
    pub fn build_accepting_run<S: DedupStore + Clone, H: einmal::Run>(
        self,
        store: S,
        handler: H,
        configure: impl FnOnce(JobWorkerBuilder) -> JobWorkerBuilder,
    ) -> Result<(WebhookReceiver, JobWorker), InvalidSetting> {
        self.accepting(Arc::new(store), Arc::new(handler), Some(Box::new(configure)))
    }

    fn build_waiting(
        mut self,
        store: Arc<dyn DedupStore>,
        handler: Arc<dyn einmal::Run>,
    ) -> Result<WebhookReceiver, InvalidSetting> {
        let problem = "requires accept mode: use `Service::accept_webhook` or `build_accepting`";
        if !self.ordering_keys.is_empty() {
            return Err(InvalidSetting::new("ordering_key", problem));
        }
        if self.hook.is_some() {
            return Err(InvalidSetting::new("on_dead_letter", problem));
        }
        if self.retries.iter().any(Option::is_some) {
            return Err(InvalidSetting::new("durable_retries", problem));
        }
        let max_result = store.capabilities().max_value;
        let scope = self.scope()?;
        if self.provider.needs_accept_mode() {
            let problem = "never retries, so wait mode would lose an event whenever the handler fails: use \
                `Service::accept_webhook` or `build_accepting`, which keeps the stored IDs";
            return Err(InvalidSetting::new("provider", problem));
        }
        let policy = self.policy_or(defaults::waiting_webhook(self.dead_letters.is_some(), max_result));
        let settings = Settings::new(scope.clone())
            .inbox_mode(InboxMode::ClaimFirst)
            .policy(policy)
            .identify(self.identify())
            .fingerprint(self.fingerprint.clone());
        let settings =
            settings.clock(Arc::clone(&self.clock)).mode(self.mode.get_or_insert_default().clone());
        let settings =
            self.format.take().into_iter().fold(settings, |settings, format| settings.format(format.0));
        let settings = self.outbox.take().into_iter().fold(settings, Settings::outbox);
        let settings = self
            .recover
            .take()
            .into_iter()
            .fold(settings, |settings, Recover(recover)| settings.recover(recover));
        let settings =
            self.on_span.take().into_iter().fold(settings, |settings, OnSpan(hook)| settings.on_span(hook));
        if self.worker.is_some() || self.bound.is_some() {
            tracing::warn!(%scope, "`worker` and `bound` have no effect outside accept mode: set `max_running` instead");
        }
        log_settings(&settings);
        let settings = match self.dead_letters.clone() {
            Some(dead_letters) => settings.dead_letters(dead_letters),
            None => settings.retry_rejected(),
        };
        let idempotent = ErasedIdempotent::new(store, handler, settings)?;
        monitor_webhook(&idempotent);
        let unusable = idempotent.unusable_messages();
        let on_reject = self.on_reject.take();
        let process: Box<ProcessEvent> = Box::new(move |delivery| {
            let idempotent = idempotent.clone();
            let on_reject = on_reject.clone();
            Box::pin(async move {
                let cancel = CancellationToken::new();
                let Some(on_reject) = on_reject else {
                    return Ok(idempotent.process(&delivery, &cancel).await);
                };
                idempotent
                    .process_or_rejection(&delivery, &cancel)
                    .await
                    .map_err(|reason| on_reject.respond(&reason))
            })
        });
        Ok(self.receiver(&scope, ReceiverMode::Wait(process), unusable))
    }

    fn accepting(
        mut self,
        store: Arc<dyn DedupStore>,
        handler: Arc<dyn einmal::Run>,
        configure: Option<Box<dyn FnOnce(JobWorkerBuilder) -> JobWorkerBuilder + '_>>,
    ) -> Result<(WebhookReceiver, JobWorker), InvalidSetting> {
        let scope = self.scope()?;
        if self.provider.result_content_type.is_some() {
            let problem = "needs the handler's result, so it cannot be used in accept mode; if this endpoint's webhooks ignore the result, call `not_reading`";
            return Err(InvalidSetting::new("provider", problem));
        }
        if self.on_reject.is_some() {
            let problem = "requires wait mode, because accept mode responds before the handler runs: use `Service::webhook` or `build`";
            return Err(InvalidSetting::new("on_reject", problem));
        }
        if self.mode.is_some() {
            return Err(InvalidSetting::new(
                "mode",
                "cannot be set in accept mode, which always uses `Enforce`",
            ));
        }
        InvalidSetting::unless_within("max_body", &self.max_body, 0..=crate::accept::MAX_BODY)?;
        let policy = self.policy_or(defaults::accepted_webhook(store.capabilities().max_value));
        let jobs = Jobs::builder(Arc::clone(&store), &self.endpoint)
            .prefix(self.prefix())
            .clock(Arc::clone(&self.clock));
        let jobs = if self.is_shared_across_origins { jobs.shared_across_origins() } else { jobs };
        let jobs = jobs.bound(self.bound.unwrap_or_default()).reserve(!self.provider.comes_back).build()?;
        let destination = self.dead_letters.clone().map_or(JobLetters::Store, JobLetters::To);
        let dead_letters = self.dead_letters.take().unwrap_or_else(|| Arc::new(jobs.clone()));
        let dead_letters = einmal::__private::hooked_destination(dead_letters, self.hook.as_ref(), &scope);
        self.dead_letters = Some(Arc::clone(&dead_letters));
        let worker = einmal::__private::with_dead_letter_hook(jobs.worker(), self.hook.as_ref());
        let worker = worker.policy(policy).fingerprint(self.fingerprint.clone());
        let without_lanes = self.worker.map(|config| WorkerConfig { lanes: Lanes::default(), ..config });
        let worker = without_lanes.into_iter().fold(worker, JobWorkerBuilder::worker);
        let worker = worker.inbox_mode(InboxMode::ClaimFirst).with_overrides(self.overrides);
        let worker = worker.dead_letters(Some(destination));
        let worker = self.outbox.clone().into_iter().fold(worker, JobWorkerBuilder::outbox);
        let worker =
            self.recover.take().into_iter().fold(worker, |worker, Recover(recover)| worker.recover(recover));
        let worker =
            self.on_span.take().into_iter().fold(worker, |worker, OnSpan(hook)| worker.on_span(hook));
        let worker = self.retries.drain(..).fold(worker, JobWorkerBuilder::durable_retries);
        let worker = self.format.take().into_iter().fold(worker, |worker, format| worker.format(format.0));
        let worker = match configure {
            Some(configure) => {
                self.outbox.take().into_iter().fold(configure(worker), JobWorkerBuilder::outbox)
            }
            None => worker,
        };
        let worker = build_worker(worker, store, handler)?.preparing(with_json_from_form);
        let identify = super::redrive::identify(&self.provider, self.tenants.as_ref(), &self.clock);
        einmal::__private::identify_dead_letters(&worker, identify);
        let admission = Box::new(Admission {
            decoder: JobDecoder::new(&worker),
            jobs,
            scope: scope.clone(),
            identify: self.identify(),
            fingerprint: self.fingerprint.clone(),
            ordering_key: self.ordering_keys.pop(),
            holds_keys: einmal::__private::holds_keys(&worker),
            duplicates: einmal::__private::duplicate_counter(&worker),
            dead_letters,
        });
        Ok((self.receiver(&scope, ReceiverMode::Accept(admission), worker.unusable_messages()), worker))
    }

    fn prefix(&self) -> String {
        format!("webhook:{}/", self.provider.name)
    }

    /// Returns the endpoint's scope, and validates the settings that both modes share.
    fn scope(&self) -> Result<Scope, InvalidSetting> {
        InvalidSetting::unless_within("max_running", &self.max_running, 1..=Semaphore::MAX_PERMITS)?;
        self.provider.check_settings()?;
        self.provider.check_nothing_is_discarded()?;
        ordering::check(&self.ordering_keys, self.worker.unwrap_or_default().lanes)?;
        Scope::with_prefix(&self.prefix(), &self.endpoint)
            .map_err(|problem| InvalidSetting::new("endpoint", format!("is invalid: {problem}")))
    }

    /// For `einmal-app`: returns the scope and the ID rule, if they are valid and enforced.
    #[doc(hidden)]
    #[must_use = "this only reads the settings"]
    pub fn __private_id_settings(&self) -> Option<(Scope, Identify)> {
        let is_enforced = self.mode.as_ref().is_none_or(|mode| mode.get() == einmal::Mode::Enforce);
        Some((self.scope().ok().filter(|_| is_enforced)?, self.identify()))
    }

    /// For `einmal-app`: returns whether the program has given accepted events an ordering key.
    #[doc(hidden)]
    #[must_use = "this only reads the settings"]
    pub const fn __private_has_ordering_key(&self) -> bool {
        !self.ordering_keys.is_empty()
    }

    fn identify(&self) -> Identify {
        let identify = id_sources(&self.provider);
        if self.is_shared_across_origins { identify.shared_across_origins() } else { identify }
    }

    /// Completes the configured policy with `default`, and with a retention that outlasts the sender's redeliveries.
    fn policy_or(&self, default: Policy) -> Policy {
        let policy = self.policy.or_defaults(default);
        policy.or_retention(defaults::webhook_retention(self.provider.repeats_for))
    }

    fn receiver(
        self,
        scope: &Scope,
        receiver_mode: ReceiverMode,
        unusable: Arc<UnusableMessages>,
    ) -> WebhookReceiver {
        let Self { provider, tenants, clock, max_body, dead_letters, mode, max_running, .. } = self;
        let position = Position::in_queue(scope.as_str());
        let running = Arc::new(Semaphore::new(max_running));
        let tasks = Tasks::default();
        let mode = mode.unwrap_or_default();
        WebhookReceiver(Arc::new(ReceiverState {
            provider: Arc::new(provider),
            tenants,
            position,
            clock,
            max_body,
            tasks,
            running,
            receiver_mode,
            unusable,
            dead_letters,
            mode,
            warned_at: Mutex::default(),
            failed_signatures: Mutex::default(),
        }))
    }
}
