//! An outbox on its store: whether there is room, and whom to wake.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Once, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;

use super::{Bound, Outbox};
use crate::clock::{Clock, timeout};
use crate::error::{InvalidSetting, StoreError, StoreErrorKind, no_answer, within};
use crate::operator::tables::is_own;
use crate::store::DedupStore;
use crate::store::queue::{Counts, Entry, QueueName};

/// For so long the store's counts are believed; and how long where they say that it is full.
const FRESH: Duration = Duration::from_secs(1);
const FRESH_WHEN_FULL: Duration = Duration::from_millis(100);
/// For so long a message may wait for a relay to start, before that is said.
const NO_RELAY_AFTER: Duration = Duration::from_secs(10);
/// The same for a queue that is not this one's, which may only be between two workers.
const STRAY_AFTER: Duration = Duration::from_secs(60);
const LOOK_MOST: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct Open {
    pub(super) outbox: Outbox,
    store: Arc<dyn DedupStore>,
    destinations: Vec<Declared>,
    total: Level,
    /// It is the way into a queue of jobs, and speaks of those.
    of_jobs: bool,
    /// Its worker has been told to stop.
    is_left: AtomicBool,
    /// Other queues that nobody holds, and since when; `None` once that has been said.
    strays: Mutex<BTreeMap<QueueName, Option<Duration>>>,
    watched: Once,
    clock: Arc<dyn Clock>,
    looked: Mutex<Option<Looked>>,
    /// Held by who looks, and by nobody else: a line that has formed at a fair lock would never end under load.
    looking: tokio::sync::Mutex<()>,
}

/// When the store was last looked at, and how that went.
type Looked = (Duration, Result<(), StoreError>);

#[derive(Debug)]
struct Declared {
    queue: QueueName,
    level: Level,
    relay: Arc<Notify>,
    /// It was said that nobody delivers it.
    is_unattended: AtomicBool,
}

/// What the store said last, and what this process has stored since.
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

    /// The bound that is reached, and its unit.
    fn reached(&self) -> Option<(u64, &'static str)> {
        let both =
            [(&self.messages, self.bound.messages, "messages"), (&self.bytes, self.bound.bytes, "bytes")];
        both.into_iter()
            .find(|(now, most, _)| now.load(Ordering::Relaxed) >= *most)
            .map(|(_, most, unit)| (most, unit))
    }
}

impl Open {
    pub(crate) fn new(
        outbox: Outbox,
        store: Arc<dyn DedupStore>,
        clock: Arc<dyn Clock>,
    ) -> Result<Self, InvalidSetting> {
        crate::store::queue_of(&*store, "outbox")?;
        if outbox.destinations.is_empty() {
            return Err(InvalidSetting::new("outbox", "needs at least one destination"));
        }
        let declared = |(name, bound): &(String, Bound)| {
            let queue = QueueName::new(name)?;
            let relay = store.local_state().map(|local| local.arrivals(&queue)).unwrap_or_default();
            Ok(Declared { queue, level: Level::new(*bound)?, relay, is_unattended: AtomicBool::new(false) })
        };
        let destinations = outbox.destinations.iter().map(declared).collect::<Result<_, InvalidSetting>>()?;
        Ok(Self {
            total: Level::new(outbox.total)?,
            outbox,
            store,
            destinations,
            clock,
            looked: Mutex::default(),
            looking: tokio::sync::Mutex::default(),
            of_jobs: false,
            is_left: AtomicBool::new(false),
            strays: Mutex::default(),
            watched: Once::new(),
        })
    }

    pub(crate) const fn of_jobs(mut self) -> Self {
        self.of_jobs = true;
        self
    }

    pub(crate) fn expect_no_worker(&self) {
        self.is_left.store(true, Ordering::Relaxed);
    }

    /// The messages and bytes that wait in `queue`, as far as is known.
    pub(crate) fn waiting(&self, queue: &QueueName) -> (u64, u64) {
        let level = self
            .destinations
            .iter()
            .find(|declared| declared.queue == *queue)
            .map(|declared| &declared.level);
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

    /// `entries` are durable.
    pub(crate) fn stored(&self, entries: &[Entry]) {
        for entry in entries {
            self.total.add(entry);
            if let Some(declared) = self.destinations.iter().find(|declared| declared.queue == entry.queue) {
                declared.level.add(entry);
                declared.relay.notify_one();
            }
        }
    }

    /// Has the store looked at now and then, for as long as this lives: a missing relay is said also when nothing more is sent.
    pub(crate) fn watch(self: &Arc<Self>) {
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        self.watched.call_once(|| {
            let (outbox, clock) = (Arc::downgrade(self), Arc::clone(&self.clock));
            runtime.spawn(async move {
                loop {
                    clock.sleep(NO_RELAY_AFTER / 2).await;
                    let Some(outbox) = outbox.upgrade() else { return };
                    // What is wrong is told by the next claim.
                    let _ = outbox.look().await;
                }
            });
        });
    }

    /// Whether more work may begin.
    pub(crate) async fn check_room(self: &Arc<Self>) -> Result<(), StoreError> {
        self.watch();
        self.look().await
    }

    async fn look(&self) -> Result<(), StoreError> {
        if self.is_stale() {
            let _only = self.looking.lock().await;
            if self.is_stale() {
                let queue = self.store.queue().ok_or_else(crate::store::no_queue)?;
                let counts = timeout(&*self.clock, LOOK_MOST, queue.look()).await;
                let seen =
                    counts.unwrap_or_else(|| Err(no_answer(LOOK_MOST))).map(|counts| self.saw(&counts));
                *self.looked() = Some((self.clock.monotonic(), seen));
            }
        }
        match &*self.looked() {
            // A store that is away is met by the claim.
            Some((_, Err(error))) if !error.is_retryable() => Err(error.clone()),
            _ => self.full().map_or(Ok(()), Err),
        }
    }

    fn looked(&self) -> MutexGuard<'_, Option<Looked>> {
        self.looked.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_stale(&self) -> bool {
        self.looked().as_ref().is_none_or(|(at, seen)| {
            let fresh = if seen.is_ok() && self.full().is_none() { FRESH } else { FRESH_WHEN_FULL };
            self.clock.monotonic() >= *at + fresh
        })
    }

    fn saw(&self, counts: &[Counts]) {
        let counts: &[_] = &counts.iter().filter(|of| !is_own(&of.queue)).cloned().collect::<Vec<_>>();
        let with_dead = |(messages, bytes): (u64, u64), of: &Counts| {
            (messages + of.waiting + of.dead_letters(), bytes + of.bytes + of.dead_bytes)
        };
        self.total.set(counts.iter().fold((0, 0), with_dead));
        for Declared { queue, level, is_unattended, .. } in &self.destinations {
            let counts = counts.iter().find(|of| of.queue == *queue);
            level.set(counts.map_or((0, 0), |of| (of.waiting, of.bytes)));
            let unattended = counts.filter(|of| !of.is_held && of.oldest >= Some(NO_RELAY_AFTER));
            let was_said = is_unattended.swap(unattended.is_some(), Ordering::Relaxed);
            if let Some(Counts { waiting, .. }) =
                unattended.filter(|_| !was_said && !self.is_left.load(Ordering::Relaxed))
            {
                let problem = match self.of_jobs {
                    true => "accepted work waits, and no worker runs for it: call `run` of its worker",
                    false => {
                        "messages wait, and no relay runs for them: start a `Relay` with a destination of this name"
                    }
                };
                tracing::warn!(destination = queue.as_str(), waiting, "{problem}");
            }
        }
        if self.of_jobs {
            self.saw_strays(counts);
        }
    }

    /// What waits under a name that a program has changed is nobody's, and nobody else would say so.
    fn saw_strays(&self, counts: &[Counts]) {
        let (now, mut strays) =
            (self.clock.monotonic(), self.strays.lock().unwrap_or_else(PoisonError::into_inner));
        let before = std::mem::take(&mut *strays);
        for Counts { queue, waiting, .. } in counts
            .iter()
            .filter(|of| !of.is_held && of.oldest.is_some() && self.find(of.queue.as_str()).is_none())
        {
            let mut since = before.get(queue).copied().unwrap_or(Some(now));
            if since.take_if(|since| now >= *since + STRAY_AFTER).is_some() {
                tracing::warn!(
                    queue = queue.as_str(),
                    waiting,
                    "work waits in a queue that no worker or relay runs for: if it was renamed, run one under the old name too"
                );
            }
            strays.insert(queue.clone(), since);
        }
    }

    fn full(&self) -> Option<StoreError> {
        let (what, who, total) = match self.of_jobs {
            true => ("queue", "worker", "this queue's bound"),
            false => ("outbox", "relay", "`Outbox::total`"),
        };
        let of_one = self.destinations.iter().find_map(|Declared { queue, level, .. }| {
            let (most, unit) = level.reached()?;
            Some(format!(
                "the {what} is full: {most} {unit} wait for {:?}; run its {who}, or raise its bound",
                queue.as_str()
            ))
        });
        let message = of_one.or_else(|| {
            let (most, unit) = self.total.reached()?;
            Some(format!(
                "the {what} is full: the store's queues hold {most} {unit}; run their {who}s, resend or discard dead letters, \
                 or raise {total}"
            ))
        });
        Some(StoreError::new(StoreErrorKind::Full, message?).without_advice())
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::{MemoryStore, SystemClock};

    #[tokio::test]
    async fn nobody_stands_in_line_while_the_counts_are_fresh() {
        let open = Open::new(Outbox::new(["mail"]), Arc::new(MemoryStore::default()), Arc::new(SystemClock))
            .unwrap();
        *open.looked() = Some((SystemClock.monotonic() + Duration::from_secs(3600), Ok(())));
        let _held = open.looking.lock().await;
        assert!(matches!(open.look().now_or_never(), Some(Ok(()))));
    }
}
