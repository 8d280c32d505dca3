//! The delivery loop for one destination. It reads entries from the queue, delivers them, and stores the results.
//!
//! Deliveries run concurrently, but only one store call is in flight at a time.
//!
//! The loop keeps no cursor, which would pass over a transaction that commits late. Each read lists the entries that
//! are already in flight instead.
//!
//! Leases, entries and verdicts belong to the server that they were read from. When that changes, the loop reads the
//! queue anew, and only the deliveries in flight go on.
//!
//! Invariant: Outbox messages are delivered in the order of their key, with stable IDs.
//! Tested by `random_faults_preserve_key_order_and_message_ids`.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, OptionFuture};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::chain::LoadedEntry;
use super::confirmed::Confirmed;
use super::holding::PendingDeadLetters;
use super::pause::Pause;
use super::read_ahead::{ReadAhead, StoreBatch};
use super::watchdog::Watchdog;
use super::{
    ErrorClass, LEASE_RENEWAL_INTERVAL, LeaseUpdate, RelayContext, Renewal, SHUTDOWN_CALL_TIMEOUT,
    STORE_CALL_TIMEOUT, Target, Undelivered, attempt,
};
use crate::claim::Token;
use crate::clock::timeout;
use crate::error::StoreError;
use crate::flow::outcome::retries::placeholder;
use crate::health::{HealthIssue, QueueIssueKind};
use crate::operator::queues::CANCELLED;
use crate::operator::queues::deliveries::{Attempt, DeliveryStatus};
use crate::operator::queues::outbox_holds::hold_key;
use crate::policy::Backoff;
use crate::process_state::server::{ServerId, on_server};
use crate::scheduler::Standing;
use crate::store::queue::{
    EntryLocation, History, QueueName, Shard, ShardLease, Take, Taken, TakenBatch, Verdict,
};

/// The minimum time between store calls, so that each call carries a batch.
const MIN_CALL_INTERVAL: Duration = Duration::from_millis(5);
/// The delay before the next store call after a call has failed.
const ERROR_BACKOFF: Duration = Duration::from_millis(250);
/// The read-ahead buffer is congested if an entry stays in it for this time plus that of [`CONGESTED_AFTER_CALLS`]
/// store calls.
/// If the store is the bottleneck, reading further ahead helps nobody.
const CONGESTED_AFTER: Duration = Duration::from_millis(200);
const CONGESTED_AFTER_CALLS: u32 = 10;

struct DeliveryResult {
    standing: Standing,
    entry: LoadedEntry,
    started_at: Duration,
    result: Result<(), Undelivered>,
}

/// The entries that a store call read, or `None` if it did not read because the buffer was full or no lease was
/// usable. An error comes with the verdicts (the results of deliveries) that were not stored.
type CallResult = Result<Option<TakenBatch>, (StoreError, Vec<(EntryLocation, Verdict)>)>;

struct Dispatcher<'a> {
    context: &'a RelayContext,
    target: &'a Target,
    dead_letters: &'a PendingDeadLetters,
    holder: Token,
    server: Option<ServerId>,
    running_since: Duration,
    /// When the relay started, or last found the whole destination unavailable.
    available_since: Duration,
    /// The time at which the current shard leases were requested, and those leases.
    leases: (Duration, Vec<ShardLease>),
    /// Whether other relays hold all shards of the queue.
    is_standby: bool,
    /// The number of dead letters that are cancelled messages.
    cancelled: u64,
    /// Entries that were read before this time may have been cancelled since, and must be read again.
    stale_before: Duration,
    read_ahead: ReadAhead,
    in_flight: FuturesUnordered<BoxFuture<'a, DeliveryResult>>,
    /// Identifies the deliveries in `in_flight`, for operators, by the hash of their ordering key.
    attempts: HashMap<u64, Attempt>,
    confirmed: Confirmed,
    pause: Pause<'a>,
    watchdog: Watchdog<'a>,
    /// When the destination last confirmed a delivery.
    last_confirmed: Option<Duration>,
    /// The error that paused the destination. It is recorded in messages that expire during the pause.
    last_outage_error: Option<String>,
    /// The store call that is in flight.
    call: Option<BoxFuture<'a, CallResult>>,
    call_started_at: Duration,
    /// How long the latest call that returned entries took.
    read_time: Duration,
    no_call_before: Duration,
    /// When to poll for entries next.
    poll_at: Option<Duration>,
    /// The time between polls, which find the entries that other processes have stored. It doubles after each empty
    /// poll, until it reaches the lease renewal interval.
    poll_interval: Duration,
}

pub(super) async fn run(
    context: Arc<RelayContext>,
    target: Arc<Target>,
    holder: Token,
    mut lease_updates: watch::Receiver<LeaseUpdate>,
    shutdown: CancellationToken,
) -> Result<(), StoreError> {
    let clock = &*context.clock;
    let issue = context.health.queue_issue(QueueIssueKind::Queue, &target.queue);
    let _clear = scopeguard::guard((), |()| issue.clear());
    let arrivals = context.store.local_state().map(|local| local.arrivals(&target.queue)).unwrap_or_default();
    let dead_letters = PendingDeadLetters::default();
    let mut dispatcher = Dispatcher {
        context: &context,
        target: &target,
        dead_letters: &dead_letters,
        holder,
        server: context.local.server(),
        running_since: clock.monotonic(),
        available_since: clock.monotonic(),
        leases: Default::default(),
        is_standby: false,
        cancelled: 0,
        stale_before: Duration::ZERO,
        read_ahead: ReadAhead::new(&target.policy, target.age_limit, target.max_per_address),
        in_flight: FuturesUnordered::new(),
        attempts: HashMap::new(),
        confirmed: Confirmed::default(),
        pause: Pause::new(&target.queue, &context.health, clock),
        watchdog: Watchdog::new(&target.queue, &context.health, clock.monotonic()),
        last_confirmed: None,
        last_outage_error: None,
        call: None,
        call_started_at: Duration::ZERO,
        read_time: Duration::ZERO,
        no_call_before: Duration::ZERO,
        poll_at: None,
        poll_interval: MIN_CALL_INTERVAL,
    };
    while !shutdown.is_cancelled() {
        let now = clock.monotonic();
        dispatcher.follow_server();
        dispatcher.start_deliveries(now);
        let resume_at = dispatcher.read_ahead.slots.addresses.next_resume_at();
        let wake_at =
            [dispatcher.start_call(now), dispatcher.next_probe_at(), resume_at].into_iter().flatten().min();
        let is_poll_due = dispatcher.poll_at.is_some_and(|at| at <= now);
        tokio::select! {
            biased;
            Some(result) = OptionFuture::from(dispatcher.call.as_mut()) => dispatcher.on_call_result(result, &issue)?,
            Ok(()) = lease_updates.changed() => dispatcher.on_lease_update(lease_updates.borrow_and_update().as_ref(), clock.monotonic()),
            Some(first) = dispatcher.in_flight.next() => {
                dispatcher.on_delivery_result(first);
                while let Some(Some(next)) = dispatcher.in_flight.next().now_or_never() {
                    dispatcher.on_delivery_result(next);
                }
            }
            () = arrivals.notified(), if !is_poll_due => dispatcher.poll_at = Some(now),
            Some(()) = OptionFuture::from(wake_at.map(|at| clock.sleep(at.saturating_sub(now)))) => {}
            () = shutdown.cancelled() => {}
        }
        tokio::task::coop::consume_budget().await;
    }
    dispatcher.shut_down(&issue).await
}

impl<'a> Dispatcher<'a> {
    /// Returns whether the store has met another server, and forgets what was read from the previous one if so.
    fn follow_server(&mut self) -> bool {
        let server = self.context.local.server();
        if std::mem::replace(&mut self.server, server) == server {
            return false;
        }
        self.call = None;
        self.leases = Default::default();
        self.dead_letters.clear();
        self.confirmed.record_new_server();
        self.read_ahead.forget_entries(self.attempts.keys().copied());
        true
    }

    fn on_lease_update(&mut self, update: Option<&Renewal>, now: Duration) {
        self.follow_server();
        let update = update.filter(|renewal| renewal.server == self.server);
        let Some(Renewal { requested_at, assignment, .. }) = update else { return };
        let destination = self.target.queue.as_str();
        let waiting = assignment.counts.waiting;
        let is_standby = assignment.leases.is_empty();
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
        self.target.status.send_replace(DeliveryStatus {
            attempts: self.attempts.values().copied().collect(),
            outage: self.pause.until().and_then(|_| self.last_outage_error.clone()),
        });
        self.leases = (*requested_at, assignment.leases.clone());
        if assignment.due || assignment.leases.iter().any(|lease| lease.surplus) {
            self.poll_at = Some(now);
        }
        let cancelled = assignment.counts.dead.get(CANCELLED).copied().unwrap_or_default();
        if std::mem::replace(&mut self.cancelled, cancelled) != cancelled {
            self.stale_before = now;
        }
        if waiting == 0 {
            self.watchdog.clear_failures();
        }
        // The heads of a paused address would otherwise outlive `max_age`.
        self.expire_ready_heads(now);
        if !self.read_ahead.slots.has_ready() && self.in_flight.is_empty() {
            self.pause.end_if_overdue(now);
        }
        if !assignment.due || !self.in_flight.is_empty() || self.pause.until().is_some() {
            self.watchdog.record_progress(now);
        }
        let has_lease = self.usable_shards(now).next().is_some();
        self.watchdog.check(now, has_lease);
        let oldest_read = self.read_ahead.heads().map(|head| head.age(now)).max();
        self.target.held_keys.record_oldest_read(oldest_read.unwrap_or_default());
        let stalled_for = match self.target.max_per_address {
            // The oldest message may only be waiting for its own address.
            Some(_) => self.watchdog.stalled_for(now, self.pause.until().is_some()),
            None => self.target.held_keys.oldest(&assignment.counts),
        };
        self.watchdog.export_stall(stalled_for.as_secs_f64());
    }

    /// Returns the shards whose lease outlasts a delivery that starts now. After a lease has expired, the fencing
    /// token stops this relay from removing an entry, but nothing would stop it from delivering the entry.
    fn usable_shards(&self, now: Duration) -> impl Iterator<Item = Shard> {
        let (requested_at, leases) = &self.leases;
        let delivery_deadline = now + self.target.policy.time_limit;
        leases
            .iter()
            .filter(move |lease| !lease.surplus && delivery_deadline < *requested_at + lease.left)
            .map(|lease| lease.shard)
    }

    /// Returns when to probe a paused destination, if an entry is ready and no delivery is in flight.
    fn next_probe_at(&self) -> Option<Duration> {
        self.pause.until().filter(|_| self.read_ahead.slots.has_ready() && self.in_flight.is_empty())
    }

    fn start_deliveries(&mut self, now: Duration) {
        let context = self.context;
        let target = self.target;
        if self.read_ahead.slots.addresses.advance(now) {
            self.poll_at = Some(now);
        }
        let mut max_in_flight = target.policy.at_once;
        if let Some(until) = self.pause.until() {
            self.expire_ready_heads(now);
            self.read_ahead.choose_probe();
            // While paused, allow a single probe once it is due.
            max_in_flight = usize::from(until <= now);
        }
        while self.in_flight.len() < max_in_flight
            && let Some((entry, standing)) = self.read_ahead.next_ready_head()
        {
            if !self.usable_shards(now).any(|shard| shard == entry.taken.place.shard) {
                self.read_ahead.finish_head(entry.taken.place, None);
            } else if self.confirmed.adopt(&entry.taken) {
                self.read_ahead.finish_head(entry.taken.place, Some(Verdict::Done));
            } else if entry.taken_at < self.stale_before {
                self.read_ahead.finish_head(entry.taken.place, None);
                self.poll_at = Some(now);
            } else if target.age_limit.ends_waiting(entry.age(now), Duration::ZERO) {
                self.expire(&entry);
            } else {
                self.read_ahead.slots.take(&entry, standing);
                let place = entry.taken.place;
                self.attempts.insert(place.order, Attempt::new(place.number, &entry.taken.history));
                self.in_flight.push(Box::pin(async move {
                    let result = attempt::deliver(context, target, &entry, now).await;
                    DeliveryResult { standing, entry, started_at: now, result }
                }));
            }
        }
    }

    fn expire_ready_heads(&mut self, now: Duration) {
        let limit = self.target.age_limit;
        let addresses = self.read_ahead.slots.addresses.unavailable();
        let paused_since = self.pause.until().map(|_| self.last_confirmed.unwrap_or(self.running_since));
        let is_too_old = |entry: &LoadedEntry| {
            let address = entry.address.filter(|id| addresses.contains(id));
            let since = address.map(|_| self.running_since).or(paused_since).unwrap_or(now);
            limit.ends_waiting(entry.age(now), now.saturating_sub(since))
        };
        for entry in self.read_ahead.extract_ready_heads(is_too_old) {
            self.expire(&entry);
        }
    }

    /// Dead-letters an entry that has reached the delivery policy's `max_age`.
    fn expire(&mut self, entry: &LoadedEntry) {
        let taken = &entry.taken;
        let outage_error = self.last_outage_error.clone().filter(|_| self.pause.until().is_some());
        let history = History {
            last_error: outage_error
                .or_else(|| taken.history.last_error.clone())
                .or_else(|| self.read_ahead.slots.addresses.last_error(entry)),
            ..taken.history.clone()
        };
        self.watchdog.record_finished(taken.id);
        self.read_ahead
            .finish_head(taken.place, Some(attempt::dead_letter(self.target, taken, "too_old", history)));
    }

    fn on_delivery_result(&mut self, DeliveryResult { standing, entry, started_at, result }: DeliveryResult) {
        let now = self.context.clock.monotonic();
        let place = entry.taken.place;
        self.watchdog.record_progress(now);
        self.read_ahead.slots.release(&entry, standing);
        self.attempts.remove(&place.order);
        let is_forgotten = self.read_ahead.is_forgotten(place);
        self.read_ahead.record_delivery(&entry, result.as_ref().err(), started_at, now);
        let Err(undelivered) = result else {
            self.watchdog.clear_failures();
            self.watchdog.record_finished(entry.taken.id);
            self.target.counters.record_confirmed(entry.age(now));
            self.last_confirmed = Some(now);
            self.pause.record_response(started_at);
            if is_forgotten {
                self.confirmed.record_earlier(&entry.taken);
                return self.read_ahead.finish_forgotten(place);
            }
            self.confirmed.record(&entry.taken);
            return self.read_ahead.finish_head(place, Some(Verdict::Done));
        };
        self.target.counters.record_failure(undelivered.error_class);
        if is_forgotten {
            return self.read_ahead.finish_forgotten(place);
        }
        if undelivered.error_class != ErrorClass::Down {
            self.pause.record_response(started_at);
        } else {
            let is_full_outage =
                undelivered.retry_after.is_some() || !self.others_succeeded(&entry, started_at, now);
            if is_full_outage || self.pause.until().is_some() {
                self.pause.record_unavailable(&undelivered, started_at, now);
                self.last_outage_error = Some(undelivered.message.clone());
            }
            if is_full_outage {
                self.available_since = now;
                return self.read_ahead.requeue(place, now);
            }
        }
        let is_attempt = undelivered.error_class == ErrorClass::Failed;
        let available_for = now.saturating_sub(self.available_since);
        let verdict = attempt::decide_verdict(self.target, &entry, undelivered, self.context, available_for);
        match &verdict {
            Verdict::Wait { delay, history } => {
                let retry_at = now + *delay;
                let mut failed_probes = 0;
                if !is_attempt {
                    failed_probes =
                        self.read_ahead.slots.addresses.record_postponed(&entry, history, retry_at);
                } else if entry.address.is_none() {
                    self.watchdog.record_failure(history, retry_at);
                }
                self.watchdog.record_deferral(entry.taken.id, history, failed_probes, retry_at);
            }
            _ => self.watchdog.record_finished(entry.taken.id),
        }
        let verdict = self.dead_letters.intercept(self.context, self.target, &entry.taken, verdict);
        self.read_ahead.finish_head(place, Some(verdict));
    }

    /// Returns whether other messages were confirmed since this message's previous attempt or, if this is its first,
    /// in the second half of this attempt. If so, either only part of the destination is unavailable, such as one
    /// partition, or the message itself causes the error.
    fn others_succeeded(&self, entry: &LoadedEntry, started_at: Duration, now: Duration) -> bool {
        let since = match (entry.down_at, entry.taken.history.postponed) {
            (Some(at), _) => at,
            (None, 0) => started_at + (now - started_at) / 2,
            // The time of the previous attempt is not stored, so estimate it from the backoff.
            (None, times) => {
                started_at.saturating_sub(self.target.policy.backoff.ceiling(times) + LEASE_RENEWAL_INTERVAL)
            }
        };
        self.last_confirmed.is_some_and(|at| at > since)
    }

    /// Starts a store call if one is needed. If it is too early for that, returns the time at which to try again.
    fn start_call(&mut self, now: Duration) -> Option<Duration> {
        let wanted_at = if self.read_ahead.needs_store_call() { Some(now) } else { self.poll_at };
        let at = wanted_at.filter(|_| self.call.is_none())?.max(self.no_call_before);
        if now < at {
            return Some(at);
        }
        let shards: Vec<_> = self.usable_shards(now).collect();
        // Drop the entries of shards that are no longer usable. During a pause, nothing else would remove them.
        for entry in self.read_ahead.extract_ready_heads(|entry| !shards.contains(&entry.taken.place.shard)) {
            self.read_ahead.finish_head(entry.taken.place, None);
        }
        let max_wait = match self.pause.until() {
            // No other entry could start either.
            Some(_) => Duration::MAX,
            None => CONGESTED_AFTER + CONGESTED_AFTER_CALLS * self.read_time,
        };
        let StoreBatch { verdicts, skip, limit, bytes } = self.read_ahead.next_batch(&shards, max_wait, now);
        let is_releasable =
            |lease: &mut ShardLease| lease.surplus && !self.read_ahead.has_entries_in(lease.shard);
        let surplus: Vec<_> =
            self.leases.1.extract_if(.., is_releasable).map(|lease| lease.shard.number).collect();
        let context = self.context;
        let queue = &self.target.queue;
        let holder = self.holder;
        let dead_letters = self.dead_letters;
        let take = (limit > 0 && bytes > 0 && !shards.is_empty()).then(|| Take {
            queue: queue.clone(),
            shards,
            skip,
            limit,
            bytes,
        });
        (self.poll_at, self.call_started_at) = (None, now);
        self.confirmed.record_call_start();
        self.call = Some(Box::pin(on_server(self.server, async move {
            if let Err(error) =
                store_verdicts(context, queue, dead_letters, verdicts.clone(), STORE_CALL_TIMEOUT).await
            {
                return Err((error, verdicts));
            }
            let release_and_take = async {
                if !surplus.is_empty() {
                    context.queue()?.release(holder, queue, Some(surplus)).await?;
                }
                let Some(take) = take else { return Ok(None) };
                context.queue()?.take(take).await.map(Some)
            };
            context.call(STORE_CALL_TIMEOUT, release_and_take).await.map_err(|error| (error, Vec::new()))
        })));
        None
    }

    fn on_call_result(&mut self, result: CallResult, issue: &HealthIssue<'_>) -> Result<(), StoreError> {
        if self.follow_server() {
            return Ok(());
        }
        let now = self.context.clock.monotonic();
        if result.is_ok() {
            self.confirmed.record_call_success();
        }
        let result = result.map_err(|(error, verdicts)| {
            self.read_ahead.restore_verdicts(verdicts);
            error
        });
        // After a costly call, leave the store to its other users for about as long.
        let rest = if self.read_ahead.is_costly_to_read { self.read_time } else { Duration::ZERO };
        (self.call, self.no_call_before) = (None, now + rest.clamp(MIN_CALL_INTERVAL, CONGESTED_AFTER));
        let poll_at = match issue.track_store_call(result)? {
            // The call failed with an error that is not fatal.
            None => {
                self.no_call_before = now + ERROR_BACKOFF;
                Some(now)
            }
            // The call succeeded, but did not read the queue. A full buffer may become congested before a delivery ends.
            Some(None) => (!self.in_flight.is_empty()).then(|| now + CONGESTED_AFTER),
            Some(Some(TakenBatch { entries, more })) => {
                self.watchdog.record_progress(now);
                self.poll_interval = if more || !entries.is_empty() {
                    MIN_CALL_INTERVAL
                } else {
                    Backoff::doubling(MIN_CALL_INTERVAL, LEASE_RENEWAL_INTERVAL).after(self.poll_interval)
                };
                if !entries.is_empty() {
                    self.read_time = now.saturating_sub(self.call_started_at);
                }
                self.add_entries(entries, now);
                (self.poll_interval < LEASE_RENEWAL_INTERVAL).then(|| now + self.poll_interval)
            }
        };
        self.poll_at = self.poll_at.or(poll_at);
        Ok(())
    }

    fn add_entries(&mut self, entries: Vec<Taken>, now: Duration) {
        let (mut has_placeholder, mut has_old) = (false, false);
        for mut taken in entries {
            taken.age = self.target.held_keys.age(taken.place.order, taken.age, now);
            has_placeholder |= placeholder::is_marked(&taken.history);
            has_old |= self.target.age_limit.is_reached(taken.age);
            self.read_ahead.add(taken, now);
        }
        if has_placeholder {
            // Something has woken a held key, such as the command of an earlier version.
            for entry in
                self.read_ahead.extract_ready_heads(|head| placeholder::is_marked(&head.taken.history))
            {
                self.read_ahead.finish_head(entry.taken.place, Some(hold_key()));
            }
        }
        if has_old {
            // They could otherwise be parked again before the next check.
            self.expire_ready_heads(now);
        }
    }

    /// Waits for the store call and the deliveries in flight, then makes one attempt to store their results.
    async fn shut_down(mut self, issue: &HealthIssue<'_>) -> Result<(), StoreError> {
        let call = self.call.take().map(|call| timeout(&*self.context.clock, SHUTDOWN_CALL_TIMEOUT, call));
        let (result, delivered) =
            tokio::join!(OptionFuture::from(call), self.in_flight.by_ref().collect::<Vec<_>>());
        delivered.into_iter().for_each(|delivered| self.on_delivery_result(delivered));
        match result {
            // The call timed out, so its verdicts may not be stored. Storing later verdicts would break their order.
            Some(None) => return Ok(()),
            Some(Some(Err((_, verdicts)))) => self.read_ahead.restore_verdicts(verdicts),
            _ => {}
        }
        let store = store_verdicts(
            self.context,
            &self.target.queue,
            self.dead_letters,
            self.read_ahead.take_verdicts(),
            SHUTDOWN_CALL_TIMEOUT,
        );
        let stored = self.context.local.while_on(self.server, store).await;
        stored.map_or(Ok(()), |stored| issue.track_store_call(stored).map(drop))
    }
}

/// Stores `dead_letters` and then `verdicts`. Warns about the verdicts that were refused because another relay has taken over.
async fn store_verdicts(
    context: &RelayContext,
    queue: &QueueName,
    dead_letters: &PendingDeadLetters,
    verdicts: Vec<(EntryLocation, Verdict)>,
    limit: Duration,
) -> Result<(), StoreError> {
    if verdicts.is_empty() {
        return Ok(());
    }
    dead_letters.store(context, limit).await?;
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
