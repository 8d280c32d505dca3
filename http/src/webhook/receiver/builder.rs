//! What a receiver is told, checked when it is built.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use einmal::jobs::{JobLetters, JobWorker, JobWorkerBuilder, Jobs};
use einmal::outbox::{Bound, Outbox};
use einmal::worker::WorkerConfig;
use einmal::{
    Backoff, Clock, Context, DeadLetters, DedupStore, Failure, FingerprintPolicy, Handler, IdSource,
    Idempotent, Identify, InvalidSetting, ModeSwitch, Policy, Position, Recovered, Scope, Settings,
    SystemClock, TransactionalStore, TxHandler,
};
use futures_util::future::BoxFuture;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::{Admission, Endpoint, EventId, ProcessEvent, ReceiverMode, WebhookReceiver, with_json_of_form};
use crate::tasks::Tasks;
use crate::webhook::providers::{DAY, HOUR, Provider};

impl WebhookReceiver {
    /// For the webhooks that `provider` sends to `endpoint`: a name of yours, 1 to 255 bytes, the same after a restart.
    /// Ids are compared within one endpoint only.
    pub fn builder(provider: Provider, endpoint: impl Into<String>) -> WebhookReceiverBuilder {
        let clock: Arc<dyn Clock> = Arc::new(SystemClock);
        WebhookReceiverBuilder {
            max_body: provider.max_body,
            provider,
            endpoint: endpoint.into(),
            fingerprint: FingerprintPolicy::Unchecked,
            outbox: None,
            recover: None,
            policy: None,
            dead_letters: None,
            mode: None,
            bound: Bound::default(),
            worker: WorkerConfig::default(),
            clock,
            max_running: 1024,
            is_shared_across_origins: false,
        }
    }
}

fn default_policy(has_dead_letters: bool, max_result: usize) -> Policy {
    let backoff = Backoff { initial: Duration::ZERO, factor: 1.0, max: Duration::ZERO };
    let policy = Policy::builder().max_result(max_result).backoff(backoff);
    // Given up without a letter, an event would never reach its handler again.
    let policy = if has_dead_letters { policy } else { policy.max_failures(1000).max_crashes(1000) };
    policy.build().unwrap_or_default()
}

/// It stands in for a sender that would have come again for hours.
fn default_accepting_policy(max_result: usize) -> Policy {
    let backoff = Backoff { max: HOUR, ..Backoff::default() };
    Policy::builder().max_result(max_result).backoff(backoff).max_failures(30).build().unwrap_or_default()
}

type RecoverFn = dyn Fn(Context) -> BoxFuture<'static, Result<Recovered, Failure>> + Send + Sync;

struct Recover(Box<RecoverFn>);

impl fmt::Debug for Recover {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Recover")
    }
}

/// Settings of a [`WebhookReceiver`].
#[derive(Debug)]
#[must_use]
pub struct WebhookReceiverBuilder {
    provider: Provider,
    endpoint: String,
    fingerprint: FingerprintPolicy,
    outbox: Option<Outbox>,
    recover: Option<Recover>,
    /// Unless it is set.
    policy: Option<Policy>,
    dead_letters: Option<Arc<dyn DeadLetters>>,
    mode: Option<ModeSwitch>,
    bound: Bound,
    worker: WorkerConfig,
    clock: Arc<dyn Clock>,
    max_body: usize,
    max_running: usize,
    is_shared_across_origins: bool,
}

impl WebhookReceiverBuilder {
    /// Where events go that are given up, have no id, can't be read, or conflict. Without it they are answered by a 4xx
    /// that says why; an event that the handler fails at or rejects reaches it again as often as it is sent.
    pub fn dead_letters(mut self, dead_letters: impl DeadLetters) -> Self {
        self.dead_letters = Some(Arc::new(dead_letters));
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
        self.fingerprint = fingerprint;
        self
    }

    /// Lets the handler [send](einmal::Context::send) with its outcome. While the outbox is full, new events get 503.
    pub fn outbox(mut self, outbox: Outbox) -> Self {
        self.outbox = Some(outbox);
        self
    }

    /// Says what became of a run that was cut off: see [`Settings::recover`].
    pub fn recover<F, Fut>(mut self, recover: F) -> Self
    where
        F: Fn(Context) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Recovered, Failure>> + Send + 'static,
    {
        self.recover = Some(Recover(Box::new(move |context| Box::pin(recover(context)))));
        self
    }

    /// In the mode [`accept`](Self::build_accepting): how much may wait, by default a million events and 1 GiB. At half of it a
    /// warning is logged; beyond it senders get 503. For one that does not [come back](Provider::comes_back), as much again
    /// is in reserve.
    pub const fn bound(mut self, bound: Bound) -> Self {
        self.bound = bound;
        self
    }

    /// In the mode [`accept`](Self::build_accepting): how much the worker does at once, and for how long it drains.
    pub const fn worker(mut self, worker: WorkerConfig) -> Self {
        self.worker = worker;
        self
    }

    /// How far the answers of the store are obeyed. Signatures are checked in every mode.
    pub fn mode(mut self, mode: impl Into<ModeSwitch>) -> Self {
        self.mode = Some(mode.into());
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

    /// Declares that an event ID means the same event on every path by which webhooks reach this endpoint.
    ///
    /// Without it, Einmal warns when verified webhooks for one endpoint name arrive on two paths: they may come from two
    /// senders that number their events independently.
    pub const fn shared_across_origins(mut self) -> Self {
        self.is_shared_across_origins = true;
        self
    }

    /// Where time comes from.
    pub fn clock(mut self, clock: Arc<dyn Clock>) -> Self {
        self.clock = clock;
        self
    }

    /// A receiver in the mode `wait`, which runs `handler` while the sender waits, and remembers in `store`.
    ///
    /// # Errors
    /// When a setting is out of its bounds or does not fit the store.
    pub fn build<S: DedupStore, H: Handler>(
        self,
        store: S,
        handler: H,
    ) -> Result<WebhookReceiver, InvalidSetting> {
        self.build_waiting(store.capabilities().max_value, |settings| Idempotent::new(store, handler, settings))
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
        self.build_waiting(store.capabilities().max_value, |settings| Idempotent::in_tx(store, handler, settings))
    }

    /// A receiver in the mode `accept`, which answers as soon as the events of a webhook are stored: all in one write, or none.
    /// The worker runs `handler` afterwards, in no order.
    ///
    /// Unless a [`policy`](Self::policy) is set, an event is tried 30 times, up to an hour apart. Unless
    /// [`dead_letters`](Self::dead_letters) are set, they [stay in the store](einmal::jobs::Jobs::dead_letters).
    ///
    /// # Errors
    /// As for [`build`](Self::build). Also when the store has no queue, or the sender reads the handler's answer.
    pub fn build_accepting<S: DedupStore, H: Handler>(
        self,
        store: S,
        handler: H,
    ) -> Result<(WebhookReceiver, JobWorker), InvalidSetting> {
        let store = Arc::new(store);
        self.accepting(Arc::<S>::clone(&store), |worker| worker.build(store, handler))
    }

    /// The same, with a `handler` that runs in the transaction of its outcome.
    ///
    /// # Errors
    /// As for [`build_accepting`](Self::build_accepting).
    pub fn build_accepting_in_tx<S: TransactionalStore + Clone, H: TxHandler<S>>(
        self,
        store: S,
        handler: H,
    ) -> Result<(WebhookReceiver, JobWorker), InvalidSetting> {
        self.accepting(Arc::new(store.clone()), |worker| worker.build_in_tx(store, handler))
    }

    fn build_waiting<S: DedupStore, H: einmal::Run>(
        mut self,
        max_result: usize,
        idempotent: impl FnOnce(Settings) -> Result<Idempotent<S, H>, InvalidSetting>,
    ) -> Result<WebhookReceiver, InvalidSetting> {
        let (scope, policy) =
            (self.scope()?, self.policy_or(default_policy(self.dead_letters.is_some(), max_result)));
        let settings = Settings::new(scope.clone())
            .policy(policy)
            .identify(self.identify())
            .fingerprint(self.fingerprint.clone());
        let settings =
            settings.clock(Arc::clone(&self.clock)).mode(self.mode.get_or_insert_default().clone());
        let settings = self.outbox.take().into_iter().fold(settings, Settings::outbox);
        let settings =
            self.recover.take().into_iter().fold(settings, |settings, Recover(recover)| settings.recover(recover));
        let idempotent = idempotent(match self.dead_letters.clone() {
            Some(dead_letters) => settings.dead_letters(dead_letters),
            None => settings.retry_rejected(),
        })?;
        let process: Box<ProcessEvent> = Box::new(move |delivery| {
            let idempotent = idempotent.clone();
            Box::pin(async move { idempotent.process(&delivery, &CancellationToken::new()).await })
        });
        Ok(self.receiver(&scope, ReceiverMode::Wait(process)))
    }

    fn accepting(
        mut self,
        store: Arc<dyn DedupStore>,
        build: impl FnOnce(JobWorkerBuilder) -> Result<JobWorker, InvalidSetting>,
    ) -> Result<(WebhookReceiver, JobWorker), InvalidSetting> {
        let scope = self.scope()?;
        if self.provider.reads.is_some() {
            let problem = "reads the handler's answer, and so can't be answered first; if this endpoint's webhooks don't, say so by `not_reading`";
            return Err(InvalidSetting::new("provider", problem));
        }
        if self.mode.is_some() {
            return Err(InvalidSetting::new(
                "mode",
                "can't be set: what is accepted first always runs under `Enforce`",
            ));
        }
        InvalidSetting::unless_within("max_body", &self.max_body, 0..=crate::accept::MAX_BODY)?;
        let policy = self.policy_or(default_accepting_policy(store.capabilities().max_value));
        let jobs = Jobs::builder(store, &self.endpoint).prefix(self.prefix()).clock(Arc::clone(&self.clock));
        let jobs = if self.is_shared_across_origins { jobs.shared_across_origins() } else { jobs };
        let jobs = jobs.bound(self.bound).reserve(!self.provider.comes_back).build()?;
        let dead_letters = Arc::clone(self.dead_letters.get_or_insert_with(|| Arc::new(jobs.clone())));
        let worker = jobs.worker().policy(policy).worker(self.worker).fingerprint(self.fingerprint.clone());
        let worker = worker.dead_letters(Some(JobLetters::To(Arc::clone(&dead_letters))));
        let worker = self.outbox.take().into_iter().fold(worker, JobWorkerBuilder::outbox);
        let worker = self.recover.take().into_iter().fold(worker, |worker, Recover(recover)| worker.recover(recover));
        let admission = Admission {
            jobs,
            scope: scope.clone(),
            identify: self.identify(),
            fingerprint: self.fingerprint.clone(),
            dead_letters,
        };
        Ok((self.receiver(&scope, ReceiverMode::Accept(admission)), build(worker)?.preparing(with_json_of_form)))
    }

    fn prefix(&self) -> String {
        format!("webhook:{}/", self.provider.name)
    }

    /// Also checks what both modes have.
    fn scope(&self) -> Result<Scope, InvalidSetting> {
        InvalidSetting::unless_within("max_running", &self.max_running, 1..=Semaphore::MAX_PERMITS)?;
        self.provider.check_settings()?;
        Scope::with_prefix(&self.prefix(), &self.endpoint)
            .map_err(|problem| InvalidSetting::new("endpoint", format!("can't be used: {problem}")))
    }

    fn identify(&self) -> Identify {
        let identify = Identify::new([match self.provider.cloud_events {
            true => IdSource::cloud_events(),
            false => {
                IdSource::custom(|delivery| delivery.original::<EventId>().map(|EventId(id)| id.clone()))
            }
        }]);
        if self.is_shared_across_origins { identify.shared_across_origins() } else { identify }
    }

    fn policy_or(&self, default: Policy) -> Policy {
        self.policy
            .unwrap_or(default)
            .or_retention(self.provider.repeats_for.saturating_add(DAY).max(7 * DAY))
    }

    fn receiver(self, scope: &Scope, receiver_mode: ReceiverMode) -> WebhookReceiver {
        let Self { provider, clock, max_body, dead_letters, mode, max_running, .. } = self;
        let (position, running) = (Position::in_queue(scope.as_str()), Arc::new(Semaphore::new(max_running)));
        let (tasks, mode) = (Tasks::default(), mode.unwrap_or_default());
        WebhookReceiver(Arc::new(Endpoint {
            provider,
            position,
            clock,
            max_body,
            tasks,
            running,
            receiver_mode,
            dead_letters,
            mode,
        }))
    }
}
