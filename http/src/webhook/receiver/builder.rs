//! What a receiver is told, checked when it is built.

use std::sync::Arc;
use std::time::Duration;

use einmal::outbox::Outbox;
use einmal::{
    Backoff, Clock, DeadLetters, FingerprintPolicy, Handler, IdSource, Idempotent, Identify, InvalidSetting,
    ModeSwitch, Policy, Position, Scope, Settings, SystemClock, TransactionalStore, TxHandler,
};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::{Endpoint, EventId, Once, WebhookReceiver};
use crate::tasks::Tasks;
use crate::webhook::providers::{DAY, Provider};

impl WebhookReceiver {
    /// For the webhooks that `provider` sends to `endpoint`: a name of yours, 1 to 255 bytes, the same after a restart.
    /// Ids are compared within one endpoint only.
    pub fn builder(provider: Provider, endpoint: impl Into<String>) -> WebhookReceiverBuilder {
        let settings = Settings::default().fingerprint(FingerprintPolicy::Unchecked);
        let clock: Arc<dyn Clock> = Arc::new(SystemClock);
        WebhookReceiverBuilder {
            max_body: provider.max_body,
            provider,
            endpoint: endpoint.into(),
            settings,
            policy: None,
            letters: None,
            mode: ModeSwitch::default(),
            clock,
            max_running: 1024,
        }
    }
}

fn default_policy(has_letters: bool, max_result: usize) -> Policy {
    let backoff = Backoff { initial: Duration::ZERO, factor: 1.0, max: Duration::ZERO };
    let policy = Policy::builder().max_result(max_result).backoff(backoff);
    // Given up without a letter, an event would never reach its handler again.
    let policy = if has_letters { policy } else { policy.max_failures(1000).max_crashes(1000) };
    policy.build().unwrap_or_default()
}

/// Settings of a [`WebhookReceiver`].
#[derive(Debug)]
#[must_use]
pub struct WebhookReceiverBuilder {
    provider: Provider,
    endpoint: String,
    settings: Settings,
    /// Unless it is set.
    policy: Option<Policy>,
    letters: Option<Arc<dyn DeadLetters>>,
    mode: ModeSwitch,
    clock: Arc<dyn Clock>,
    max_body: usize,
    max_running: usize,
}

impl WebhookReceiverBuilder {
    /// Where events go that are given up, have no id, can't be read, or conflict. Without it they are answered by a 4xx
    /// that says why; an event that the handler fails at or rejects reaches it again as often as it is sent.
    pub fn dead_letters(mut self, dead_letters: impl DeadLetters) -> Self {
        self.letters = Some(Arc::new(dead_letters));
        self
    }

    /// Times and limits of the handler. By default those of [`Policy`] with no back-off: the sender has its own. Without
    /// [`dead_letters`](Self::dead_letters) the limits of failures and crashes are as high as they can be. This takes the
    /// place of all of that.
    ///
    /// Unless the policy sets it, the retention outlasts the sender's repeats: 7 days; 8 for CloudEvents, Meta and
    /// Pub/Sub, and 31 for Adyen and a custom provider.
    pub fn policy(mut self, policy: Policy) -> Self {
        self.policy = Some(policy);
        self
    }

    /// What must be equal in a true repeat. By default nothing: some senders render an event anew for each delivery.
    pub fn fingerprint(mut self, fingerprint: FingerprintPolicy) -> Self {
        self.settings = self.settings.fingerprint(fingerprint);
        self
    }

    /// Lets the handler [send](einmal::Context::send) with its outcome. While the outbox is full, new events get 503.
    pub fn outbox(mut self, outbox: Outbox) -> Self {
        self.settings = self.settings.outbox(outbox);
        self
    }

    /// How far the answers of the store are obeyed. Signatures are checked in every mode.
    pub fn mode(mut self, mode: impl Into<ModeSwitch>) -> Self {
        self.mode = mode.into();
        self
    }

    /// The longest body, in bytes, default 1 MiB, or more where its provider sends more: 25 MiB for GitHub, 10 MiB for
    /// CloudEvents and a custom provider.
    pub const fn max_body(mut self, bytes: usize) -> Self {
        self.max_body = bytes;
        self
    }

    /// The most webhooks that are worked on at once, default 1,024. Beyond it they are answered by 503.
    pub const fn max_running(mut self, webhooks: usize) -> Self {
        self.max_running = webhooks;
        self
    }

    /// Where time comes from.
    pub fn clock(mut self, clock: Arc<dyn Clock>) -> Self {
        self.settings = self.settings.clock(Arc::clone(&clock));
        self.clock = clock;
        self
    }

    /// A receiver that runs `handler` and remembers in `store`.
    ///
    /// # Errors
    /// When a setting is out of its bounds or does not fit the store.
    pub fn build<S: einmal::DedupStore, H: Handler>(
        self,
        store: S,
        handler: H,
    ) -> Result<WebhookReceiver, InvalidSetting> {
        self.join(store.capabilities().max_value, |settings| Idempotent::new(store, handler, settings))
    }

    /// A receiver that runs `handler` in the transaction of its outcome.
    ///
    /// # Errors
    /// As for [`build`](WebhookReceiverBuilder::build).
    pub fn build_in_tx<S: TransactionalStore, H: TxHandler<S>>(
        self,
        store: S,
        handler: H,
    ) -> Result<WebhookReceiver, InvalidSetting> {
        self.join(store.capabilities().max_value, |settings| Idempotent::in_tx(store, handler, settings))
    }

    fn join<S: einmal::DedupStore, H: einmal::Run>(
        self,
        max_result: usize,
        idempotent: impl FnOnce(Settings) -> Result<Idempotent<S, H>, InvalidSetting>,
    ) -> Result<WebhookReceiver, InvalidSetting> {
        InvalidSetting::unless_within("max_running", &self.max_running, 1..=Semaphore::MAX_PERMITS)?;
        let running = Arc::new(Semaphore::new(self.max_running));
        self.provider.check_settings()?;
        let name = &self.provider.name;
        let scope = Scope::with_prefix(&format!("webhook:{name}/"), &self.endpoint)
            .map_err(|problem| InvalidSetting::new("endpoint", format!("can't be used: {problem}")))?;
        let position = Position::in_queue(scope.as_str());
        let id = match self.provider.cloud_events {
            true => IdSource::cloud_events(),
            false => {
                IdSource::custom(|delivery| delivery.original::<EventId>().map(|EventId(id)| id.clone()))
            }
        };
        let (letters, mode, repeats_for) = (self.letters, self.mode, self.provider.repeats_for);
        let policy = self.policy.unwrap_or_else(|| default_policy(letters.is_some(), max_result));
        let policy = policy.or_retention(repeats_for.saturating_add(DAY).max(7 * DAY));
        let settings = match letters.clone() {
            Some(letters) => self.settings.dead_letters(letters),
            None => self.settings.retry_rejected(),
        };
        let settings = settings.mode(mode.clone());
        let idempotent = idempotent(settings.policy(policy).scope(scope).identify(Identify::new([id])))?;
        let once: Arc<Once> = Arc::new(move |delivery| {
            let idempotent = idempotent.clone();
            Box::pin(async move { idempotent.process(&delivery, &CancellationToken::new()).await })
        });
        let (provider, clock, max_body, tasks) = (self.provider, self.clock, self.max_body, Tasks::default());
        Ok(WebhookReceiver(Arc::new(Endpoint {
            provider,
            position,
            clock,
            max_body,
            tasks,
            running,
            once,
            letters,
            mode,
        })))
    }
}
