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

// This file keeps the leases. For each destination a `route` takes entries into its `window`, has each delivered by an
// `attempt`, and stores the verdicts. Nothing is delivered during a `pause`.
mod attempt;
mod destination;
mod pause;
mod route;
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
const HOLD_EVERY: Duration = Duration::from_secs(1);
/// The longest that the store is waited for; and how long at the end.
const CALL_MOST: Duration = Duration::from_secs(10);
const LAST_CALL_MOST: Duration = Duration::from_secs(2);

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
        Ok(Relay { shared: Arc::new(Shared { store, clock, health, on_span }), targets })
    }
}

impl fmt::Debug for RelayBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RelayBuilder").field("destinations", &self.destinations.len()).finish_non_exhaustive()
    }
}

/// Delivers the queues of some destinations.
pub struct Relay {
    shared: Arc<Shared>,
    targets: Vec<Arc<Target>>,
}

impl fmt::Debug for Relay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Relay").field("destinations", &self.summary()).finish_non_exhaustive()
    }
}

struct Shared {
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
type Held = Option<(Duration, Holding)>;

impl Shared {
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
    fn saw<T>(&self, name: &str, answer: Result<T, StoreError>) -> Result<Option<T>, StoreError> {
        self.health.saw_store(name, answer)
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
        &self.shared.health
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
        let (holder, mut routes, mut held) = (Token::random(), JoinSet::new(), Vec::new());
        let _upkeep = self.shared.watch_server();
        for target in &self.targets {
            let (sender, receiver) = watch::channel(None);
            routes.spawn(route::run(
                Arc::clone(&self.shared),
                Arc::clone(target),
                holder,
                receiver,
                shutdown.clone(),
            ));
            held.push(sender);
        }
        let all = async {
            while let Some(ended) = routes.join_next().await {
                ended.map_err(RelayError::Panicked)?.map_err(RelayError::Store)?;
            }
            Ok(())
        };
        let ended = tokio::select! {
            biased;
            ended = all => ended,
            error = self.keep_leases(holder, &held) => Err(RelayError::Store(error)),
        };
        if let Err(error) = ended {
            self.shared.health.fatal(error.to_string());
            return Err(error);
        }
        let release = async {
            for target in &self.targets {
                self.shared.queue()?.release(holder, &target.queue, None).await?;
            }
            Ok(())
        };
        if let Err(error) = self.shared.call(LAST_CALL_MOST, release).await {
            tracing::warn!(%error, "the relay's shards could not be released; the next relay waits for their leases to end");
        }
        Ok(self.summary())
    }

    /// Ends only when the store has failed for good.
    async fn keep_leases(&self, holder: Token, routes: &[watch::Sender<Held>]) -> StoreError {
        let shared = &*self.shared;
        let queues: Vec<_> =
            self.targets.iter().map(|target| (target.queue.clone(), target.policy.lease())).collect();
        let every = queues.iter().map(|(_, lease)| *lease / 8).fold(HOLD_EVERY, Duration::min);
        let label = queues.iter().map(|(queue, _)| queue.as_str()).collect::<Vec<_>>().join(", ");
        let (trouble, mut gauges) = (format!("relay {label}"), HealthGauges::new(&shared.health, "relay"));
        // The health can be shared with a worker that outlives this relay.
        let _clear = scopeguard::guard((), |()| {
            shared.health.clear(&trouble);
            self.targets.iter().for_each(|target| target.counters.clear(&shared.health));
        });
        loop {
            let sent_at = shared.clock.monotonic();
            let answer =
                shared.call(CALL_MOST, async { shared.queue()?.hold(holder, queues.clone()).await }).await;
            let holdings = match shared.saw(&trouble, answer) {
                Ok(holdings) => holdings.unwrap_or_default(),
                Err(fatal) => return fatal,
            };
            for ((target, route), holding) in self.targets.iter().zip(routes).zip(holdings) {
                target.counters.saw(&holding.counts, target.policy.stalled_after, &shared.health);
                route.send_replace(Some((sent_at, holding)));
            }
            gauges.update();
            // With jitter: relays that began together must not ask together.
            shared.clock.sleep(jittered(&*shared.clock, every, 1.0..1.1)).await;
        }
    }
}
