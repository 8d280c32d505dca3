//! Delivers what handlers have [sent](crate::outbox), until its destination has confirmed it.
//!
//! A relay runs beside the worker of an embedded store. On a shared store any number of relays run, in any process, and
//! share the work. A message can be delivered more than once, always under the same id.
//!
//! ```
//! use einmal::MemoryStore;
//! use einmal::relay::{Destination, Outgoing, Relay, Undelivered};
//! use tokio_util::sync::CancellationToken;
//!
//! struct Print;
//!
//! #[async_trait::async_trait]
//! impl Destination for Print {
//!     async fn deliver(&self, message: &Outgoing) -> Result<(), Undelivered> {
//!         println!("{}", message.id());
//!         Ok(())
//!     }
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let (store, stop) = (MemoryStore::default(), CancellationToken::new());
//! # stop.cancel();
//! let relay = Relay::builder(store).destination("invoices", Print).build()?;
//! relay.run(stop).await?;
//! # Ok(())
//! # }
//! ```

// This file keeps the leases. For each destination a `dispatcher` takes entries into its `window`, has each delivered by an
// `attempt`, and stores the verdicts. Nothing is delivered during a `pause`.
mod attempt;
mod destination;
mod pause;
mod dispatcher;
mod summary;
mod watchdog;
mod window;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::{JoinError, JoinSet};
use tokio_util::sync::CancellationToken;
use tracing::Span;

use crate::claim::Token;
use crate::clock::{Clock, SystemClock, jittered, timeout};
use crate::error::{InvalidSetting, StoreError, no_answer};
use crate::mode::ModeSwitch;
use crate::policy::Policy;
use crate::store::DedupStore;
use crate::store::local::User;
use crate::store::queue::{Holding, QueueName, QueueStore};
use crate::worker::{HealthCell, HealthGauges};
pub use destination::{Blame, DeliveryPolicy, Destination, Outgoing, Undelivered};
use summary::Counters;
pub use summary::Summary;

/// So often leases are kept and the queues looked at. An idle relay makes no other call.
const LEASE_RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// The longest that the store is waited for; and how long at the end.
const STORE_CALL_TIMEOUT: Duration = Duration::from_secs(10);
const SHUTDOWN_CALL_TIMEOUT: Duration = Duration::from_secs(2);

type OnSpan = dyn Fn(&Span, &Outgoing) + Send + Sync;

/// Why a relay stopped by itself. What it has not delivered stays in the store.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RelayError {
    /// The store has failed for good.
    #[error("the relay stopped: {0}")]
    Store(#[source] StoreError),
    /// A fault of Einmal's, or of the store's.
    #[error("a task of the relay panicked: {0}")]
    Panicked(#[source] JoinError),
}

/// Builds a [`Relay`].
#[must_use]
pub struct RelayBuilder {
    store: Arc<dyn DedupStore>,
    destinations: Vec<(String, Arc<dyn Destination>)>,
    clock: Arc<dyn Clock>,
    health: HealthCell,
    on_span: Option<Arc<OnSpan>>,
}

impl RelayBuilder {
    /// Delivers what is sent [to](crate::outbox::Message::to) `name`.
    pub fn destination(mut self, name: impl Into<String>, destination: impl Destination) -> Self {
        self.destinations.push((name.into(), Arc::new(destination)));
        self
    }

    /// Notes its troubles there, such as in a worker's, so that one probe tells of both.
    pub fn health(mut self, health: HealthCell) -> Self {
        self.health = health;
        self
    }

    /// Shows the span `einmal.deliver` of each delivery to `hook`, as [`Settings::on_span`](crate::Settings::on_span) does.
    pub fn on_span(mut self, hook: impl Fn(&Span, &Outgoing) + Send + Sync + 'static) -> Self {
        self.on_span = Some(Arc::new(hook));
        self
    }

    /// Where time comes from.
    pub fn clock(mut self, clock: Arc<dyn Clock>) -> Self {
        self.clock = clock;
        self
    }

    /// A relay that has not begun.
    ///
    /// # Errors
    /// When the store has no queue, there is no destination, a name is wrong or taken twice, or a policy is out of bounds.
    pub fn build(self) -> Result<Relay, InvalidSetting> {
        let Self { store, destinations, clock, health, on_span } = self;
        crate::store::queue_of(&*store, "a relay")?;
        if destinations.is_empty() {
            return Err(InvalidSetting::new("destination", "must be set: a relay needs at least one"));
        }
        let mut targets: Vec<Arc<Target>> = Vec::new();
        for (name, destination) in destinations {
            let (queue, policy) = (QueueName::new(&name)?, destination.policy());
            policy.check()?;
            if targets.iter().any(|target| target.queue == queue) {
                return Err(InvalidSetting::new(
                    "destination",
                    format!("{name:?} is there twice: give each a name of its own"),
                ));
            }
            targets.push(Arc::new(Target { counters: Counters::new(&queue), queue, destination, policy }));
        }
        store.local_state().iter().for_each(|local| health.include(local.health()));
        Ok(Relay { context: Arc::new(RelayContext { store, clock, health, on_span }), targets })
    }
}

impl fmt::Debug for RelayBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RelayBuilder").field("destinations", &self.destinations.len()).finish_non_exhaustive()
    }
}

/// Delivers the queues of some destinations.
pub struct Relay {
    context: Arc<RelayContext>,
    targets: Vec<Arc<Target>>,
}

impl fmt::Debug for Relay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Relay").field("destinations", &self.summary()).finish_non_exhaustive()
    }
}

struct RelayContext {
    store: Arc<dyn DedupStore>,
    clock: Arc<dyn Clock>,
    health: HealthCell,
    on_span: Option<Arc<OnSpan>>,
}

/// A destination, with its queue.
struct Target {
    queue: QueueName,
    destination: Arc<dyn Destination>,
    policy: DeliveryPolicy,
    counters: Counters,
}

/// What the store answered to a `hold` that was sent at this time.
type LeaseUpdate = Option<(Duration, Holding)>;

impl RelayContext {
    /// A store whose server expires the records uses its upkeep to check that server, which a relay depends on too. The
    /// upkeep runs for as long as the returned user lives.
    fn watch_server(&self) -> Option<Arc<User>> {
        (!self.store.capabilities().counts_keys).then(|| {
            let user = User::new(
                Arc::clone(&self.store),
                &Policy::default(),
                Arc::clone(&self.clock),
                ModeSwitch::default(),
            );
            user.keep_tidy();
            user
        })
    }

    fn queue(&self) -> Result<&dyn QueueStore, StoreError> {
        self.store.queue().ok_or_else(crate::store::no_queue)
    }

    async fn call<T>(
        &self,
        limit: Duration,
        call: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        timeout(&*self.clock, limit, call).await.unwrap_or_else(|| Err(no_answer(limit)))
    }

    /// Notes how a call went, under the trouble's `name`. Only a fatal error is passed on.
    fn track_health<T>(&self, name: &str, result: Result<T, StoreError>) -> Result<Option<T>, StoreError> {
        self.health.saw_store(name, result)
    }
}

impl Relay {
    /// For the queues in `store`. An embedded store is opened once: give a clone of it.
    pub fn builder(store: impl DedupStore) -> RelayBuilder {
        let (store, clock) = (Arc::new(store), Arc::new(SystemClock));
        RelayBuilder { store, destinations: Vec::new(), clock, health: HealthCell::default(), on_span: None }
    }

    /// The relay is not ready while its store fails or a message is [too old](DeliveryPolicy::stalled_after). An unavailable
    /// destination only [degrades](crate::worker::Health::is_degraded) it.
    #[must_use]
    pub fn health(&self) -> &HealthCell {
        &self.context.health
    }

    /// For each destination, what this relay has done and what waits.
    #[must_use]
    pub fn summary(&self) -> Vec<Summary> {
        self.targets.iter().map(|target| target.counters.summary()).collect()
    }

    /// Delivers until `shutdown` is cancelled. Then it waits for what is under way, for a [time
    /// limit](DeliveryPolicy::time_limit) at most, and leaves the rest to the next relay.
    ///
    /// # Errors
    /// When the store has failed for good.
    ///
    /// # Cancel safety
    /// Nothing is lost when it is dropped. Other relays wait for its leases to end, and deliver again what was under way.
    pub async fn run(&self, shutdown: CancellationToken) -> Result<Vec<Summary>, RelayError> {
        let (holder, mut dispatchers, mut lease_senders) = (Token::random(), JoinSet::new(), Vec::new());
        let _upkeep = self.context.watch_server();
        for target in &self.targets {
            let (sender, receiver) = watch::channel(None);
            dispatchers.spawn(dispatcher::run(
                Arc::clone(&self.context),
                Arc::clone(target),
                holder,
                receiver,
                shutdown.clone(),
            ));
            lease_senders.push(sender);
        }
        let all = async {
            while let Some(ended) = dispatchers.join_next().await {
                ended.map_err(RelayError::Panicked)?.map_err(RelayError::Store)?;
            }
            Ok(())
        };
        let ended = tokio::select! {
            biased;
            ended = all => ended,
            error = self.renew_leases(holder, &lease_senders) => Err(RelayError::Store(error)),
        };
        if let Err(error) = ended {
            self.context.health.fatal(error.to_string());
            return Err(error);
        }
        let release = async {
            for target in &self.targets {
                self.context.queue()?.release(holder, &target.queue, None).await?;
            }
            Ok(())
        };
        if let Err(error) = self.context.call(SHUTDOWN_CALL_TIMEOUT, release).await {
            tracing::warn!(%error, "the relay's shards could not be released; the next relay waits for their leases to end");
        }
        Ok(self.summary())
    }

    /// Ends only when the store has failed for good.
    async fn renew_leases(&self, holder: Token, dispatchers: &[watch::Sender<LeaseUpdate>]) -> StoreError {
        let context = &*self.context;
        let queues: Vec<_> =
            self.targets.iter().map(|target| (target.queue.clone(), target.policy.lease())).collect();
        let interval = queues.iter().map(|(_, lease)| *lease / 8).fold(LEASE_RENEWAL_INTERVAL, Duration::min);
        let label = queues.iter().map(|(queue, _)| queue.as_str()).collect::<Vec<_>>().join(", ");
        let (issue, mut gauges) = (format!("relay {label}"), HealthGauges::new(&context.health, "relay"));
        // The health can be shared with a worker that outlives this relay.
        let _clear = scopeguard::guard((), |()| {
            context.health.clear(&issue);
            self.targets.iter().for_each(|target| target.counters.clear(&context.health));
        });
        loop {
            let sent_at = context.clock.monotonic();
            let result =
                context.call(STORE_CALL_TIMEOUT, async { context.queue()?.hold(holder, queues.clone()).await }).await;
            let holdings = match context.track_health(&issue, result) {
                Ok(holdings) => holdings.unwrap_or_default(),
                Err(fatal) => return fatal,
            };
            for ((target, dispatcher), holding) in self.targets.iter().zip(dispatchers).zip(holdings) {
                target.counters.record_stats(&holding.counts, target.policy.stalled_after, &context.health);
                dispatcher.send_replace(Some((sent_at, holding)));
            }
            gauges.update();
            // With jitter: relays that began together must not ask together.
            context.clock.sleep(jittered(&*context.clock, interval, 1.0..1.1)).await;
        }
    }
}
