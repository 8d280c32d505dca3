//! Stops a consumer that reads a message again whose ID has expired, as after its broker has lost its position.
//!
//! A late message alone proves nothing, because a backfill has such messages too. It must also lie below a position that
//! this scope has committed in the same log.
//!
//! Invariant: A message that was committed does not run again after its ID has expired, unless that is confirmed.
//! Tested by `lost_position`.

use std::collections::{BTreeMap, HashMap};
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;

use super::attempt::AttemptError;
use super::rebuild::log_position;
use super::start::Starter;
use crate::cancellation::Signal;
use crate::check::hazard::{Hazard, HazardKind};
use crate::clock::timeout;
use crate::error::StoreError;
use crate::flow::disposition::Unsettled;
use crate::flow::{Flow, Lease};
use crate::message::delivery::{Delivery, Position};
use crate::store::positions::{self, LogPosition, ReadLog};
use crate::store::timed::{QUEUE_TIMEOUT, TimedStore};

/// The longest time between two writes of the position, and for which a read of it is cached.
const INTERVAL: Duration = Duration::from_secs(60);
/// How long the last write may delay a shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
/// Limits the size of a worker's report, because a pattern can match thousands of topics.
const MAX_REPORTED_LOGS: usize = 32;

#[derive(Debug, Default)]
pub(crate) struct ReplayGuard {
    logs: Mutex<Logs>,
    has_unsaved: Notify,
    /// The stored positions of this scope, and when they were read.
    stored: tokio::sync::Mutex<Option<(Duration, Vec<LogPosition>)>>,
    reason: OnceLock<String>,
    has_stopped: Signal,
}

#[derive(Debug, Default)]
struct Logs {
    /// The ID of the log that each topic or stream has now.
    ids: HashMap<String, String>,
    /// The positions that are not stored yet.
    unsaved: BTreeMap<positions::Key, LogPosition>,
    /// The log in which this worker has last committed a position, for each topic or stream.
    read: BTreeMap<String, ReadLog>,
}

impl ReplayGuard {
    fn logs(&self) -> MutexGuard<'_, Logs> {
        self.logs.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn observe_log(&self, source: &str, log: &str) {
        self.logs().ids.insert(source.to_owned(), log.to_owned());
    }

    pub(crate) fn observe_commit(&self, position: LogPosition) {
        let mut logs = self.logs();
        let read = ReadLog { id: position.log.clone(), subjects: position.subjects.clone() };
        logs.read.insert(position.source.clone(), read);
        let unsaved = logs.unsaved.entry(position.key()).or_insert_with(|| position.clone());
        unsaved.offsets.extend(position.offsets);
        self.has_unsaved.notify_one();
    }

    /// Returns the logs in which this worker has committed a position.
    pub(crate) fn read_logs(&self) -> Vec<ReadLog> {
        self.logs().read.values().take(MAX_REPORTED_LOGS).cloned().collect()
    }

    /// Forgets how far the scope has come in `log`, whose offsets now belong to other messages.
    pub(crate) async fn reset(&self, flow: &Flow, log: &str) -> Result<(), StoreError> {
        self.logs().unsaved.retain(|_, position| position.log != log);
        let scope = flow.identifier.scope.as_str();
        positions::reset(&store_of(flow), |position| position.scope == scope && position.log == log).await
    }

    /// Returns the reason why the consumer must stop, once there is one.
    pub(crate) async fn stopped(&self) -> String {
        self.has_stopped.raised().await;
        self.reason.get().cloned().unwrap_or_default()
    }

    pub(crate) async fn save_periodically(&self, flow: &Flow) -> Infallible {
        loop {
            self.has_unsaved.notified().await;
            if self.save(flow).await.is_err_and(|error| error.is_retryable()) {
                self.has_unsaved.notify_one();
            }
            // The position must be stored before the IDs below it expire.
            flow.clock.sleep(INTERVAL.min(flow.policy.rules().retention / 4)).await;
        }
    }

    /// Call this after the adapter's last commit.
    pub(crate) async fn save_at_shutdown(&self, flow: &Flow) {
        timeout(&*flow.clock, SHUTDOWN_TIMEOUT, self.save(flow)).await;
    }

    async fn save(&self, flow: &Flow) -> Result<(), StoreError> {
        let unsaved: Vec<_> = self.logs().unsaved.values().cloned().collect();
        if unsaved.is_empty() || !flow.mode.get().uses_store() {
            return Ok(());
        }
        let saved = positions::advance(&store_of(flow), &unsaved).await;
        saved.inspect_err(|error| tracing::debug!(%error, "the consumer's position could not be stored"))?;
        self.logs().unsaved.retain(|_, position| !unsaved.contains(position));
        Ok(())
    }

    /// Returns the stored positions in all logs of the consumer, if `at` lies below one of them. `selects` tells whether
    /// the message passes a position's filters.
    async fn positions_beyond(
        &self,
        flow: &Flow,
        at: &Position,
        selects: impl Fn(&[String]) -> bool,
    ) -> Result<Option<Vec<Position>>, StoreError> {
        let Some(log) = self.logs().ids.get(&**at.source()).cloned() else { return Ok(None) };
        let is_beyond = |stored: &LogPosition| {
            let end = at.partition().and_then(|partition| stored.offsets.get(&partition));
            stored.log == log
                && selects(&stored.subjects)
                && at.offset().zip(end).is_some_and(|(offset, end)| offset < *end)
        };
        let covers = |all: &[LogPosition]| all.iter().any(&is_beyond);
        let mut cache = self.stored.lock().await;
        let now = flow.clock.monotonic();
        // Only a fresh read can stop the consumer, because another replica may have confirmed the replay.
        if cache.as_ref().is_some_and(|(read_at, all)| now < *read_at + INTERVAL && !covers(all)) {
            return Ok(None);
        }
        let mut all = match positions::read(&store_of(flow)).await {
            Err(error) if !error.is_retryable() && !error.is_fatal() => Vec::new(),
            result => result?,
        };
        all.retain(|stored| stored.scope == flow.identifier.scope.as_str());
        let (_, all) = cache.insert((now, all));
        let ids = &self.logs().ids;
        let is_other_log =
            |stored: &LogPosition| stored.log != log && ids.get(&stored.source) == Some(&stored.log);
        let current = all.iter().filter(|stored| is_beyond(stored) || is_other_log(stored));
        Ok(covers(all).then(|| current.flat_map(partitions).collect()))
    }
}

fn partitions(LogPosition { source, offsets, .. }: &LogPosition) -> Vec<Position> {
    offsets.iter().map(|(partition, offset)| Position::in_log(source.as_str(), *partition, *offset)).collect()
}

fn store_of(flow: &Flow) -> TimedStore {
    TimedStore::new(flow.client.store.inner(), Arc::clone(&flow.clock), QUEUE_TIMEOUT)
}

/// Checks a late message that is about to run. If the consumer must stop, this waits until its worker is closing.
pub(super) async fn check(
    flow: &Flow,
    lease: &Lease,
    delivery: &Delivery,
    starter: Starter<'_>,
) -> Result<(), AttemptError> {
    // The position passes a message that waits in the store.
    let position = log_position(flow, delivery).filter(|_| !lease.is_queued());
    let (Some(at), Some(log), Starter::Worker(closing)) = (position, &flow.log, starter) else {
        return Ok(());
    };
    let guard = &flow.replay;
    if !guard.has_stopped.is_raised() {
        let beyond = guard.positions_beyond(flow, &at, |subjects| log.selects(subjects, delivery)).await;
        let Some(positions) = beyond.map_err(|error| AttemptError::Stopped(Unsettled::Store(error)))? else {
            return Ok(());
        };
        let scope = &flow.identifier.scope;
        let hazard = Hazard {
            kind: HazardKind::Replay,
            name: scope.to_string(),
            found: format!(
                "the scope \"{scope}\" has already committed the message at {at}, and is reading it again. The message \
                 is older than the retention, so its ID is gone, and it would run a second time"
            ),
            repair: log.describe_reset(&positions),
        };
        guard.reason.get_or_init(|| hazard.describe(flow.clock.wall()));
        guard.has_stopped.raise();
    }
    // Otherwise the next message of the lane could start.
    closing.requested().await;
    Err(AttemptError::Stopped(Unsettled::Cancelled))
}
