//! Builds a receiver in `accept` mode, which stores each event as a job and then responds, and that job's worker.

use std::sync::Arc;

use einmal::__private::{JobDecoder, build_worker, defaults, hooked_destination, with_dead_letter_hook};
use einmal::jobs::{JobLetters, JobWorker, JobWorkerBuilder, Jobs};
use einmal::outbox::Bound;
use einmal::worker::{DurableRetries, Lanes, WorkerConfig};
use einmal::{
    DedupStore, Delivery, Handler, InTx, InboxMode, InvalidSetting, Policy, TransactionalStore, TxHandler,
};

use super::{AnyFormat, OnSpan, Recover, WebhookReceiverBuilder};
use crate::webhook::receiver::ordering::OrderingKey;
use crate::webhook::receiver::{Admission, ReceiverMode, WebhookReceiver, redrive, with_json_from_form};

impl WebhookReceiverBuilder {
    /// Sets the queue capacity in [`accept`](Self::build_accepting) mode, by default a million events and 1 GiB.
    ///
    /// A warning is logged when the queue is half full, and senders get 503 when it is full. For a sender that does
    /// not [retry](crate::webhook::Provider::comes_back), the queue may grow to twice this capacity.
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

    /// For `einmal-app`: returns whether the program has given accepted events an ordering key.
    #[doc(hidden)]
    #[must_use = "this only reads the settings"]
    pub const fn __private_has_ordering_key(&self) -> bool {
        !self.ordering_keys.is_empty()
    }

    fn accepting(
        mut self,
        store: Arc<dyn DedupStore>,
        handler: Arc<dyn einmal::Run>,
        configure: Option<Box<dyn FnOnce(JobWorkerBuilder) -> JobWorkerBuilder + '_>>,
    ) -> Result<(WebhookReceiver, JobWorker), InvalidSetting> {
        let scope = self.scope()?;
        self.check_accept_mode()?;
        let jobs = self.jobs(Arc::clone(&store))?;
        let policy = self.policy_or(defaults::accepted_webhook(store.capabilities().max_value));
        let mut worker = self.take_worker_settings(&jobs, policy);
        if let Some(configure) = configure {
            worker = configure(worker);
            // `configure` may have replaced the receiver's outbox.
            if let Some(outbox) = self.outbox.take() {
                worker = worker.outbox(outbox);
            }
        }
        let worker = build_worker(worker, store, handler)?.preparing(with_json_from_form);
        let identify = redrive::identify(&self.provider, self.tenants.as_ref(), &self.clock);
        einmal::__private::identify_dead_letters(&worker, identify);

        // The receiver itself dead-letters the events that it can't store as jobs.
        let dead_letters = self.dead_letters.take().unwrap_or_else(|| Arc::new(jobs.clone()));
        let dead_letters = hooked_destination(dead_letters, self.hook.as_ref(), &scope);
        self.dead_letters = Some(Arc::clone(&dead_letters));
        let admission = Box::new(Admission {
            decoder: JobDecoder::new(&worker),
            jobs,
            scope: scope.clone(),
            identify: self.identify(),
            fingerprint: self.fingerprint.clone(),
            ordering_key: self.ordering_keys.pop(),
            missing_ids: einmal::__private::MissingIds::new(&worker),
            duplicates: einmal::__private::duplicate_counter(&worker),
            dead_letters,
        });
        Ok((self.receiver(&scope, ReceiverMode::Accept(admission), worker.unusable_messages()), worker))
    }

    fn check_accept_mode(&self) -> Result<(), InvalidSetting> {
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
        InvalidSetting::unless_within("max_body", &self.max_body, 0..=crate::accept::MAX_BODY)
    }

    /// Builds the queue of the accepted events.
    fn jobs(&self, store: Arc<dyn DedupStore>) -> Result<Jobs, InvalidSetting> {
        let jobs = Jobs::builder(store, &self.endpoint).prefix(self.prefix()).clock(Arc::clone(&self.clock));
        let jobs = if self.is_shared_across_origins { jobs.shared_across_origins() } else { jobs };
        jobs.bound(self.bound.unwrap_or_default()).reserve(!self.provider.comes_back).build()
    }

    /// Moves what concerns the handler into the builder of its worker.
    fn take_worker_settings(&mut self, jobs: &Jobs, policy: Policy) -> JobWorkerBuilder {
        let mut worker = with_dead_letter_hook(jobs.worker(), self.hook.as_ref())
            .policy(policy)
            .fingerprint(self.fingerprint.clone());
        if let Some(config) = self.worker {
            worker = worker.worker(WorkerConfig { lanes: Lanes::default(), ..config });
        }
        let destination = self.dead_letters.clone().map_or(JobLetters::Store, JobLetters::To);
        worker = worker
            .inbox_mode(InboxMode::ClaimFirst)
            .with_overrides(self.overrides)
            .dead_letters(Some(destination));
        if let Some(outbox) = self.outbox.clone() {
            worker = worker.outbox(outbox);
        }
        if let Some(Recover(recover)) = self.recover.take() {
            worker = worker.recover(recover);
        }
        if let Some(OnSpan(hook)) = self.on_span.take() {
            worker = worker.on_span(hook);
        }
        for retries in self.retries.drain(..) {
            worker = worker.durable_retries(retries);
        }
        if let Some(AnyFormat(format)) = self.format.take() {
            worker = worker.format(format);
        }
        worker
    }
}
