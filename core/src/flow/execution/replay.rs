//! Stops a consumer that reads a message again whose ID has expired, as after its broker has lost its position.
//!
//! A late message alone proves nothing, because a backfill has such messages too. It must also lie below a position that
//! this scope has committed in the same log.
//!
//! Invariant: A message that was committed does not run again after its ID has expired, unless that is confirmed.
//! Tested by `lost_position`.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use super::attempt::AttemptError;
use super::rebuild::log_position;
use super::start::Starter;
use crate::cancellation::Signal;
use crate::check::hazard::{Hazard, HazardKind};
use crate::error::StoreError;
use crate::flow::disposition::Unsettled;
use crate::flow::positions::store_of;
use crate::flow::{Flow, Lease};
use crate::message::delivery::{Delivery, Position};
use crate::store::positions::{self, LogPosition};

/// How long a read of the positions is cached.
const CACHE_TIME: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(crate) struct ReplayGuard {
    /// The ID of the log that each topic or stream has now.
    log_ids: Mutex<HashMap<String, String>>,
    /// The stored positions of this scope, and when they were read.
    stored: tokio::sync::Mutex<Option<(Duration, Vec<LogPosition>)>>,
    reason: OnceLock<String>,
    has_stopped: Signal,
}

impl ReplayGuard {
    pub(crate) fn log_ids(&self) -> MutexGuard<'_, HashMap<String, String>> {
        self.log_ids.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the reason why the consumer must stop, once there is one.
    pub(crate) async fn stopped(&self) -> String {
        self.has_stopped.raised().await;
        self.reason.get().cloned().unwrap_or_default()
    }

    /// Returns the stored positions in all logs of the consumer, if `at` lies below one of them. `selects` tells whether
    /// the message passes a position's filters.
    async fn positions_beyond(
        &self,
        flow: &Flow,
        at: &Position,
        selects: impl Fn(&[String]) -> bool,
    ) -> Result<Option<Vec<Position>>, StoreError> {
        let Some(log) = self.log_ids().get(&**at.source()).cloned() else { return Ok(None) };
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
        if cache.as_ref().is_some_and(|(read_at, all)| now < *read_at + CACHE_TIME && !covers(all)) {
            return Ok(None);
        }
        let mut all = match positions::read(&store_of(flow)).await {
            Err(error) if !error.is_retryable() && !error.is_fatal() => Vec::new(),
            result => result?,
        };
        all.retain(|stored| stored.scope == flow.identifier.scope.as_str());
        let (_, all) = cache.insert((now, all));
        let ids = self.log_ids();
        let is_other_log =
            |stored: &LogPosition| stored.log != log && ids.get(&stored.source) == Some(&stored.log);
        let current = all.iter().filter(|stored| is_beyond(stored) || is_other_log(stored));
        Ok(covers(all).then(|| current.flat_map(LogPosition::partitions).collect()))
    }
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
