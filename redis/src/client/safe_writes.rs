//! Finds out from `INFO` which confirmed writes the server can still lose, so that a worker does not acknowledge a
//! message of which the server has the only copy.
//!
//! - Without `wait_for_replicas`, a write is safe when a replica's offset has reached that of a later check.
//! - With `appendfsync everysec`, it is safe when a check finds no sync in progress, at least a second later. Valkey
//!   confirms a write before its sync has even begun.
//!
//! Either wait ends [`MAX_WAIT`] after it last made progress, so that a lost replica does not stop the workers.

use std::collections::VecDeque;
use std::time::Duration;

use einmal::__private::SafeWrites;
use tokio::time::Instant;

use super::pipeline::DurabilityWait;
use super::settings::Settings;

const MAX_WAIT: Duration = Duration::from_secs(60);
/// Checks and syncs both come once a second, so each check could meet a short sync. This delay shifts the next check.
pub(super) const SHIFT: Duration = Duration::from_millis(300);

const NO_REPLICA: &str = "no replica of Redis has their writes yet, and a failover would lose them: restore the \
    replication; this wait ends a minute after a replica last caught up";
const NO_SYNC: &str = "Redis has not finished syncing their writes: give it a faster disk; this wait ends a minute after \
    a check last found no sync in progress";

/// What one check has read.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Reading {
    /// The server's replication offset. `None` if writes wait for replicas by themselves.
    offset: Option<u64>,
    /// The highest offset of a connected replica.
    replica_offset: Option<u64>,
    /// `None` unless the server can confirm a write before its sync.
    pub(super) is_syncing: Option<bool>,
}

impl Reading {
    pub(super) fn new(settings: &Settings, wait: DurabilityWait) -> Self {
        let offset_of =
            |replica: &str| replica.split(',').find_map(|field| field.strip_prefix("offset=")?.parse().ok());
        let syncs_late = wait.disk && wait.local && settings.config("appendfsync") == Some("everysec");
        Self {
            offset: settings.number("master_repl_offset").filter(|_| wait.replicas == 0),
            replica_offset: settings.replicas().filter_map(offset_of).max(),
            is_syncing: settings.number("aof_pending_bio_fsync").filter(|_| syncs_late).map(|jobs| jobs > 0),
        }
    }
}

/// How far one of the two waits has come.
#[derive(Clone, Copy, Debug)]
struct Progress {
    before_check: u64,
    at: Instant,
}

/// What the checks of one run of a server have shown.
#[derive(Debug, Default)]
pub(super) struct WriteTracker {
    run_id: String,
    /// The recent checks whose offsets no replica has reached, each with that offset.
    unreplicated: VecDeque<(Progress, u64)>,
    /// `None` until the server has had a replica.
    replicated: Option<Progress>,
    synced: Option<Progress>,
    last_check: u64,
}

impl WriteTracker {
    /// Records the check with this `number`, and returns what writes must wait for.
    pub(super) fn record(
        &mut self,
        run_id: Option<&str>,
        number: u64,
        reading: Reading,
    ) -> Option<SafeWrites> {
        if let Some(run_id) = run_id.filter(|run_id| *run_id != self.run_id) {
            *self = Self { run_id: run_id.to_owned(), ..Self::default() };
        }
        let check = Progress { before_check: number, at: Instant::now() };
        self.record_replication(check, reading);
        self.record_sync(check, reading);
        self.last_check = number;
        let waits = [(self.replicated, NO_REPLICA), (self.synced, NO_SYNC)].into_iter();
        let waits = waits.filter_map(|(progress, reason)| {
            let Progress { before_check, .. } =
                progress.filter(|progress| check.at - progress.at < MAX_WAIT)?;
            Some(SafeWrites { before_check, reason })
        });
        waits.min_by_key(|safe| safe.before_check)
    }

    fn record_replication(&mut self, check: Progress, reading: Reading) {
        let Some(offset) = reading.offset else { return };
        self.unreplicated.retain(|(earlier, _)| check.at - earlier.at < MAX_WAIT);
        self.unreplicated.push_back((check, offset));
        let Some(reached) = reading.replica_offset else { return };
        // The minute of a replica that is behind at the first check counts from then.
        self.replicated.get_or_insert(Progress { before_check: 0, ..check });
        while let Some((earlier, _)) = self.unreplicated.pop_front_if(|(_, offset)| *offset <= reached) {
            self.replicated = Some(earlier);
        }
    }

    fn record_sync(&mut self, check: Progress, reading: Reading) {
        self.synced = match reading.is_syncing {
            None => None,
            // The sync of a write since the last check may not have begun yet.
            Some(false) => Some(Progress { before_check: self.last_check, ..check }),
            Some(true) => self.synced.or(Some(Progress { before_check: 0, ..check })),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Makes one check a second, and returns before which of them the writes are safe.
    async fn safe_after(readings: impl IntoIterator<Item = (&'static str, Reading)>) -> Vec<Option<u64>> {
        let mut tracker = WriteTracker::default();
        let mut safe = Vec::new();
        for (number, (run_id, reading)) in (1..).zip(readings) {
            safe.push(tracker.record(Some(run_id), number, reading).map(|safe| safe.before_check));
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        safe
    }

    fn offsets(offset: u64, replica_offset: Option<u64>) -> Reading {
        Reading { offset: Some(offset), replica_offset, is_syncing: None }
    }

    #[tokio::test(start_paused = true)]
    async fn write_is_safe_when_a_replica_has_reached_the_offset_of_a_later_check() {
        let readings =
            [(0, None), (10, Some(10)), (20, Some(15)), (30, Some(25)), (40, None), (50, Some(50))];
        let safe = safe_after(readings.map(|(offset, replica)| ("a", offsets(offset, replica)))).await;
        assert_eq!(safe, [None, Some(2), Some(2), Some(3), Some(3), Some(6)]);
    }

    #[tokio::test(start_paused = true)]
    async fn wait_for_a_replica_ends_after_a_minute_or_with_the_run() {
        let cut_off = (1..=60).map(|offset| ("a", offsets(offset, Some(0))));
        let safe = safe_after([("a", offsets(0, Some(0)))].into_iter().chain(cut_off)).await;
        assert_eq!(safe[59..], [Some(1), None]);
        let safe = safe_after([("a", offsets(0, Some(0))), ("b", offsets(0, None))]).await;
        assert_eq!(safe, [Some(1), None]);
    }

    #[tokio::test(start_paused = true)]
    async fn write_is_safe_when_a_check_after_the_next_finds_no_sync() {
        let reading = |is_syncing| ("a", Reading { is_syncing: Some(is_syncing), ..Reading::default() });
        let safe = safe_after([false, false, true, true, false].map(reading)).await;
        assert_eq!(safe, [0, 1, 1, 1, 4].map(Some));
    }
}
