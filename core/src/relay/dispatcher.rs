//! The delivery loop for one destination. It reads entries from the queue, delivers them, and stores the results.
//!
//! Deliveries run concurrently, but only one store call is in flight at a time.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, OptionFuture};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::pause::Pause;
use super::watchdog::Watchdog;
use super::window::{StoreBatch, Window, WindowEntry};
use super::{
    ErrorClass, LEASE_RENEWAL_INTERVAL, LeaseUpdate, RelayContext, SHUTDOWN_CALL_TIMEOUT, STORE_CALL_TIMEOUT,
    Target, Undelivered, attempt,
};
use crate::claim::Token;
use crate::clock::timeout;
use crate::error::StoreError;
use crate::store::queue::{
    EntryLocation, History, QueueName, Shard, ShardAssignment, ShardLease, Take, TakenBatch, Verdict,
};

/// The minimum time between store calls, so that each call carries a batch. Polling finds the entries that other
/// processes store. After each empty poll the interval doubles, until it reaches the lease renewal interval.
const MIN_CALL_INTERVAL: Duration = Duration::from_millis(5);
const ERROR_BACKOFF: Duration = Duration::from_millis(250);

struct DeliveryResult {
    item: WindowEntry,
    began: Duration,
    result: Result<(), Undelivered>,
}

/// The entries that a store call read, or `None` if it read none for lack of capacity or leases. An error comes with
/// the verdicts that were not stored.
type CallResult = Result<Option<TakenBatch>, (StoreError, Vec<(EntryLocation, Verdict)>)>;

struct Dispatcher<'a> {
    context: &'a RelayContext,
    target: &'a Target,
    holder: Token,
    /// The current shard leases, and the time at which they were requested.
    leases: (Duration, Vec<ShardLease>),
    is_standby: bool,
    window: Window,
    in_flight: FuturesUnordered<BoxFuture<'a, DeliveryResult>>,
    pause: Pause<'a>,
    watchdog: Watchdog<'a>,
    last_confirmed: Option<Duration>,
    /// The error that paused the destination. It is recorded in messages that expire during the pause.
    last_outage_error: Option<String>,
    call: Option<BoxFuture<'a, CallResult>>,
    no_call_before: Duration,
    /// When to poll for entries next.
    poll_at: Option<Duration>,
    poll_interval: Duration,
}

pub(super) async fn run(
    context: Arc<RelayContext>,
    target: Arc<Target>,
    holder: Token,
    mut lease_updates: watch::Receiver<LeaseUpdate>,
    shutdown: CancellationToken,
) -> Result<(), StoreError> {
    let (clock, issue) = (&*context.clock, format!("queue {}", target.queue));
    let _clear = scopeguard::guard((), |()| context.health.clear(&issue));
    let arrivals = context.store.local_state().map(|local| local.arrivals(&target.queue)).unwrap_or_default();
    let mut dispatcher = Dispatcher {
        context: &context,
        target: &target,
        holder,
        leases: Default::default(),
        is_standby: false,
        window: Window::new(target.policy.at_once),
        in_flight: FuturesUnordered::new(),
        pause: Pause::new(&target.queue, &context.health, clock),
        watchdog: Watchdog::new(&target.queue, &context.health, clock.monotonic()),
        last_confirmed: None,
        last_outage_error: None,
        call: None,
        no_call_before: Duration::ZERO,
        poll_at: None,
        poll_interval: MIN_CALL_INTERVAL,
    };
    while !shutdown.is_cancelled() {
        let now = clock.monotonic();
        dispatcher.start_deliveries(now);
        let wake_at = dispatcher.start_call(now).into_iter().chain(dispatcher.probe_at()).min();
        let is_poll_due = dispatcher.poll_at.is_some_and(|at| at <= now);
        tokio::select! {
            biased;
            Some(result) = OptionFuture::from(dispatcher.call.as_mut()) => dispatcher.on_call_result(result, &issue)?,
            Ok(()) = lease_updates.changed() => dispatcher.on_lease_update(lease_updates.borrow_and_update().as_ref(), clock.monotonic()),
            Some(first) = dispatcher.in_flight.next() => {
                dispatcher.delivered(first);
                while let Some(Some(next)) = dispatcher.in_flight.next().now_or_never() {
                    dispatcher.delivered(next);
                }
            }
            () = arrivals.notified(), if !is_poll_due => dispatcher.poll_at = Some(now),
            Some(()) = OptionFuture::from(wake_at.map(|at| clock.sleep(at.saturating_sub(now)))) => {}
            () = shutdown.cancelled() => {}
        }
        tokio::task::coop::consume_budget().await;
    }
    dispatcher.end(&issue).await
}

impl<'a> Dispatcher<'a> {
    fn on_lease_update(&mut self, lease_updates: Option<&(Duration, ShardAssignment)>, now: Duration) {
        let Some((requested_at, holding)) = lease_updates else { return };
        let (destination, waiting) = (self.target.queue.as_str(), holding.counts.waiting);
        let is_standby = holding.leases.is_empty();
        if is_standby && !self.is_standby {
            let lease = self.target.policy.lease();
            tracing::info!(
                destination,
                waiting,
                ?lease,
                "another relay holds the queue; this relay will share its shards, or take over when its lease expires"
            );
        }
        self.is_standby = is_standby;
        self.leases = (*requested_at, holding.leases.clone());
        if holding.due || holding.leases.iter().any(|lease| lease.surplus) {
            self.poll_at = Some(now);
        }
        if !self.window.has_ready() && self.in_flight.is_empty() {
            self.pause.idle(now);
        }
        if !holding.due || !self.in_flight.is_empty() || self.pause.until().is_some() {
            self.watchdog.progressed(now);
        }
        let has_lease = self.usable(now).next().is_some();
        self.watchdog.check(now, has_lease);
    }

    /// Returns the shards whose lease outlasts a delivery that starts now. A fencing token prevents a late removal
    /// from the queue, but not a late delivery.
    fn usable(&self, now: Duration) -> impl Iterator<Item = Shard> {
        let (requested_at, leases) = &self.leases;
        let ends = now + self.target.policy.time_limit;
        leases
            .iter()
            .filter(move |lease| !lease.surplus && ends < *requested_at + lease.left)
            .map(|lease| lease.shard)
    }

    fn probe_at(&self) -> Option<Duration> {
        self.pause.until().filter(|_| self.window.has_ready() && self.in_flight.is_empty())
    }

    fn start_deliveries(&mut self, now: Duration) {
        let (context, target) = (self.context, self.target);
        let is_old = |item: &WindowEntry| item.age(now) >= target.policy.max_age;
        let mut max_in_flight = target.policy.at_once;
        if let Some(until) = self.pause.until() {
            self.window.extract(is_old).into_iter().for_each(|item| self.expire(&item));
            self.window.choose_probe();
            max_in_flight = usize::from(until <= now);
        }
        while self.in_flight.len() < max_in_flight
            && let Some(item) = self.window.next()
        {
            if !self.usable(now).any(|shard| shard == item.taken.place.shard) {
                self.window.end(item.taken.place, None);
            } else if is_old(&item) {
                self.expire(&item);
            } else {
                self.in_flight.push(Box::pin(async move {
                    let result = attempt::deliver(context, target, &item.taken).await;
                    DeliveryResult { item, began: now, result }
                }));
            }
        }
    }

    fn expire(&mut self, WindowEntry { taken, .. }: &WindowEntry) {
        let down = self.last_outage_error.clone().filter(|_| self.pause.until().is_some());
        let history = History {
            last_error: down.or_else(|| taken.history.last_error.clone()),
            ..taken.history.clone()
        };
        self.watchdog.finished(taken.id);
        self.window.end(taken.place, Some(attempt::dead_letter(self.target, taken, "too_old", history)));
    }

    fn delivered(&mut self, DeliveryResult { item, began, result }: DeliveryResult) {
        let (now, place) = (self.context.clock.monotonic(), item.taken.place);
        self.watchdog.progressed(now);
        let Err(undelivered) = result else {
            self.watchdog.finished(item.taken.id);
            self.target.counters.sent(item.age(now));
            self.last_confirmed = Some(now);
            self.pause.up(began);
            return self.window.end(place, Some(Verdict::Done));
        };
        self.target.counters.failed(undelivered.blame);
        if undelivered.blame != ErrorClass::Down {
            self.pause.up(began);
        } else {
            let is_full_outage =
                undelivered.retry_after.is_some() || !self.others_succeeded(&item, began, now);
            if is_full_outage || self.pause.until().is_some() {
                self.pause.down(&undelivered, began, now);
                self.last_outage_error = Some(undelivered.message.clone());
            }
            if is_full_outage {
                return self.window.requeue(place, now);
            }
        }
        let verdict = attempt::verdict(self.target, &item, undelivered, &*self.context.clock);
        match &verdict {
            Verdict::Wait { delay, history } => self.watchdog.deferred(item.taken.id, history, now + *delay),
            _ => self.watchdog.finished(item.taken.id),
        }
        self.window.end(place, Some(verdict));
    }

    /// Returns whether other messages were confirmed in the second half of this attempt, or since this message's
    /// previous attempt. If so, only part of the destination is down, such as one partition, or the message itself
    /// causes the error.
    fn others_succeeded(&self, item: &WindowEntry, began: Duration, now: Duration) -> bool {
        let since = match (item.down_at, item.taken.history.postponed) {
            (Some(at), _) => at,
            (None, 0) => began + (now - began) / 2,
            (None, times) => {
                began.saturating_sub(self.target.policy.backoff.ceiling(times) + LEASE_RENEWAL_INTERVAL)
            }
        };
        self.last_confirmed.is_some_and(|at| at > since)
    }

    /// Starts a store call if one is needed. If it is too early for that, returns the time at which to try again.
    fn start_call(&mut self, now: Duration) -> Option<Duration> {
        let wanted_at = if self.window.needs_store_call() { Some(now) } else { self.poll_at };
        let at = wanted_at.filter(|_| self.call.is_none())?.max(self.no_call_before);
        if now < at {
            return Some(at);
        }
        let shards: Vec<_> = self.usable(now).collect();
        // Drop the entries of shards that are no longer usable. During a pause, nothing else would remove them.
        for item in self.window.extract(|item| !shards.contains(&item.taken.place.shard)) {
            self.window.end(item.taken.place, None);
        }
        let StoreBatch { verdicts, skip, limit, bytes } = self.window.next_batch();
        let is_free = |lease: &mut ShardLease| lease.surplus && !self.window.has_entries_in(lease.shard);
        let surplus: Vec<_> = self.leases.1.extract_if(.., is_free).map(|lease| lease.shard.number).collect();
        let (context, queue, holder) = (self.context, &self.target.queue, self.holder);
        let take = (limit > 0 && bytes > 0 && !shards.is_empty()).then(|| Take {
            queue: queue.clone(),
            shards,
            skip,
            limit,
            bytes,
        });
        self.poll_at = None;
        self.call = Some(Box::pin(async move {
            if let Err(error) = finish(context, queue, verdicts.clone(), STORE_CALL_TIMEOUT).await {
                return Err((error, verdicts));
            }
            let rest = async {
                if !surplus.is_empty() {
                    context.queue()?.release(holder, queue, Some(surplus)).await?;
                }
                let Some(take) = take else { return Ok(None) };
                context.queue()?.take(take).await.map(Some)
            };
            context.call(STORE_CALL_TIMEOUT, rest).await.map_err(|error| (error, Vec::new()))
        }));
        None
    }

    fn on_call_result(&mut self, result: CallResult, issue: &str) -> Result<(), StoreError> {
        let now = self.context.clock.monotonic();
        let result = result.map_err(|(error, verdicts)| {
            self.window.restore_verdicts(verdicts);
            error
        });
        (self.call, self.no_call_before) = (None, now + MIN_CALL_INTERVAL);
        let poll_at = match self.context.track_health(issue, result)? {
            None => {
                self.no_call_before = now + ERROR_BACKOFF;
                Some(now)
            }
            Some(None) => None,
            Some(Some(TakenBatch { entries, more })) => {
                self.watchdog.progressed(now);
                self.poll_interval = if more || !entries.is_empty() {
                    MIN_CALL_INTERVAL
                } else {
                    (2 * self.poll_interval).min(LEASE_RENEWAL_INTERVAL)
                };
                entries.into_iter().for_each(|taken| self.window.add(taken, now));
                (self.poll_interval < LEASE_RENEWAL_INTERVAL).then(|| now + self.poll_interval)
            }
        };
        self.poll_at = self.poll_at.or(poll_at);
        Ok(())
    }

    /// Waits for the store call and the deliveries in flight, then makes one attempt to store their results.
    async fn end(mut self, issue: &str) -> Result<(), StoreError> {
        let call = self.call.take().map(|call| timeout(&*self.context.clock, SHUTDOWN_CALL_TIMEOUT, call));
        let (result, delivered) =
            tokio::join!(OptionFuture::from(call), self.in_flight.by_ref().collect::<Vec<_>>());
        delivered.into_iter().for_each(|delivered| self.delivered(delivered));
        match result {
            // The call timed out, so its verdicts may not be stored. Later verdicts must not overtake them.
            Some(None) => return Ok(()),
            Some(Some(Err((_, verdicts)))) => self.window.restore_verdicts(verdicts),
            _ => {}
        }
        let finished = finish(
            self.context,
            &self.target.queue,
            self.window.next_batch().verdicts,
            SHUTDOWN_CALL_TIMEOUT,
        )
        .await;
        self.context.track_health(issue, finished).map(drop)
    }
}

/// Stores `verdicts`, and warns about those that were refused because another relay has taken over.
async fn finish(
    context: &RelayContext,
    queue: &QueueName,
    verdicts: Vec<(EntryLocation, Verdict)>,
    limit: Duration,
) -> Result<(), StoreError> {
    if verdicts.is_empty() {
        return Ok(());
    }
    let applied = context.call(limit, context.queue()?.finish(queue, verdicts)).await?;
    let late = applied.iter().filter(|applied| !**applied).count();
    if late > 0 {
        tracing::warn!(
            destination = queue.as_str(),
            late,
            "another relay has taken over; it will deliver these messages again"
        );
    }
    Ok(())
}
