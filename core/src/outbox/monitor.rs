//! Monitors an outbox's queues in the store: checks their capacity, wakes their relays, and warns when no relay is
//! running.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Once, OnceLock, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;

use super::awaiting_jobs::AwaitingJobs;
use super::id_seeds::IdSeeds;
use super::{Bound, Outbox};
use crate::clock::{Clock, timeout};
use crate::error::{InvalidSetting, SendLimit, StoreError, StoreErrorKind, timeout_error, within};
use crate::message::id::Scope;
use crate::process_state::available_time::AvailableTime;
use crate::store::queue::{Counts, Entry, QueueName};
use crate::store::system_tables::{
    find, is_consumer_queue, is_internal, is_job_queue, pause_queue, queue_scope, with_internal_queues,
};
use crate::store::timed::TimedStore;
use crate::store::{DedupStore, LocalState};
use crate::task;

/// How long the store's counts are cached. The second value applies while the outbox is full.
const CACHE_TTL: Duration = Duration::from_secs(1);
const CACHE_TTL_WHEN_FULL: Duration = Duration::from_millis(100);
/// How long a message may wait for a relay before a warning is logged.
const NO_RELAY_AFTER: Duration = Duration::from_secs(10);
/// How long a queue that this outbox does not declare may go unread before a warning is logged. It is longer, because
/// such a queue may only be waiting for its next worker.
const ORPHANED_AFTER: Duration = Duration::from_secs(60);
/// The same for a queue whose work is not due yet, so that it can be moved before it is late.
const ORPHANED_EARLY_AFTER: Duration = Duration::from_mins(10);
/// How often the counts are read if nothing is sent.
const WATCH_INTERVAL: Duration = Duration::from_secs(5);
const REFRESH_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct OutboxMonitor {
    pub(super) outbox: Outbox,
    store: Arc<dyn DedupStore>,
    destinations: Vec<DeclaredDestination>,
    total: Level,
    /// Set if this guards a job queue, which changes the wording of errors and warnings.
    is_job_queue: bool,
    /// Set for the worker of a queue that handlers can fill. It waits for no job queue, because that could deadlock.
    ignores_job_queues: bool,
    pub(crate) awaiting_jobs: AwaitingJobs,
    pub(super) seeds: IdSeeds,
    /// The undeclared queues that no worker or relay holds, each with the time when that was first seen. The time is
    /// `None` once the warning is logged.
    orphans: Mutex<BTreeMap<QueueName, Option<Duration>>>,
    /// The clock by which a queue has been without a holder.
    available_time: Mutex<AvailableTime>,
    /// Starts the refresh task only once.
    watched: Once,
    pub(super) clock: Arc<dyn Clock>,
    last_refresh: Mutex<Option<Refresh>>,
    /// Serializes refreshes, and is taken only when the counts are stale. The lock is fair, so if every caller took
    /// it, there would always be waiters under load.
    refresh_lock: tokio::sync::Mutex<()>,
}

/// The time and result of the last refresh.
type Refresh = (Duration, Result<(), StoreError>);

#[derive(Debug)]
struct DeclaredDestination {
    queue: QueueName,
    level: Level,
    /// The limit of a job queue, which is known once a job has been sent to it. Until then, a full queue stops no handler,
    /// because a service offers its job queues also to the consumers that never use them.
    job_bound: OnceLock<Bound>,
    /// Wakes the destination's relay.
    relay: Arc<Notify>,
    /// When the queue was first seen with entries and without a holder. The age of its entries is not enough, because
    /// after a restart or a store outage they are old before their reader has its lease.
    unheld_since: Mutex<Option<Duration>>,
    /// Set once the missing relay has been reported.
    is_unattended: AtomicBool,
    /// Set when the queue's job worker has been told to stop. All outboxes of this process share the flag.
    is_worker_stopped: Arc<AtomicBool>,
}

impl DeclaredDestination {
    /// Returns for how long the queue has been unread. The store need not report the holder of an empty queue.
    fn unheld_for(&self, counts: Option<&Counts>, now: Duration) -> Option<Duration> {
        let mut since = self.unheld_since.lock().unwrap_or_else(PoisonError::into_inner);
        *since = counts.is_some_and(is_unread).then_some(since.unwrap_or(now));
        since.map(|since| now.saturating_sub(since))
    }
}

const fn is_unread(counts: &Counts) -> bool {
    !counts.is_held && counts.waiting > 0
}

/// The fill level that the store last reported, plus what this process has stored after that report.
#[derive(Debug)]
struct Level {
    bound: Bound,
    messages: AtomicU64,
    bytes: AtomicU64,
}

impl Level {
    fn new(bound: Bound) -> Result<Self, InvalidSetting> {
        within("outbox bound of messages", &bound.messages, 1..=u64::MAX)?;
        within("outbox bound of bytes", &bound.bytes, 1..=u64::MAX)?;
        Ok(Self { bound, messages: AtomicU64::new(0), bytes: AtomicU64::new(0) })
    }

    fn set(&self, (messages, bytes): (u64, u64)) {
        self.messages.store(messages, Ordering::Relaxed);
        self.bytes.store(bytes, Ordering::Relaxed);
    }

    fn add(&self, entry: &Entry) {
        self.messages.fetch_add(1, Ordering::Relaxed);
        self.bytes.fetch_add(entry.body.len() as u64, Ordering::Relaxed);
    }

    /// Returns the limit that is reached, and its unit.
    fn reached_limit(&self, bound: Bound) -> Option<(u64, &'static str)> {
        let limits = [(&self.messages, bound.messages, "messages"), (&self.bytes, bound.bytes, "bytes")];
        limits
            .into_iter()
            .find(|(now, max, _)| now.load(Ordering::Relaxed) >= *max)
            .map(|(_, max, unit)| (max, unit))
    }
}

impl OutboxMonitor {
    pub(crate) fn new(
        outbox: Outbox,
        store: Arc<dyn DedupStore>,
        clock: Arc<dyn Clock>,
    ) -> Result<Self, InvalidSetting> {
        crate::store::require_queue(&*store, "outbox")?;
        if outbox.destinations.is_empty() {
            return Err(InvalidSetting::new("outbox", "needs at least one destination"));
        }
        let declared = |(name, bound): &(String, Bound)| {
            let queue = QueueName::new(name)?;
            let relay = store.local_state().map(|local| local.arrivals(&queue)).unwrap_or_default();
            Ok(DeclaredDestination {
                is_worker_stopped: store
                    .local_state()
                    .map(|local| local.is_worker_stopped(&queue))
                    .unwrap_or_default(),
                queue,
                level: Level::new(*bound)?,
                job_bound: OnceLock::new(),
                relay,
                unheld_since: Mutex::default(),
                is_unattended: AtomicBool::new(false),
            })
        };
        let destinations = outbox.destinations.iter().map(declared).collect::<Result<_, InvalidSetting>>()?;
        Ok(Self {
            total: Level::new(outbox.total)?,
            seeds: IdSeeds::new(TimedStore::new(Arc::clone(&store), Arc::clone(&clock), REFRESH_TIMEOUT)),
            outbox,
            store,
            destinations,
            clock,
            last_refresh: Mutex::default(),
            refresh_lock: tokio::sync::Mutex::default(),
            is_job_queue: false,
            ignores_job_queues: false,
            awaiting_jobs: AwaitingJobs::default(),
            orphans: Mutex::default(),
            available_time: Mutex::new(AvailableTime::new(WATCH_INTERVAL)),
            watched: Once::new(),
        })
    }

    pub(crate) const fn for_jobs(mut self) -> Self {
        self.is_job_queue = true;
        self
    }

    /// Prepares the monitor for the handlers of `queue`.
    pub(crate) fn for_reader_of(mut self, queue: &QueueName) -> Self {
        self.ignores_job_queues = is_job_queue(queue) || self.find(queue.as_str()).is_some();
        self.set_job_bound(queue, Bound::NONE);
        self
    }

    pub(super) fn set_job_bound(&self, queue: &QueueName, bound: Bound) {
        if let Some(declared) = self.declared(queue) {
            declared.job_bound.get_or_init(|| bound);
        }
    }

    fn declared(&self, queue: &QueueName) -> Option<&DeclaredDestination> {
        self.destinations.iter().find(|declared| declared.queue == *queue)
    }

    fn ignores(&self, queue: &QueueName) -> bool {
        let has_jobs = || self.declared(queue).is_some_and(|declared| declared.job_bound.get().is_some());
        self.ignores_job_queues && (is_job_queue(queue) || has_jobs())
    }

    /// A limit that the program has set for the destination takes precedence over that of a job queue.
    fn bound(&self, declared: &DeclaredDestination) -> Bound {
        match declared.job_bound.get() {
            _ if self.ignores(&declared.queue) => Bound::NONE,
            Some(bound) if declared.level.bound == Bound::default() => *bound,
            _ => declared.level.bound,
        }
    }

    /// Records whether the job worker has been told to stop, after which no outbox reports its queue as unattended.
    pub(crate) fn set_worker_stopped(&self, is_stopped: bool) {
        for declared in &self.destinations {
            declared.is_worker_stopped.store(is_stopped, Ordering::Relaxed);
        }
    }

    /// Returns the estimated number and size of the messages that wait in `queue`.
    pub(crate) fn waiting(&self, queue: &QueueName) -> (u64, u64) {
        let level = self.declared(queue).map(|declared| &declared.level);
        level.map_or((0, 0), |level| {
            (level.messages.load(Ordering::Relaxed), level.bytes.load(Ordering::Relaxed))
        })
    }

    pub(super) fn find(&self, destination: &str) -> Option<&QueueName> {
        self.queues().find(|queue| queue.as_str() == destination)
    }

    pub(super) fn queues(&self) -> impl Iterator<Item = &QueueName> {
        self.destinations.iter().map(|declared| &declared.queue)
    }

    /// Names a destination whose messages are waiting while no relay holds its queue.
    pub(crate) fn missing_relay(&self) -> Option<String> {
        let declared =
            self.destinations.iter().find(|declared| declared.is_unattended.load(Ordering::Relaxed))?;
        Some(format!(
            "messages for {:?} are waiting, and no relay is running for them: start a `Relay` with a destination of this name",
            declared.queue.as_str()
        ))
    }

    /// Records that `entries` are durable, and wakes their relays.
    pub(crate) fn record_stored(&self, entries: &[Entry]) {
        for entry in entries {
            if !self.ignores(&entry.queue) {
                self.total.add(entry);
            }
            if let Some(declared) = self.declared(&entry.queue) {
                declared.level.add(entry);
                declared.relay.notify_one();
            }
        }
    }

    /// Starts a task that refreshes the counts periodically, so that a missing relay is reported even if nothing more
    /// is sent.
    pub(crate) fn watch(self: &Arc<Self>) {
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        self.watched.call_once(|| {
            let outbox = Arc::downgrade(self);
            let clock = Arc::clone(&self.clock);
            task::spawn_on(&runtime, async move {
                // The store gets its ID now, so that a backup from before the first message has it.
                if let Some(outbox) = outbox.upgrade().filter(|outbox| !outbox.is_job_queue) {
                    // The first claim reports any error.
                    let _ = outbox.load_id_seeds().await;
                }
                loop {
                    clock.sleep(WATCH_INTERVAL).await;
                    let Some(outbox) = outbox.upgrade() else { return };
                    outbox.refresh_if_idle().await;
                }
            });
        });
    }

    /// Uses the workers' poll if there is one. The counts remain stale, so the next check of the capacity reads them.
    async fn refresh_if_idle(&self) {
        match self.store.local_state().and_then(LocalState::polled_counts) {
            Some(counts) => {
                let _guard = self.refresh_lock.lock().await;
                // The result of a poll can be two seconds old, and must not replace a later read.
                let now = self.clock.monotonic();
                if self.last_refresh().as_ref().is_none_or(|(at, _)| now >= *at + 3 * CACHE_TTL) {
                    self.update(&counts);
                }
            }
            // The next claim reports any error.
            None => drop(self.refresh().await),
        }
    }

    /// Checks that there is capacity for more work.
    pub(crate) async fn check_capacity(self: &Arc<Self>) -> Result<(), StoreError> {
        self.watch();
        match self.refresh().await {
            Err(error) if error.is_job_limit() && self.outbox.limits_jobs_on_request => Ok(()),
            result => result,
        }
    }

    /// Checks the limits of the job queues against the counts of the last refresh.
    pub(super) fn check_job_queues(&self) -> Result<(), StoreError> {
        self.full_error().filter(StoreError::is_job_limit).map_or(Ok(()), Err)
    }

    /// Reads what the IDs of sent messages depend on, unless the last counts show no change.
    pub(crate) async fn load_id_seeds(&self) -> Result<(), StoreError> {
        self.seeds.load().await
    }

    /// Reads the counts and the seeds again, because an operator may just have forced a message.
    pub(crate) async fn reload_id_seeds(&self) {
        self.expire_counts();
        // The seeds that are loaded already remain usable.
        let _ = self.refresh().await;
        let _ = self.seeds.load().await;
    }

    /// Makes the next check read the counts from the store.
    pub(crate) fn expire_counts(&self) {
        *self.last_refresh() = None;
    }

    async fn refresh(&self) -> Result<(), StoreError> {
        if self.is_stale() {
            let _guard = self.refresh_lock.lock().await;
            if self.is_stale() {
                let queue = self.store.queue().ok_or_else(crate::store::no_queue_error)?;
                // The internal queues show which scopes are paused.
                let look = with_internal_queues(async { queue.look().await });
                let counts = timeout(&*self.clock, REFRESH_TIMEOUT, look).await;
                let result = counts
                    .unwrap_or_else(|| Err(timeout_error(REFRESH_TIMEOUT)))
                    .map(|counts| self.update(&counts))
                    .inspect_err(|_| self.available_time().record_failure());
                *self.last_refresh() = Some((self.clock.monotonic(), result));
            }
        }
        match &*self.last_refresh() {
            // If the store is unavailable, the claim reports that.
            Some((_, Err(error))) if !error.is_retryable() => Err(error.clone()),
            _ => self.full_error().map_or(Ok(()), Err),
        }
    }

    fn last_refresh(&self) -> MutexGuard<'_, Option<Refresh>> {
        self.last_refresh.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn available_time(&self) -> MutexGuard<'_, AvailableTime> {
        self.available_time.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_stale(&self) -> bool {
        self.last_refresh().as_ref().is_none_or(|(at, result)| {
            let ttl =
                if result.is_ok() && self.full_error().is_none() { CACHE_TTL } else { CACHE_TTL_WHEN_FULL };
            self.clock.monotonic() >= *at + ttl
        })
    }

    fn update(&self, counts: &[Counts]) {
        self.available_time().record_read(self.store.local_state(), self.clock.monotonic());
        let now = self.available_time().now();
        self.warn_of_orphaned_queues(counts, now);
        self.seeds.observe(counts);
        let counts: &[_] = &counts
            .iter()
            .filter(|queue_counts| !is_internal(&queue_counts.queue))
            .cloned()
            .collect::<Vec<_>>();
        let counts_dead_letters = self.outbox.is_total_explicit;
        // The messages that wait for a retry have their own limit.
        let waiting = counts
            .iter()
            .filter(|counts| !is_consumer_queue(&counts.queue) && !self.ignores(&counts.queue))
            .map(|queue| (queue.waiting, queue.bytes));
        let dead = counts
            .iter()
            .filter(|_| counts_dead_letters)
            .map(|queue| (queue.dead_letters(), queue.dead_bytes));
        self.total.set(
            waiting.chain(dead).fold((0, 0), |sum, (messages, bytes)| (sum.0 + messages, sum.1 + bytes)),
        );
        for declared in &self.destinations {
            let DeclaredDestination { queue, level, is_unattended, is_worker_stopped, .. } = declared;
            let counts = counts.iter().find(|queue_counts| queue_counts.queue == *queue);
            // Alerts need the age most when no relay exports it. The other gauges stay absent, which shows the cause.
            counts.unwrap_or(&Counts::empty(queue.clone())).export_age();
            level.set(counts.map_or((0, 0), |queue_counts| (queue_counts.waiting, queue_counts.bytes)));
            let unheld_for = declared.unheld_for(counts, now);
            let unattended = counts
                .filter(|queue_counts| queue_counts.oldest.min(unheld_for) >= Some(NO_RELAY_AFTER))
                .filter(|_| !is_worker_stopped.load(Ordering::Relaxed));
            let was_reported = is_unattended.swap(unattended.is_some(), Ordering::Relaxed);
            if let Some(Counts { waiting, .. }) = unattended.filter(|_| !was_reported) {
                let problem = match self.is_job_queue {
                    true => {
                        "accepted work is waiting, and no worker is running for it: call `run` on its worker"
                    }
                    false => {
                        "messages are waiting, and no relay is running for them: start a `Relay` with a destination of this name"
                    }
                };
                tracing::warn!(destination = queue.as_str(), waiting, "{problem}");
            }
        }
    }

    /// Warns about job queues and destinations that nothing reads, for example after a program has renamed one.
    ///
    /// A consumer's queue is left to the workers' health, because a consumer holds its queue only at times.
    fn warn_of_orphaned_queues(&self, all: &[Counts], now: Duration) {
        let local = self.store.local_state();
        let is_paused = |queue: &QueueName| {
            Scope::stored(queue_scope(queue.as_str()))
                .is_some_and(|scope| find(all, &pause_queue(&scope)).is_some())
        };
        let is_orphan = |queue: &QueueName| {
            !is_internal(queue)
                && !is_consumer_queue(queue)
                && self.find(queue.as_str()).is_none()
                && !local.is_some_and(|local| local.has_worker(queue))
                && !is_paused(queue)
        };
        if let Some(local) = local {
            local.reported_orphans().retain(|queue| find(all, queue).is_some_and(is_unread));
        }
        let mut orphans = self.orphans.lock().unwrap_or_else(PoisonError::into_inner);
        let before = std::mem::take(&mut *orphans);
        for Counts { queue, waiting, oldest, .. } in
            all.iter().filter(|counts| is_unread(counts) && is_orphan(&counts.queue))
        {
            let mut since = before.get(queue).copied().unwrap_or(Some(now));
            // Entries that are not due yet have no age.
            let is_overdue = *oldest >= Some(ORPHANED_AFTER);
            let grace = if is_overdue { ORPHANED_AFTER } else { ORPHANED_EARLY_AFTER };
            if since.take_if(|since| now >= *since + grace).is_some()
                && local.is_none_or(|local| local.reported_orphans().insert(queue.clone()))
            {
                let state = if is_overdue { "waiting" } else { "scheduled" };
                tracing::warn!(
                    queue = queue.as_str(),
                    waiting,
                    "work is {state} in a queue that no worker or relay reads: if the queue was renamed, also run one under the old name"
                );
            }
            orphans.insert(queue.clone(), since);
        }
    }

    /// The outbox's own limits come first, because they stop more handlers than that of a job queue.
    fn full_error(&self) -> Option<StoreError> {
        let (limit, message) =
            match self.describe_full_destination(false).or_else(|| self.describe_full_total()) {
                Some(message) => (SendLimit::Outbox, message),
                None => (SendLimit::JobQueue, self.describe_full_destination(true)?),
            };
        Some(StoreError::new(StoreErrorKind::Full, message).without_advice().with_send_limit(limit))
    }

    /// Returns what errors call this, its reader, and the setting of its total.
    const fn names(&self) -> (&'static str, &'static str, &'static str) {
        match self.is_job_queue {
            true => ("queue", "worker", "this queue's `bound`"),
            false => ("outbox", "relay", "`Outbox::total`"),
        }
    }

    fn describe_full_destination(&self, has_jobs: bool) -> Option<String> {
        let (component, reader, _) = self.names();
        let reader = if has_jobs { "worker" } else { reader };
        let mut destinations =
            self.destinations.iter().filter(|declared| declared.job_bound.get().is_some() == has_jobs);
        destinations.find_map(|declared| {
            let (max, unit) = declared.level.reached_limit(self.bound(declared))?;
            Some(format!(
                "the {component} is full: {max} {unit} wait for {:?}; run its {reader}, or raise its limit",
                declared.queue.as_str()
            ))
        })
    }

    fn describe_full_total(&self) -> Option<String> {
        let (component, reader, total) = self.names();
        let (max, unit) = self.total.reached_limit(self.total.bound)?;
        let counts_dead_letters = self.outbox.is_total_explicit;
        let discard = if counts_dead_letters { "resend or discard dead letters, " } else { "" };
        Some(format!(
            "the {component} is full: the store's queues hold {max} {unit}; run their {reader}s, {discard}or raise {total}"
        ))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::{Idempotent, MemoryStore, Settings, SystemClock};

    #[tokio::test]
    async fn dead_letters_fill_only_an_explicit_total() {
        let outbox = || Outbox::new(["mail"]);
        let empty = || Counts::empty(QueueName::new("other").unwrap());
        for (outbox, is_full) in [
            (outbox(), false),
            (outbox().total_at_least(Bound::default()), false),
            (outbox().total(Bound::default()), true),
        ] {
            let settings = Settings::new(Scope::new("orders").unwrap()).outbox(outbox);
            let idempotent = Idempotent::without_handler(MemoryStore::default(), settings).unwrap();
            let monitor = idempotent.flow.outbox.as_ref().unwrap();
            let dead = [("attempts".to_owned(), 10_000_000)].into();
            monitor.update(&[Counts { dead, dead_bytes: 10 << 30, ..empty() }]);
            assert_eq!(monitor.full_error().is_some(), is_full);
            monitor.update(&[Counts { waiting: 10_000_000, ..empty() }]);
            assert!(monitor.full_error().is_some());
        }
    }

    #[tokio::test]
    async fn fresh_counts_are_read_without_taking_the_lock() {
        let monitor = OutboxMonitor::new(
            Outbox::new(["mail"]),
            Arc::new(MemoryStore::default()),
            Arc::new(SystemClock),
        )
        .unwrap();
        *monitor.last_refresh() = Some((SystemClock.monotonic() + Duration::from_secs(3600), Ok(())));
        let _held = monitor.refresh_lock.lock().await;
        assert!(matches!(monitor.refresh().now_or_never(), Some(Ok(()))));
    }
}
