//! What every adapter's worker is built of: an adapter adds its broker.

use crate::error::InvalidSetting;
use crate::handler::{BatchHandler, BatchTxHandler, Context, Failure, Handler, Recovered, Run, TxHandler};
use crate::idempotent::Idempotent;
use crate::message::delivery::Delivery;
use crate::message::fingerprint::FingerprintPolicy;
use crate::message::id::Scope;
use crate::message::identify::{Identify, Tombstones};
use crate::mode::ModeSwitch;
use crate::outbox::Outbox;
use crate::policy::Policy;
use crate::settings::Settings;
use crate::store::DedupStore;
use crate::store::transactional::TransactionalStore;

use super::{Worker, WorkerConfig};

/// A broker's side of a [`WorkerBuilder`]: the settings of its consumer.
pub trait Adapter: Sized {
    /// Where its dead letters go. The default is where they go unless another place is named.
    type Letters: Default;
    /// What is built.
    type Worker;
    /// Why it can't be.
    type Error: From<InvalidSetting>;

    /// Who must not repeat the work unless another scope is set: the consumer group, or the queue.
    fn scope(&self) -> &str;

    /// Whether its messages can come from more than one topic or queue. Nothing depends on this any more: the worker
    /// observes the [origins](crate::Origin) of its deliveries.
    fn reads_several(&self) -> bool {
        false
    }

    /// Whether its messages come from outside the store, and so can be delivered to a process that has another.
    fn has_broker(&self) -> bool {
        true
    }

    /// Checks what was chosen against its own settings, adds where dead letters go, and joins the consumer to the
    /// worker that `worker` makes of these settings.
    ///
    /// # Errors
    /// When settings are out of bounds or contradict each other.
    fn join(
        self,
        chosen: Chosen<Self::Letters>,
        worker: impl FnOnce(Settings) -> Result<Worker, InvalidSetting>,
    ) -> Result<Self::Worker, Self::Error>;
}

/// What was chosen in a [`WorkerBuilder`], for its adapter.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Chosen<L> {
    /// With scope and policy.
    pub settings: Settings,
    /// Times and limits of the handler.
    pub policy: Policy,
    /// What is processed in order, and how much at once.
    pub worker: WorkerConfig,
    /// Where dead letters go; `None` leaves what is given up owed and unsettled.
    pub letters: Option<L>,
}

/// Builds the worker of an adapter.
#[derive(Clone, Debug)]
#[must_use]
pub struct WorkerBuilder<A: Adapter> {
    adapter: A,
    scope: Option<Scope>,
    chosen: Chosen<A::Letters>,
}

impl<A: Adapter> WorkerBuilder<A> {
    /// For an adapter: a worker of `adapter`, which works as `worker` says unless another way is chosen.
    pub fn new(adapter: A, worker: WorkerConfig) -> Self {
        let chosen = Chosen {
            settings: Settings::default(),
            policy: Policy::default(),
            worker,
            letters: Some(A::Letters::default()),
        };
        Self { adapter, scope: None, chosen }
    }

    /// Who must not repeat the work: by default the consumer group, or the queue.
    pub fn scope(mut self, scope: Scope) -> Self {
        self.scope = Some(scope);
        self
    }

    /// Where message ids are found: by default in the places of [`Identify::default`], which are headers, and
    /// the payload of a structured CloudEvent. Never a record's key, nor its position.
    pub fn identify(mut self, identify: Identify) -> Self {
        self.chosen.settings = self.chosen.settings.identify(identify);
        self
    }

    /// What must be equal in a true repeat.
    pub fn fingerprint(mut self, fingerprint: FingerprintPolicy) -> Self {
        self.chosen.settings = self.chosen.settings.fingerprint(fingerprint);
        self
    }

    /// What becomes of records without a value.
    pub fn tombstones(mut self, tombstones: Tombstones) -> Self {
        self.chosen.settings = self.chosen.settings.tombstones(tombstones);
        self
    }

    /// Times and limits of the handler.
    pub fn policy(mut self, policy: Policy) -> Self {
        self.chosen.policy = policy;
        self
    }

    /// What is processed in order, and how much at once.
    pub fn worker(mut self, worker: WorkerConfig) -> Self {
        self.chosen.worker = worker;
        self
    }

    /// Where dead letters go. `None` leaves what is given up owed and unsettled.
    pub fn dead_letters(mut self, letters: Option<A::Letters>) -> Self {
        self.chosen.letters = letters;
        self
    }

    /// Keeps each dead letter in the store too, with its payload, where [operators](crate::operator) find it. With
    /// `dead_letters(None)`, only there.
    pub fn keep_letters(mut self) -> Self {
        self.chosen.settings = self.chosen.settings.keep_letters();
        self
    }

    /// Where the handler may [send](crate::Context::send) to. A [`Relay`](crate::relay::Relay) delivers it.
    pub fn outbox(mut self, outbox: Outbox) -> Self {
        self.chosen.settings = self.chosen.settings.outbox(outbox);
        self
    }

    /// Says what became of a run that was cut off: see [`Settings::recover`].
    pub fn recover<F, Fut>(mut self, recover: F) -> Self
    where
        F: Fn(Context) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Recovered, Failure>> + Send + 'static,
    {
        self.chosen.settings = self.chosen.settings.recover(recover);
        self
    }

    /// Shows each span of a message to `hook`, which can continue the producer's trace: see
    /// [`Settings::on_span`].
    pub fn on_span(mut self, hook: impl Fn(&tracing::Span, &Delivery) + Send + Sync + 'static) -> Self {
        self.chosen.settings = self.chosen.settings.on_span(hook);
        self
    }

    /// How far the answers of the store are obeyed: a [`Mode`](crate::Mode), or a [`ModeSwitch`] that can be
    /// set while the worker runs. By default [`Enforce`](crate::Mode::Enforce).
    pub fn mode(mut self, mode: impl Into<ModeSwitch>) -> Self {
        self.chosen.settings = self.chosen.settings.mode(mode);
        self
    }

    /// A worker that runs `handler` and remembers in `store`.
    ///
    /// # Errors
    /// When settings are out of bounds, contradict each other or don't fit the store.
    pub fn build<S: DedupStore, H: Handler>(self, store: S, handler: H) -> Result<A::Worker, A::Error> {
        self.join(|settings| Idempotent::new(store, handler, settings))
    }

    /// A worker that runs `handler` in the transaction of its outcome.
    ///
    /// # Errors
    /// As for [`build`](WorkerBuilder::build).
    pub fn build_in_tx<S, H>(self, store: S, handler: H) -> Result<A::Worker, A::Error>
    where
        S: TransactionalStore,
        H: TxHandler<S>,
    {
        self.join(|settings| Idempotent::in_tx(store, handler, settings))
    }

    /// A worker that gives `handler` many messages at once.
    ///
    /// # Errors
    /// As for [`build`](WorkerBuilder::build).
    pub fn build_batch<S: DedupStore, H: BatchHandler>(
        self,
        store: S,
        handler: H,
    ) -> Result<A::Worker, A::Error> {
        self.join(|settings| Idempotent::batch(store, handler, settings))
    }

    /// A worker that gives `handler` many messages at once, in the transaction of their outcomes.
    ///
    /// # Errors
    /// As for [`build`](WorkerBuilder::build).
    pub fn build_batch_in_tx<S, H>(self, store: S, handler: H) -> Result<A::Worker, A::Error>
    where
        S: TransactionalStore,
        H: BatchTxHandler<S>,
    {
        self.join(|settings| Idempotent::batch_in_tx(store, handler, settings))
    }

    /// For an adapter that runs handlers of its own kind.
    #[doc(hidden)]
    pub fn build_run<S: DedupStore, H: Run>(self, store: S, handler: H) -> Result<A::Worker, A::Error> {
        self.join(|settings| Idempotent::from_parts(std::sync::Arc::new(store), handler, settings))
    }

    fn join<S: DedupStore, H: Run>(
        self,
        idempotent: impl FnOnce(Settings) -> Result<Idempotent<S, H>, InvalidSetting>,
    ) -> Result<A::Worker, A::Error> {
        let Self { adapter, scope, mut chosen } = self;
        let has_broker = adapter.has_broker();
        let scope = match scope {
            Some(scope) => scope,
            None => Scope::new(adapter.scope()).map_err(|error| {
                InvalidSetting::new(
                    "scope",
                    format!("must be set, for the consumer's name can't be one: {error}"),
                )
            })?,
        };
        chosen.settings = chosen.settings.scope(scope).policy(chosen.policy);
        let config = chosen.worker;
        adapter.join(chosen, |settings| {
            let idempotent = idempotent(settings)?;
            if has_broker && !idempotent.store().capabilities().shared {
                tracing::warn!(
                    "the store is this process's alone, and does not follow a message that is delivered to another \
                     one: there it can run once more. Run one worker process, or take a shared store"
                );
            }
            Worker::new(&idempotent, config)
        })
    }
}
