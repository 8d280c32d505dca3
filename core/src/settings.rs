//! What an idempotent handler is told besides its store and its work.

use std::sync::Arc;

use crate::clock::{Clock, SystemClock};
use crate::dead_letter::DeadLetters;
use crate::error::InvalidSetting;
use crate::activity::Activity;
use crate::flow::{Flow, Leases, Observer, Originals, Publisher, Routes, Spans, StoreClient};
use crate::handler::{Context, Failure, Recover, Recovered};
use crate::message::delivery::Delivery;
use crate::message::fingerprint::FingerprintPolicy;
use crate::message::id::Scope;
use crate::message::identify::{Identifier, Identify, Tombstones};
use crate::metric::Metric;
use crate::mode::ModeSwitch;
use crate::names;
use crate::store::system_tables::consumer_queue;
use crate::store::local::origins::Tracker;
use crate::outbox::{OutboxMonitor, Outbox};
use crate::policy::{OnLate, OnUnknown, Policy};
use crate::store::DedupStore;
use crate::store::local::User;
use crate::store::queue::QueueName;

/// What an idempotent handler is told besides its store and its work.
#[derive(Clone, Debug)]
#[must_use]
pub struct Settings {
    scope: Option<Scope>,
    identify: Identify,
    fingerprint: FingerprintPolicy,
    tombstones: Tombstones,
    policy: Policy,
    clock: Arc<dyn Clock>,
    dead_letters: Option<Arc<dyn DeadLetters>>,
    outbox: Option<Outbox>,
    recover: Option<Recover>,
    retry_rejected: bool,
    stores_dead_letters: bool,
    originals: Originals,
    /// The queue of its jobs.
    job_queue: Option<QueueName>,
    spans: Spans,
    mode: ModeSwitch,
}

/// Without a scope yet: for an adapter, which knows what it consumes.
impl Default for Settings {
    fn default() -> Self {
        Self {
            scope: None,
            identify: Identify::default(),
            fingerprint: FingerprintPolicy::Message,
            tombstones: Tombstones::default(),
            policy: Policy::default(),
            clock: Arc::new(SystemClock),
            dead_letters: None,
            outbox: None,
            recover: None,
            retry_rejected: false,
            stores_dead_letters: false,
            originals: Originals::default(),
            job_queue: None,
            spans: Spans::default(),
            mode: ModeSwitch::default(),
        }
    }
}

impl Settings {
    /// In `scope`, with ids from the places of [`Identify::default`], the fingerprint [`FingerprintPolicy::Message`], the
    /// default [`Policy`], nowhere to put dead letters, in the mode [`Enforce`](crate::Mode::Enforce).
    pub fn new(scope: Scope) -> Self {
        Self::default().scope(scope)
    }

    /// Who must not repeat the work.
    pub fn scope(mut self, scope: Scope) -> Self {
        self.scope = Some(scope);
        self
    }

    /// Where message ids are found.
    pub fn identify(mut self, identify: Identify) -> Self {
        self.identify = identify;
        self
    }

    /// What must be equal in a true repeat.
    pub fn fingerprint(mut self, fingerprint: FingerprintPolicy) -> Self {
        self.fingerprint = fingerprint;
        self
    }

    /// What becomes of records without a value.
    pub const fn tombstones(mut self, tombstones: Tombstones) -> Self {
        self.tombstones = tombstones;
        self
    }

    /// Times and limits.
    pub const fn policy(mut self, policy: Policy) -> Self {
        self.policy = policy;
        self
    }

    /// Where dead letters go. Without it a message that is given up stays owed and unsettled.
    pub fn dead_letters(mut self, dead_letters: impl DeadLetters) -> Self {
        self.dead_letters = Some(Arc::new(dead_letters));
        self
    }

    /// Keeps each dead letter in the store too, with its payload, where [operators](crate::operator) find it. Without
    /// another [destination](Self::dead_letters), only there. The store must have a queue.
    pub const fn keep_letters(mut self) -> Self {
        self.stores_dead_letters = true;
        self
    }

    /// For an adapter whose deliveries have an [original](Delivery::original): `keep` makes a
    /// [`KeptOriginal`](crate::KeptOriginal) of it for a letter in the store, and `restore` undoes that at a redrive.
    pub const fn originals(
        mut self,
        keep: fn(Delivery) -> Delivery,
        restore: fn(Delivery) -> Delivery,
    ) -> Self {
        self.originals = Originals { to_stored: keep, restore };
        self
    }

    /// Where the handler may [send](crate::Context::send) to. The store must have a queue.
    pub fn outbox(mut self, outbox: Outbox) -> Self {
        self.outbox = Some(outbox);
        self
    }

    /// Says what became of a run that was cut off: by a crash, a lost lease, a shutdown, `max_run` or a panic. It is asked
    /// before the handler would run again, and looks where the effect would be, such as at the bank under
    /// [`downstream_key`](Context::downstream_key). If it fails, the handler does not run. That is charged as
    /// an attempt, and after the last one the message is parked.
    ///
    /// It costs each message one more sync, before its handler starts. And a run that a shutdown cuts off counts as an
    /// interruption, whose key is free only when its lease has ended.
    pub fn recover<F, Fut>(mut self, recover: F) -> Self
    where
        F: Fn(Context) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Recovered, Failure>> + Send + 'static,
    {
        self.recover = Some(Recover::new(recover));
        self
    }

    /// For the worker of the jobs in `queue`. If they send more of them, it must not stop because that is full.
    pub(crate) fn for_jobs(mut self, queue: &QueueName) -> Self {
        self.outbox = self.outbox.map(|outbox| outbox.without_bound_of(queue.as_str()));
        self.job_queue = Some(queue.clone());
        self
    }

    /// What the handler rejects or parks is a failure as any other, and tried again. For messages that stay with their
    /// sender when there are no dead letters, as webhooks do: given up, they would never reach the handler again, not even
    /// one that was mended.
    pub const fn retry_rejected(mut self) -> Self {
        self.retry_rejected = true;
        self
    }

    /// Shows each span of a message to `hook`, before anything happens in it: `einmal.attempt` (a run of the
    /// handler), `einmal.duplicate` (a repeat, with `answered_by_attempt`), `einmal.dead_letter` (one that is
    /// published). By default nobody is shown them.
    ///
    /// This is how a span continues its producer's trace. With `tracing-opentelemetry`:
    ///
    /// ```ignore
    /// .on_span(|span, delivery| {
    ///     let producer = TraceContextPropagator::new().extract(&delivery.trace_context());
    ///     let _ = span.set_parent(producer); // or span.add_link(…)
    /// })
    /// ```
    ///
    /// `span.metadata()` tells which one it is. A span that no subscriber wants is not shown. A hook that panics
    /// is logged, and the message goes on.
    pub fn on_span(mut self, hook: impl Fn(&tracing::Span, &Delivery) + Send + Sync + 'static) -> Self {
        self.spans = Spans::with_hook(hook);
        self
    }

    /// How far the answers of the store are obeyed: a [`Mode`](crate::Mode), or a [`ModeSwitch`] that can be
    /// set while messages are processed.
    pub fn mode(mut self, mode: impl Into<ModeSwitch>) -> Self {
        self.mode = mode.into();
        self
    }

    /// Where time comes from.
    pub fn clock(mut self, clock: Arc<dyn Clock>) -> Self {
        self.clock = clock;
        self
    }

    pub(crate) fn flow(self, store: Arc<dyn DedupStore>) -> Result<Flow, InvalidSetting> {
        self.identify.check()?;
        self.fingerprint.check()?;
        let (max, store_max) = (self.policy.max_result(), store.capabilities().max_value);
        if max > store_max {
            let problem = format!("is {max} bytes, but the store keeps at most {store_max}");
            return Err(InvalidSetting::new("max_result", problem));
        }
        if self.policy.on_late() == OnLate::Recover && self.recover.is_none() {
            return Err(InvalidSetting::new("on_late", "is `Recover`, but there is no `recover` function"));
        }
        let Some(scope) = self.scope else {
            return Err(InvalidSetting::new("scope", "must be set: it says who must not repeat the work"));
        };
        let mode = self.mode.get();
        if !mode.is_enforced() {
            tracing::warn!(%scope, %mode, "in this mode repeats are run");
        }
        if self.stores_dead_letters {
            crate::store::queue_of(&*store, "keep_letters")?;
        }
        let (queue, routes) = match self.job_queue {
            Some(queue) => (queue, Routes::for_jobs(self.dead_letters, self.stores_dead_letters)),
            None => (consumer_queue(&scope), Routes::for_consumer(self.dead_letters, self.stores_dead_letters)),
        };
        let scope_label: Arc<str> = scope.to_string().into();
        let (clock, lease) = (Arc::clone(&self.clock), self.policy.rules().lease);
        let open = |outbox| OutboxMonitor::new(outbox, Arc::clone(&store), Arc::clone(&clock)).map(Arc::new);
        let outbox = self.outbox.map(open).transpose()?;
        let store = User::new(store, &self.policy, Arc::clone(&clock), self.mode.clone());
        let activity = Arc::new(Activity::new(Arc::clone(&clock)));
        let client = StoreClient { store, clock, activity, lease, scope_label: Arc::clone(&scope_label) };
        let Self { identify, fingerprint, tombstones, .. } = self;
        let (retention, is_shared) = (self.policy.rules().retention, identify.is_shared_across_origins());
        let origins = Tracker::new(
            Arc::clone(&client.store),
            Arc::clone(&self.clock),
            self.mode.clone(),
            retention,
            is_shared,
        );
        let recovers = self.recover.is_some() || self.policy.on_unknown() == OnUnknown::Park;
        let (clock, warn_from) = (Arc::clone(&self.clock), 0.into());
        Ok(Flow {
            clock: self.clock,
            policy: self.policy,
            mode: self.mode,
            retry_rejected: self.retry_rejected,
            identifier: Identifier { scope, identify, fingerprint, tombstones, clock, warn_from },
            queue,
            origins,
            recover: self.recover,
            leases: Leases::new(client.clone(), recovers),
            client,
            observer: Observer::new(&scope_label),
            dead_letters: Publisher::new(routes, self.originals),
            outbox,
            spans: self.spans,
            runs: Metric::new(names::RUNS, &scope_label),
            handler_seconds: Metric::new(names::HANDLER_SECONDS, &scope_label),
        })
    }
}
