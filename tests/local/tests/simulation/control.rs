//! Flow control in the simulation: its settings, the pauses, and the rules that apply to them.
//!
//! - A paused worker claims no new message, and starts no handler.
//! - A worker starts single handlers no faster than its rate limit allows.
//! - A worker runs no more transactional handlers than its part of the connection pool allows.
//! - A good message closes an open circuit breaker.

use std::sync::Arc;
use std::time::Duration;

use einmal::operator::{Actor, Operator};
use einmal::worker::{CircuitBreaker, RateLimit, WorkerBuilder};
use einmal::{Context, Scope};
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use tokio::time::sleep;

use crate::broker::{self, Behaviour, Message, Revocation};
use crate::database::Client;
use crate::inbox::Style;
use crate::process::{App, Process, SCOPE};
use crate::world::{SECOND, World};
use crate::{RECOVERY_LIMIT, checks};

/// A message that is admitted is claimed within this time, unless its claim fails.
const CLAIM_TIME: Duration = Duration::from_millis(500);
/// A shared transaction starts its last handler within this time, including the savepoint.
const SHARED_TX_TIME: Duration = Duration::from_millis(120);
const RATE_WINDOW: Duration = Duration::from_secs(3);

/// The flow control that the seed chooses.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Controls {
    /// Set if there is a circuit breaker.
    max_open: Option<Duration>,
    /// The messages per second, and the burst.
    rate: Option<(u32, u32)>,
    pub(crate) offloads: bool,
    /// The size of an inbox's pool, and how much of it the worker may use.
    pool: (usize, usize),
}

impl Controls {
    pub(crate) fn from_seed(seed: u64, may_have_breaker: bool) -> Self {
        let random = &mut StdRng::seed_from_u64(!seed);
        Self {
            // A `Service` has five minutes, which no simulated outage reaches.
            max_open: [None, Some(20 * SECOND), Some(300 * SECOND)]
                .choose(random)
                .unwrap()
                .filter(|_| may_have_breaker),
            rate: *[None, None, None, Some((2, 1)), Some((5, 8))].choose(random).unwrap(),
            offloads: *[false, true].choose(random).unwrap(),
            pool: *[(1, 1), (2, 2), (5, 3), (100, 100)].choose(random).unwrap(),
        }
    }

    /// Returns how long the rate limit can take to start `count` handlers.
    pub(crate) fn time_to_start(self, count: u32) -> Duration {
        self.rate.map_or(Duration::ZERO, |(rate, _)| SECOND * count / rate)
    }

    pub(crate) fn limit_pool(self, client: Client) -> Client {
        let (size, usable) = self.pool;
        if usable < size { client.with_pool(size) } else { client.with_own_pool(size) }
    }

    pub(crate) fn apply(self, builder: WorkerBuilder<App>) -> WorkerBuilder<App> {
        let builder =
            builder.circuit_breaker(self.max_open.map(|max| CircuitBreaker::default().max_open(max)));
        match self.rate {
            Some((rate, burst)) => builder.rate_limit(RateLimit::per_second(rate).burst(burst)),
            None => builder,
        }
    }
}

/// Returns for how long the breaker may delay the remaining work: each poison message can keep it open for `max_open`.
pub(crate) fn breaker_delay(world: &World) -> Duration {
    let messages = world.broker.lock().unwrap().messages.clone();
    let is_poison = |id: &usize| {
        messages[*id].behaviour == Behaviour::AlwaysFails && checks::outcome(world, *id).is_none()
    };
    world.scenario.controls.max_open.unwrap_or_default()
        * (0..messages.len()).filter(is_poison).count() as u32
}

/// Sends good messages to changing workers, while one of them has a health issue that only a success can clear.
pub(crate) async fn send_good_messages(world: &Arc<World>) {
    let needs_success = |process: &Arc<Process>| {
        let worker = Arc::clone(&process.state().worker.as_ref().unwrap().component);
        worker.health().has_issue("circuit breaker") || worker.health().has_issue("unusable_messages")
    };
    for _ in 0..100 {
        // The health is updated once a second.
        sleep(2 * SECOND).await;
        if !world.live_processes().iter().any(needs_success) {
            return;
        }
        broker::rebalance(world, 0, Revocation::Graceful).await;
        world.broker.lock().unwrap().append_new(Message {
            partition: 0,
            key: 0,
            behaviour: Behaviour::Succeeds,
        });
        if !world.wait_until(RECOVERY_LIMIT, || checks::is_complete(world)).await {
            return world.violation(format!("a good message is not handled: {}", checks::describe(world)));
        }
    }
}

/// Pauses with each process's switch. The first of several overlapping pauses to end resumes the worker.
pub(crate) async fn pause_by_program(world: &World, affected: &[Arc<Process>], duration: Duration) {
    for process in affected {
        world.log(format_args!("{process} is paused"));
        process.pause.pause();
        process.state().paused_at.get_or_insert(world.now());
    }
    sleep(duration).await;
    for process in affected {
        world.log(format_args!("{process} is resumed"));
        process.pause.resume();
        process.state().paused_at = None;
    }
}

/// Pauses the scope. A worker learns of that only while it can reach the store, so only the general rules apply.
pub(crate) async fn pause_by_operator(world: &World, duration: Duration) {
    let operator = Operator::new(world.store.clone()).with_clock(world.process_clock());
    let (scope, actor) = (Scope::new(SCOPE).unwrap(), Actor::new("operator", "maintenance"));
    world.log("an operator pauses the scope");
    operator.pause(&scope, &actor).await.unwrap();
    sleep(duration).await;
    world.log("an operator resumes the scope");
    operator.resume(&scope, &actor).await.unwrap();
}

/// Returns whether a claim can succeed after [`CLAIM_TIME`], because it first waits for a lost read of the outbox's size.
fn may_claim_slowly(world: &World, process: &Process) -> bool {
    let was_lossy = process.state().last_lossy_at.is_some_and(|at| world.now() < at + 15 * SECOND);
    world.scenario.has_outbox && (was_lossy || process.has_lossy_network())
}

pub(crate) fn check_not_paused(world: &World, process: &Process, action: &str) {
    let is_paused = process.state().paused_at.is_some_and(|since| world.now() > since + CLAIM_TIME);
    // A request that hung in the network may have been sent before the pause.
    let has_hung = process.state().hung_until.is_some_and(|at| world.now() <= at + crate::store::MAX_LATENCY);
    if is_paused && !has_hung && !may_claim_slowly(world, process) {
        world.violation(format!("{process} {action} while it is paused"));
    }
}

/// Checks the pause, the pool and the rate limit when a handler is called. `first` is its first message.
pub(crate) fn on_handler_start(world: &World, process: &Process, first: &Context) {
    let (scenario, now, mut state) = (world.scenario, world.now(), process.state());
    let is_shared = scenario.inbox.is_some_and(|inbox| inbox.style == Style::Shared);
    let grace = if is_shared { SHARED_TX_TIME } else { Duration::ZERO };
    let mut violations = Vec::new();
    if state.paused_at.is_some_and(|since| now > since + grace) {
        violations.push("starts a handler while it is paused".to_owned());
    }
    if scenario.inbox.is_some() && state.running_handlers > scenario.controls.pool.1 {
        violations.push(format!("holds {} connections", state.running_handlers));
    }
    if let Some((rate, burst)) = scenario.controls.rate.filter(|_| !is_shared && !scenario.has_batch_handler)
    {
        // A run that is repeated after a conflict is the same attempt.
        let attempt = format!("{} {}", first.key(), first.attempt());
        if scenario.inbox.is_none() || state.recent_starts.iter().all(|(_, other)| *other != attempt) {
            state.recent_starts.push((now, attempt));
        }
        let max = (RATE_WINDOW * rate).as_secs() as usize + burst as usize;
        if state.recent_starts.iter().filter(|(at, _)| now < *at + RATE_WINDOW).count() > max {
            violations.push(format!("starts more than {max} handlers in {RATE_WINDOW:?}"));
        }
    }
    drop(state);
    violations.iter().for_each(|violation| world.violation(format!("{process} {violation}")));
}
