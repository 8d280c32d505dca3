//! Removes the steps that a crash or an abandoned message has left behind. Also has the calls on steps
//! that the sweep shares with the operator's tools.
//!
//! Invariant: The sweep spares the steps of an open record or a stored dead letter.
//! Tested by `sweep_removes_leftovers_but_never_the_steps_of_a_stored_dead_letter`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::sync::Mutex;

use super::TrackedStore;
use crate::claim::{Fence, Phase, Record};
use crate::error::{StoreError, StoreErrorKind};
use crate::message::id::DedupKey;
use crate::outcome::FailReason;
use crate::store::steps::{StepPage, StoredStep};
use crate::store::system_tables::{archive_queue, is_internal};
use crate::store::timed::{ADMIN_TIMEOUT, TimedStore};
use crate::task;

const PAGE_SIZE: usize = 256;
/// The limits of the pause between two passes. The first pass begins after the shorter one.
const MIN_INTERVAL: Duration = Duration::from_secs(15);
const MAX_INTERVAL: Duration = Duration::from_secs(3600);
/// After each page, the sweep rests this many times as long as the page took.
const REST_FACTOR: u32 = 20;
/// How long steps are retained if the store has neither a record nor a dead letter of their message. A broker's
/// dead-letter queue may still have it, which the store can't find out.
const RETENTION: Duration = Duration::from_secs(365 * 24 * 3600);
/// The same for the scopes of jobs and HTTP requests, which have no broker.
const BROKERLESS_RETENTION: Duration = Duration::from_secs(30 * 24 * 3600);
const BROKERLESS_SCOPES: [&str; 2] = ["jobs:", "http:"];

/// Keys, each with the fencing token up to which its steps are to be removed.
pub(crate) type Removals = Vec<(DedupKey, Fence)>;

/// Returns the removals whose message has no dead letter in the store. Workers and relays provide it, because the index
/// of dead letters is in a higher layer.
pub(crate) type DeadLetterFilter =
    fn(TimedStore, Removals) -> BoxFuture<'static, Result<Removals, StoreError>>;

#[derive(Default)]
pub(super) struct StepSweep(Arc<Mutex<Position>>);

#[derive(Default)]
struct Position {
    after: Option<Bytes>,
    due_at: Option<Duration>,
}

impl StepSweep {
    /// Sweeps the next page if it is due. A separate task does that, so that it never delays the purge of records.
    pub(super) fn advance(&self, handle: &TrackedStore, shortest_retention: Duration) {
        let Ok(mut position) = Arc::clone(&self.0).try_lock_owned() else { return };
        let began = handle.clock.monotonic();
        if began < *position.due_at.get_or_insert(began + MIN_INTERVAL) || handle.steps().is_none() {
            return;
        }
        let store = TimedStore::new(handle.inner(), Arc::clone(&handle.clock), ADMIN_TIMEOUT);
        let filter = handle.local().0.dead_letter_filter.get().copied();
        // A pass must see a completed record before it expires.
        let interval = (shortest_retention / 4).clamp(MIN_INTERVAL, MAX_INTERVAL);
        task::spawn(async move {
            let pause = match sweep_page(&store, &mut position.after, filter).await {
                Ok(()) if position.after.is_some() => Duration::ZERO,
                Ok(()) => interval,
                Err(error) if error.kind() == StoreErrorKind::Misuse => {
                    tracing::warn!(%error, "leftover steps can't be removed, so they will accumulate");
                    MAX_INTERVAL
                }
                // The purge of records reports an outage.
                Err(error) => {
                    tracing::debug!(%error, "leftover steps could not be removed");
                    MIN_INTERVAL
                }
            };
            let now = store.clock.monotonic();
            let rest = now.saturating_sub(began).saturating_mul(REST_FACTOR).min(MAX_INTERVAL);
            position.due_at = Some(now + pause.max(rest));
        });
    }
}

async fn sweep_page(
    store: &TimedStore,
    after: &mut Option<Bytes>,
    filter: Option<DeadLetterFilter>,
) -> Result<(), StoreError> {
    // After an error the pass starts again, because a failover can invalidate the cursor.
    let page = store.step_page(after.take()).await?;
    *after = page.next;
    let mut completed = Vec::new();
    let mut abandoned = Vec::new();
    for key in page.keys {
        match classify(store, &key).await {
            Ok(Some(Leftover::Completed(fence))) => completed.push((key, fence)),
            Ok(Some(Leftover::Abandoned(fence))) => abandoned.push((key, fence)),
            Err(error) if error.kind() != StoreErrorKind::Undecodable => return Err(error),
            _ => {}
        }
    }
    store.remove_steps_of(completed).await?;
    match filter {
        _ if abandoned.is_empty() => Ok(()),
        Some(filter) => store.remove_steps_unless_reopened(filter(store.clone(), abandoned).await?).await,
        None if has_dead_letters(store).await? => Ok(()),
        None => store.remove_steps_unless_reopened(abandoned).await,
    }
}

enum Leftover {
    Completed(Fence),
    /// The steps are needed only if the store has a dead letter of their message.
    Abandoned(Fence),
}

async fn classify(store: &TimedStore, key: &DedupKey) -> Result<Option<Leftover>, StoreError> {
    let is_brokerless = BROKERLESS_SCOPES.iter().any(|prefix| key.scope().as_str().starts_with(prefix));
    if let Some(Record { phase, fence, .. }) = store.call(store.get(key)).await? {
        return Ok(match phase {
            Phase::Completed(_) => Some(Leftover::Completed(fence)),
            Phase::Failed(failed) if is_brokerless && failed.reason == FailReason::cancelled() => {
                Some(Leftover::Abandoned(fence))
            }
            _ => None,
        });
    }
    let steps = store.steps_of(key).await?;
    let now = store.call(store.store_time()).await?;
    let retention = if is_brokerless { BROKERLESS_RETENTION } else { RETENTION };
    let is_old = steps.iter().all(|step| now.since(step.at) >= retention);
    Ok(last_fence(&steps).filter(|_| is_old).map(Leftover::Abandoned))
}

async fn has_dead_letters(store: &TimedStore) -> Result<bool, StoreError> {
    let mut queues = store.all_counts().await?.into_iter().filter(|counts| counts.dead_letters() > 0);
    Ok(queues.any(|counts| !is_internal(&counts.queue) || counts.queue == archive_queue()))
}

pub(crate) fn last_fence(steps: &[StoredStep]) -> Option<Fence> {
    steps.iter().map(|step| step.fence).max()
}

impl TimedStore {
    pub(crate) async fn steps_of(&self, key: &DedupKey) -> Result<Vec<StoredStep>, StoreError> {
        let Some(steps) = self.steps() else { return Ok(Vec::new()) };
        match self.call(steps.read_steps(key)).await {
            // A store that is not set up for steps has none.
            Err(error) if error.kind() == StoreErrorKind::Misuse => Ok(Vec::new()),
            read => read,
        }
    }

    pub(crate) async fn step_page(&self, after: Option<Bytes>) -> Result<StepPage, StoreError> {
        let Some(steps) = self.steps() else { return Ok(StepPage::default()) };
        self.call(steps.keys_with_steps(after, PAGE_SIZE)).await
    }

    pub(crate) async fn remove_steps_of(&self, removals: Removals) -> Result<(), StoreError> {
        let Some(steps) = self.steps().filter(|_| !removals.is_empty()) else { return Ok(()) };
        self.call(steps.remove_steps(removals)).await
    }

    /// Removes the steps of messages for which no dead letter was just found. A redrive reopens the record before it
    /// removes the dead letter, so a redriven message has an open record or a higher fencing token by now.
    pub(crate) async fn remove_steps_unless_reopened(&self, removals: Removals) -> Result<(), StoreError> {
        let mut closed = Vec::new();
        for (key, up_to) in removals {
            let record = self.call(self.get(&key)).await?;
            if record.is_none_or(|record| matches!(record.phase, Phase::Failed(_)) && record.fence <= up_to) {
                closed.push((key, up_to));
            }
        }
        self.remove_steps_of(closed).await
    }
}
