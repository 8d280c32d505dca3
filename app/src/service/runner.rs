//! Runs the parts of a service, and shuts them down in order within one deadline.
//!
//! Invariant: A service drains its handlers, then its relay, and then closes its store.
//! Tested by `shutdown_drains_the_handler_then_relays_its_message_then_closes_the_store`.
//!
//! Invariant: Before it closes an embedded store, a service also waits for the handlers that it does not own.
//! Tested by `one_token_for_server_and_service_repeats_no_effect_of_a_separate_receiver`.

use std::collections::HashMap;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use einmal::__private::StoreUsers;
use einmal::__private::environment::is_in_kubernetes;
use einmal::relay::Relay;
use einmal::{DedupStore, InvalidSetting};
use futures_util::future::BoxFuture;
use tokio::task::{Id, JoinSet};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::volume;
use super::wiring::Part;
use crate::service::failure::without_repeats;

pub(super) const RELAY: &str = "the relay";
/// How long the relay may work on the outbox after the last handler has finished. The wait must be bounded, because
/// other processes can keep filling the outbox of a shared store.
const MAX_FLUSH: Duration = Duration::from_secs(2);
/// How long the last webhooks, and the last look at the store, may each delay its closing.
const MAX_LAST_CALL: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// Kubernetes sends SIGTERM while it is still removing the pod from its load balancers.
const KUBERNETES_DELAY: Duration = Duration::from_secs(5);

// The shares of the shutdown timeout. The remaining 20% are for storing the last outcomes and settling their messages.
/// For the running handlers.
const DRAIN_PERCENT: u32 = 60;
/// For sending what those handlers have put into the outbox.
const RELAY_PERCENT: u32 = 12;
/// For closing the store.
const STORE_PERCENT: u32 = 8;

/// The shutdown timeout, and the time after the signal at which each step must have ended.
///
/// With the default timeout, the steps end at the latest after these numbers of seconds:
///
/// | step | method | no delay | a delay of 5 s |
/// |---|---|---|---|
/// | HTTP servers take no more requests | `delay` | 0 | 5 |
/// | Mounted routes take no more requests | `mounted` | 12.5 | 14.5 |
/// | Consumers cancel their handlers | `drain` | 15 | 15 |
/// | HTTP servers stop waiting for their handlers | `delay` + `drain` | 15 | 20 |
/// | Consumers, servers and tasks have stopped | `intake` | 20 | 22 |
/// | The relay has stopped | `relay` | 23 | 24 |
/// | The store is closed | `timeout` | 25 | 25 |
#[derive(Clone, Copy)]
pub(super) struct Deadline {
    timeout: Duration,
    /// How long the HTTP servers continue to take requests. It shortens the steps after the drain, but not the drain.
    delay: Duration,
    is_delay_set: bool,
}

impl Deadline {
    pub(super) fn new(timeout: Duration, delay: Option<Duration>) -> Result<Self, InvalidSetting> {
        let range = Duration::from_secs(1)..=Duration::from_secs(3600);
        InvalidSetting::unless_within("shutdown_timeout", &timeout, range)?;
        let max_delay = timeout / 5;
        if let Some(delay) = delay.filter(|delay| *delay > max_delay) {
            let problem = format!(
                "must be at most {max_delay:?}, not {delay:?}: raise `shutdown_timeout` to five times the delay"
            );
            return Err(InvalidSetting::new("shutdown_delay", problem));
        }
        Ok(Self { timeout, delay: delay.unwrap_or_default(), is_delay_set: delay.is_some() })
    }

    /// Applies the default delay of a service that has routes, on its own server or on the application's.
    pub(super) fn serving_http(self) -> Self {
        if self.is_delay_set || !is_in_kubernetes() {
            return self;
        }
        Self { delay: KUBERNETES_DELAY.min(self.timeout / 5), ..self }
    }

    pub(super) fn drain(self) -> Duration {
        self.timeout * DRAIN_PERCENT / 100
    }

    /// When mounted routes refuse new requests at the latest, which leaves their last request half of the drain period.
    fn mounted(self) -> Duration {
        self.intake().saturating_sub(self.drain() / 2)
    }

    /// When the parts that take in work must have stopped, which leaves the relay its time.
    fn intake(self) -> Duration {
        self.relay() - self.time_for_late_step(RELAY_PERCENT)
    }

    /// When the relay must have stopped, which leaves the store its time.
    fn relay(self) -> Duration {
        self.timeout - self.time_for_late_step(STORE_PERCENT)
    }

    /// The delay postpones the servers' drain, so the two last steps each give up a fifth of it. The rest comes out of
    /// the time between that drain and `intake`.
    fn time_for_late_step(self, percent: u32) -> Duration {
        (self.timeout * percent / 100).saturating_sub(self.delay / 5)
    }
}

/// Makes the routes on the application's server refuse new requests, and waits up to the given time for running ones.
pub(super) type DrainRoutes = Box<dyn FnOnce(Duration) -> BoxFuture<'static, ()> + Send>;

/// The parts of a service, built but not yet started.
pub(super) struct Parts {
    /// The checks that must pass before any part starts.
    pub(super) checks: Vec<Part>,
    /// The parts that take in work: consumers, HTTP servers and the user's tasks.
    pub(super) intake: Vec<Part>,
    pub(super) stop_intake: CancellationToken,
    pub(super) stop_serving: CancellationToken,
    pub(super) mounted: Option<DrainRoutes>,
    /// The parts that take in work until the store closes.
    pub(super) last: Vec<Part>,
    pub(super) stop_last: CancellationToken,
    /// The relay, and the names of its destinations.
    pub(super) relay: Option<(Relay, Vec<String>)>,
    /// The server of the probes, the upkeep of the metrics, and the watch of the store. They run until the very end.
    pub(super) ops: Vec<Part>,
    pub(super) deadline: Deadline,
}

impl Parts {
    pub(super) async fn check(&mut self) -> anyhow::Result<()> {
        for (name, check) in self.checks.drain(..) {
            check.await.with_context(|| format!("{name} can't start"))?;
        }
        let Some((relay, _)) = &self.relay else { return Ok(()) };
        relay.check_targets().await.map_err(without_repeats).with_context(|| format!("{RELAY} can't start"))
    }

    pub(super) fn start(self, store: Box<dyn DedupStore>) -> Running {
        let Self {
            intake, stop_intake, stop_serving, mounted, last, stop_last, relay, ops, deadline, ..
        } = self;
        let stop_relay = CancellationToken::new();
        let stop_intake = stop_intake.drop_guard();
        let stop_serving = stop_serving.drop_guard();
        let (relay, destinations) = relay.unzip();
        let relay = relay.map(|relay| -> Part {
            let stop = stop_relay.clone();
            (
                RELAY.to_owned(),
                Box::pin(async move { relay.run(stop).await.map(drop).map_err(without_repeats) }),
            )
        });
        let intake = Group::start(intake);
        let relay = Group::start(relay);
        let ops = Group::start(ops);
        tracing::info!("the service has started");
        Running {
            ops,
            relay,
            intake,
            mounted,
            last: Group::start(last),
            stop_last: stop_last.drop_guard(),
            stop_intake,
            stop_serving,
            stop_relay,
            destinations,
            deadline,
            store,
        }
    }
}

/// The parts of a service that has started. Dropping it aborts them.
pub(super) struct Running {
    ops: Group,
    relay: Group,
    intake: Group,
    mounted: Option<DrainRoutes>,
    last: Group,
    // A task may have passed its token on, so these three are cancelled even if the service is dropped.
    stop_last: DropGuard,
    stop_intake: DropGuard,
    stop_serving: DropGuard,
    stop_relay: CancellationToken,
    /// The names of the relay's destinations.
    destinations: Option<Vec<String>>,
    deadline: Deadline,
    store: Box<dyn DedupStore>,
}

impl Running {
    pub(super) fn first_failure(&mut self) -> BoxFuture<'_, anyhow::Error> {
        Box::pin(async move {
            tokio::select! {
                error = self.intake.first_failure() => error,
                error = self.relay.first_failure() => error,
                error = self.ops.first_failure() => error,
            }
        })
    }

    pub(super) fn shut_down(self, failure: Option<anyhow::Error>) -> BoxFuture<'static, anyhow::Result<()>> {
        Box::pin(self.stop_in_order(failure))
    }

    async fn stop_in_order(self, failure: Option<anyhow::Error>) -> anyhow::Result<()> {
        let Self {
            store,
            deadline,
            destinations,
            stop_relay,
            stop_serving,
            stop_intake,
            mut intake,
            mounted,
            last,
            stop_last,
            relay,
            mut ops,
        } = self;
        let mut errors = FirstError::default();
        let started = Instant::now();
        failure.into_iter().for_each(|error| errors.report(error));
        tracing::info!(
            drain = ?deadline.drain(),
            timeout = ?deadline.timeout,
            "shutting down: running handlers may finish within the drain period"
        );

        stop_intake.disarm().cancel();
        // After a failure, no load balancer is about to remove this process, and a delay would only postpone the restart.
        if errors.0.is_none() && !deadline.delay.is_zero() {
            tracing::info!(delay = ?deadline.delay, "still serving HTTP, until load balancers have removed this process");
            sleep(deadline.delay).await;
        }
        stop_serving.disarm().cancel();
        // The application's own routes may work until this function returns, so the mounted ones close last.
        if mounted.is_some() && errors.0.is_none() {
            intake.wait(started + deadline.mounted(), &mut errors).await;
        }
        let intake_deadline = started + deadline.intake();
        let drain_mounted = async move {
            let Some(drain) = mounted else { return };
            // The routes' own timeout ends first, because its warning has the number of handlers.
            let remaining = intake_deadline.saturating_duration_since(Instant::now() + POLL_INTERVAL);
            // They measure it on the service's clock, which a test may have stopped.
            if timeout_at(intake_deadline, drain(deadline.drain().min(remaining))).await.is_err() {
                tracing::warn!("the drain period has ended, and some HTTP handlers are still running");
            }
        };
        let ((), interrupted) = tokio::join!(drain_mounted, intake.finish(intake_deadline, &mut errors));
        for name in interrupted {
            errors.report(anyhow!(
                "{name} did not stop within {:?}, and was interrupted; if it needs longer, raise `shutdown_timeout`",
                deadline.intake()
            ));
        }

        let relay_deadline = started + deadline.relay();
        if let Some(destinations) = destinations.filter(|_| !relay.tasks.is_empty()) {
            // Half of the remaining time is left for the deliveries that are then in flight.
            let limit = MAX_FLUSH.min(relay_deadline.saturating_duration_since(Instant::now()) / 2);
            let _ = tokio::time::timeout(limit, outbox_emptied(&*store, &destinations)).await;
        }
        stop_relay.cancel();
        if !relay.finish(relay_deadline, &mut errors).await.is_empty() {
            // This is no failure of the service: the destination is slow, and the messages are still in the store.
            tracing::warn!(
                "the relay was interrupted; the next relay delivers its unconfirmed messages again"
            );
        }

        let others = other_users(&*store);
        if let Some(users) = &others {
            // Claims continue at first, because a running handler may need another claim to finish, as `Producer::send` does.
            let _ = timeout_at(halfway_to(relay_deadline), until_idle(users)).await;
        }
        let end = started + deadline.timeout;
        let last_deadline = || halfway_to(end).min(Instant::now() + MAX_LAST_CALL);
        drop(stop_last);
        last.finish(last_deadline(), &mut errors).await;
        let paused_claims = match &others {
            Some(users) => Some(pause_and_wait(users, relay_deadline).await),
            None => None,
        };
        let _ = timeout_at(last_deadline(), volume::warn_of_loss(&*store)).await;
        let closed = timeout_at(end, store.close_store()).await;
        drop(paused_claims);
        let closed = closed.context("`shutdown_timeout` has passed").and_then(|closed| Ok(closed?));
        if let Err(error) = closed {
            errors.report(error.context("the store could not be closed"));
        }
        // Wait for the abort, so that the address is free when this returns.
        ops.tasks.shutdown().await;
        tracing::info!("the service has stopped");
        errors.0.map_or(Ok(()), Err)
    }
}

fn halfway_to(deadline: Instant) -> Instant {
    let now = Instant::now();
    now + deadline.saturating_duration_since(now) / 2
}

/// Returns the users of the store in this process, if closing it would make their handlers fail.
fn other_users(store: &dyn DedupStore) -> Option<StoreUsers<'_>> {
    let users = store.local_state().map(StoreUsers)?;
    (users.fail_after_close() && !store.__private_has_other_owners()).then_some(users)
}

async fn until_idle(users: &StoreUsers<'_>) {
    while users.held_keys() > 0 && users.fatal_error().is_none() {
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits until no handler in this process needs the store. No new handler starts while the result lives.
async fn pause_and_wait(users: &StoreUsers<'_>, deadline: Instant) -> DropGuard {
    let paused = users.pause_claims();
    if timeout_at(deadline, until_idle(users)).await.is_err() {
        tracing::warn!(
            running = users.held_keys(),
            "closing the store while handlers still run, so they will run again; if they need longer, raise `shutdown_timeout`"
        );
    }
    paused
}

/// Completes when no message waits for one of `destinations`, or when the store can't tell.
async fn outbox_emptied(store: &dyn DedupStore, destinations: &[String]) {
    let Some(queue) = store.queue() else { return };
    let is_ours = |queue: &str| destinations.iter().any(|name| name == queue);
    while let Ok(queues) = queue.look().await
        && queues.iter().any(|counts| counts.waiting > 0 && is_ours(counts.queue.as_str()))
    {
        sleep(POLL_INTERVAL).await;
    }
}

/// Logs every error, and retains the first, which is usually the cause of the others.
#[derive(Default)]
struct FirstError(Option<anyhow::Error>);

impl FirstError {
    fn report(&mut self, error: anyhow::Error) {
        tracing::error!("{}", einmal::__private::escaped(einmal::ErrorChain::from_display(&error)));
        self.0.get_or_insert(error);
    }
}

/// The running parts that stop in the same step. Dropping the group aborts them.
struct Group {
    tasks: JoinSet<anyhow::Result<()>>,
    names: HashMap<Id, String>,
}

impl Group {
    fn start(parts: impl IntoIterator<Item = Part>) -> Self {
        let mut tasks = JoinSet::new();
        let names = parts.into_iter().map(|(name, run)| (tasks.spawn(run).id(), name)).collect();
        Self { tasks, names }
    }

    /// Returns the result of the next part that ends, or `None` if none is running.
    async fn next(&mut self) -> Option<anyhow::Result<()>> {
        let (id, result) = match self.tasks.join_next_with_id().await? {
            Ok(ended) => ended,
            Err(panic) => (panic.id(), Err(panic.into())),
        };
        let name = self.names.remove(&id).unwrap_or_default();
        Some(result.with_context(|| format!("{name} failed")))
    }

    async fn first_failure(&mut self) -> anyhow::Error {
        while let Some(result) = self.next().await {
            if let Err(error) = result {
                return error;
            }
        }
        std::future::pending().await
    }

    /// Waits for all parts until `deadline`.
    async fn wait(&mut self, deadline: Instant, errors: &mut FirstError) {
        while let Ok(Some(result)) = timeout_at(deadline, self.next()).await {
            result.unwrap_or_else(|error| errors.report(error));
        }
    }

    /// Waits for all parts until `deadline`. Aborts those that still run, and returns their names.
    async fn finish(mut self, deadline: Instant, errors: &mut FirstError) -> Vec<String> {
        self.wait(deadline, errors).await;
        self.names.into_values().collect()
    }
}
