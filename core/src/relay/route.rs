//! The way of one queue to its destination: take, deliver, store the verdicts. One call of the store is under way at a time.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, OptionFuture};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::pause::Pause;
use super::watchdog::Watchdog;
use super::window::{Exchange, Item, Window};
use super::{Blame, CALL_MOST, HOLD_EVERY, Held, LAST_CALL_MOST, Shared, Target, Undelivered, attempt};
use crate::claim::Token;
use crate::clock::timeout;
use crate::error::StoreError;
use crate::store::queue::{History, Holding, Place, QueueName, Shard, ShardLease, Take, Takings, Verdict};

/// Between two calls of the store, so that each carries a batch. After a call that found nothing, the next look comes twice as
/// late each time, until the keeping of the leases is sooner. That is how what other processes store is found.
const BETWEEN_CALLS: Duration = Duration::from_millis(5);
const AFTER_ERROR: Duration = Duration::from_millis(250);

struct Delivered {
    item: Item,
    began: Duration,
    answer: Result<(), Undelivered>,
}

/// What a call has taken, if it had room; or why it failed, with the verdicts that are left.
type Answer = Result<Option<Takings>, (StoreError, Vec<(Place, Verdict)>)>;

struct Route<'a> {
    shared: &'a Shared,
    target: &'a Target,
    holder: Token,
    /// With when they were asked for.
    leases: (Duration, Vec<ShardLease>),
    stands_by: bool,
    window: Window,
    under_way: FuturesUnordered<BoxFuture<'a, Delivered>>,
    pause: Pause<'a>,
    watchdog: Watchdog<'a>,
    last_confirmed: Option<Duration>,
    /// Why it is paused, for the dead letters of that time.
    last_down: Option<String>,
    call: Option<BoxFuture<'a, Answer>>,
    no_call_before: Duration,
    /// When to look for entries, and how long after the last time.
    look_at: Option<Duration>,
    look_after: Duration,
}

pub(super) async fn run(
    shared: Arc<Shared>,
    target: Arc<Target>,
    holder: Token,
    mut held: watch::Receiver<Held>,
    shutdown: CancellationToken,
) -> Result<(), StoreError> {
    let (clock, trouble) = (&*shared.clock, format!("queue {}", target.queue));
    let _clear = scopeguard::guard((), |()| shared.health.clear(&trouble));
    let arrivals = shared.store.local_state().map(|local| local.arrivals(&target.queue)).unwrap_or_default();
    let mut route = Route {
        shared: &shared,
        target: &target,
        holder,
        leases: Default::default(),
        stands_by: false,
        window: Window::new(target.policy.at_once),
        under_way: FuturesUnordered::new(),
        pause: Pause::new(&target.queue, &shared.health, clock),
        watchdog: Watchdog::new(&target.queue, &shared.health, clock.monotonic()),
        last_confirmed: None,
        last_down: None,
        call: None,
        no_call_before: Duration::ZERO,
        look_at: None,
        look_after: BETWEEN_CALLS,
    };
    while !shutdown.is_cancelled() {
        let now = clock.monotonic();
        route.start_deliveries(now);
        let wake_at = route.start_call(now).into_iter().chain(route.probe_at()).min();
        let is_looking = route.look_at.is_some_and(|at| at <= now);
        tokio::select! {
            biased;
            Some(answer) = OptionFuture::from(route.call.as_mut()) => route.answered(answer, &trouble)?,
            Ok(()) = held.changed() => route.holds(held.borrow_and_update().as_ref(), clock.monotonic()),
            Some(first) = route.under_way.next() => {
                route.delivered(first);
                while let Some(Some(next)) = route.under_way.next().now_or_never() {
                    route.delivered(next);
                }
            }
            () = arrivals.notified(), if !is_looking => route.look_at = Some(now),
            Some(()) = OptionFuture::from(wake_at.map(|at| clock.sleep(at.saturating_sub(now)))) => {}
            () = shutdown.cancelled() => {}
        }
        tokio::task::coop::consume_budget().await;
    }
    route.end(&trouble).await
}

impl<'a> Route<'a> {
    fn holds(&mut self, held: Option<&(Duration, Holding)>, now: Duration) {
        let Some((asked_at, holding)) = held else { return };
        let (destination, waiting) = (self.target.queue.as_str(), holding.counts.waiting);
        let stands_by = holding.leases.is_empty();
        if stands_by && !self.stands_by {
            let lease = self.target.policy.lease();
            tracing::info!(
                destination,
                waiting,
                ?lease,
                "another relay holds the queue; this one joins it, or takes over after its lease"
            );
        }
        self.stands_by = stands_by;
        self.leases = (*asked_at, holding.leases.clone());
        if holding.due || holding.leases.iter().any(|lease| lease.surplus) {
            self.look_at = Some(now);
        }
        if !self.window.has_ready() && self.under_way.is_empty() {
            self.pause.idle(now);
        }
        if !holding.due || !self.under_way.is_empty() || self.pause.until().is_some() {
            self.watchdog.progressed(now);
        }
        let has_lease = self.usable(now).next().is_some();
        self.watchdog.check(now, has_lease);
    }

    /// Those whose lease outlasts a delivery that begins now. A fence stops late removals, but not late deliveries.
    fn usable(&self, now: Duration) -> impl Iterator<Item = Shard> {
        let (asked_at, leases) = &self.leases;
        let ends = now + self.target.policy.time_limit;
        leases
            .iter()
            .filter(move |lease| !lease.surplus && ends < *asked_at + lease.left)
            .map(|lease| lease.shard)
    }

    fn probe_at(&self) -> Option<Duration> {
        self.pause.until().filter(|_| self.window.has_ready() && self.under_way.is_empty())
    }

    fn start_deliveries(&mut self, now: Duration) {
        let (shared, target) = (self.shared, self.target);
        let is_old = |item: &Item| item.age(now) >= target.policy.max_age;
        let mut most = target.policy.at_once;
        if let Some(until) = self.pause.until() {
            self.window.extract(is_old).into_iter().for_each(|item| self.expire(&item));
            self.window.choose_probe();
            most = usize::from(until <= now);
        }
        while self.under_way.len() < most
            && let Some(item) = self.window.next()
        {
            if !self.usable(now).any(|shard| shard == item.taken.place.shard) {
                self.window.end(item.taken.place, None);
            } else if is_old(&item) {
                self.expire(&item);
            } else {
                self.under_way.push(Box::pin(async move {
                    let answer = attempt::deliver(shared, target, &item.taken).await;
                    Delivered { item, began: now, answer }
                }));
            }
        }
    }

    fn expire(&mut self, Item { taken, .. }: &Item) {
        let down = self.last_down.clone().filter(|_| self.pause.until().is_some());
        let history = History {
            last_error: down.or_else(|| taken.history.last_error.clone()),
            ..taken.history.clone()
        };
        self.watchdog.finished(taken.id);
        self.window.end(taken.place, Some(attempt::bury(self.target, taken, "too_old", history)));
    }

    fn delivered(&mut self, Delivered { item, began, answer }: Delivered) {
        let (now, place) = (self.shared.clock.monotonic(), item.taken.place);
        self.watchdog.progressed(now);
        let Err(undelivered) = answer else {
            self.watchdog.finished(item.taken.id);
            self.target.counters.sent(item.age(now));
            self.last_confirmed = Some(now);
            self.pause.up(began);
            return self.window.end(place, Some(Verdict::Done));
        };
        self.target.counters.failed(undelivered.blame);
        if undelivered.blame != Blame::Down {
            self.pause.up(began);
        } else {
            let is_whole = undelivered.retry_after.is_some() || !self.others_pass(&item, began, now);
            if is_whole || self.pause.until().is_some() {
                self.pause.down(&undelivered, began, now);
                self.last_down = Some(undelivered.why.clone());
            }
            if is_whole {
                return self.window.again(place, now);
            }
        }
        let verdict = attempt::verdict(self.target, &item, undelivered, &*self.shared.clock);
        match &verdict {
            Verdict::Wait { delay, history } => self.watchdog.deferred(item.taken.id, history, now + *delay),
            _ => self.watchdog.finished(item.taken.id),
        }
        self.window.end(place, Some(verdict));
    }

    /// Whether others were confirmed late in this attempt, or since its last one. Then only a part is down, such as one
    /// partition, or the message itself brings it about.
    fn others_pass(&self, item: &Item, began: Duration, now: Duration) -> bool {
        let since = match (item.down_at, item.taken.history.postponed) {
            (Some(at), _) => at,
            (None, 0) => began + (now - began) / 2,
            (None, times) => began.saturating_sub(self.target.policy.backoff.ceiling(times) + HOLD_EVERY),
        };
        self.last_confirmed.is_some_and(|at| at > since)
    }

    /// When it is to be asked again, if it is too early for a call.
    fn start_call(&mut self, now: Duration) -> Option<Duration> {
        let wanted_at = if self.window.has_news() { Some(now) } else { self.look_at };
        let at = wanted_at.filter(|_| self.call.is_none())?.max(self.no_call_before);
        if now < at {
            return Some(at);
        }
        let shards: Vec<_> = self.usable(now).collect();
        // During a pause nothing else would let go of them.
        for item in self.window.extract(|item| !shards.contains(&item.taken.place.shard)) {
            self.window.end(item.taken.place, None);
        }
        let Exchange { verdicts, skip, limit, bytes } = self.window.exchange();
        let is_free = |lease: &mut ShardLease| lease.surplus && !self.window.has_any_of(lease.shard);
        let surplus: Vec<_> = self.leases.1.extract_if(.., is_free).map(|lease| lease.shard.number).collect();
        let (shared, queue, holder) = (self.shared, &self.target.queue, self.holder);
        let take = (limit > 0 && bytes > 0 && !shards.is_empty()).then(|| Take {
            queue: queue.clone(),
            shards,
            skip,
            limit,
            bytes,
        });
        self.look_at = None;
        self.call = Some(Box::pin(async move {
            if let Err(error) = finish(shared, queue, verdicts.clone(), CALL_MOST).await {
                return Err((error, verdicts));
            }
            let rest = async {
                if !surplus.is_empty() {
                    shared.queue()?.release(holder, queue, Some(surplus)).await?;
                }
                let Some(take) = take else { return Ok(None) };
                shared.queue()?.take(take).await.map(Some)
            };
            shared.call(CALL_MOST, rest).await.map_err(|error| (error, Vec::new()))
        }));
        None
    }

    fn answered(&mut self, answer: Answer, trouble: &str) -> Result<(), StoreError> {
        let now = self.shared.clock.monotonic();
        let answer = answer.map_err(|(error, verdicts)| {
            self.window.put_back(verdicts);
            error
        });
        (self.call, self.no_call_before) = (None, now + BETWEEN_CALLS);
        let look_at = match self.shared.saw(trouble, answer)? {
            None => {
                self.no_call_before = now + AFTER_ERROR;
                Some(now)
            }
            Some(None) => None,
            Some(Some(Takings { entries, more })) => {
                self.watchdog.progressed(now);
                self.look_after = if more || !entries.is_empty() {
                    BETWEEN_CALLS
                } else {
                    (2 * self.look_after).min(HOLD_EVERY)
                };
                entries.into_iter().for_each(|taken| self.window.add(taken, now));
                (self.look_after < HOLD_EVERY).then(|| now + self.look_after)
            }
        };
        self.look_at = self.look_at.or(look_at);
        Ok(())
    }

    /// Waits for what is under way, and tries once to store what came of it.
    async fn end(mut self, trouble: &str) -> Result<(), StoreError> {
        let call = self.call.take().map(|call| timeout(&*self.shared.clock, LAST_CALL_MOST, call));
        let (answer, delivered) =
            tokio::join!(OptionFuture::from(call), self.under_way.by_ref().collect::<Vec<_>>());
        delivered.into_iter().for_each(|delivered| self.delivered(delivered));
        match answer {
            // Its verdicts may be missing, and later ones must not pass them.
            Some(None) => return Ok(()),
            Some(Some(Err((_, verdicts)))) => self.window.put_back(verdicts),
            _ => {}
        }
        let finished =
            finish(self.shared, &self.target.queue, self.window.exchange().verdicts, LAST_CALL_MOST).await;
        self.shared.saw(trouble, finished).map(drop)
    }
}

async fn finish(
    shared: &Shared,
    queue: &QueueName,
    verdicts: Vec<(Place, Verdict)>,
    limit: Duration,
) -> Result<(), StoreError> {
    if verdicts.is_empty() {
        return Ok(());
    }
    let applied = shared.call(limit, shared.queue()?.finish(queue, verdicts)).await?;
    let late = applied.iter().filter(|applied| !**applied).count();
    if late > 0 {
        tracing::warn!(
            destination = queue.as_str(),
            late,
            "another relay has taken over; it delivers these messages again"
        );
    }
    Ok(())
}
