//! The builder of `WebhookReceiver`, with the settings that both modes share. Each mode has a module that builds it.

mod accept_mode;
mod wait_mode;

use std::fmt;
use std::sync::{Arc, Mutex};

use einmal::__private::{Overrides, UnusableMessages, defaults};
use einmal::format::Format;
use einmal::jobs::Jobs;
use einmal::outbox::{Bound, Outbox};
use einmal::worker::{DurableRetries, WorkerConfig};
use einmal::{
    Clock, Context, DeadLetters, Delivery, Failure, FingerprintPolicy, Identify, InvalidSetting, ModeSwitch,
    Policy, Position, Recovered, Scope, SystemClock,
};
use futures_util::future::BoxFuture;
use tokio::sync::Semaphore;
use tracing::Span;

use super::ordering::{self, OrderingKey};
use super::rejection::OnReject;
use super::{ReceiverMode, ReceiverState, Tenants, WebhookReceiver, id_sources};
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

    /// Sets a function that determines the result of an interrupted run. See [`Settings::recover`](einmal::Settings::recover).
    pub fn recover<F, Fut>(mut self, recover: F) -> Self
    where
        F: Fn(Context) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Recovered, Failure>> + Send + 'static,
    {
        self.recover = Some(Recover(Box::new(move |context| Box::pin(recover(context)))));
        self
    }

    /// Passes each span of an event to `hook`, which can continue the sender's trace. See
    /// [`Settings::on_span`](einmal::Settings::on_span).
    pub fn on_span(mut self, hook: impl Fn(&Span, &Delivery) + Send + Sync + 'static) -> Self {
        self.on_span = Some(OnSpan(Box::new(hook)));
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
