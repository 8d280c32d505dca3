//! Finds ordinary runs behind the due retries that can't start, without reading those retries again and again.

use std::time::Duration;

use super::next::Choice;
use super::{MAX_BATCH, POLL_BACKOFF};

/// The store alternates between retries, backlogs and ready entries, so this many runs reach each of them.
const MIN_RUNS: usize = 4;
const SEARCH_RUNS: usize = 32;
/// Each skipped entry makes every take more expensive.
const MAX_SKIPPED: usize = 256;
/// Other workers finish skipped entries unnoticed, so the list is rebuilt after this time.
const MAX_AGE: Duration = Duration::from_secs(60);
const FULL_LIST_PAUSE: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct LookAhead {
    /// Grows while takes find ordinary runs. `None` if the last take had no surplus.
    runs: Option<usize>,
    refused: Vec<u64>,
    expires_at: Duration,
    /// How long the next take waits for a slot, because the last has found nothing but retries that can't start.
    pub(super) pause: Option<Duration>,
}

impl LookAhead {
    /// Returns how many runs to read beyond the `retry_runs` that may start, and which entries to skip.
    pub(super) fn plan(&mut self, retry_runs: usize, now: Duration) -> (usize, &[u64]) {
        if now >= self.expires_at {
            self.refused.clear();
            self.expires_at = now + MAX_AGE;
        }
        let min = if retry_runs == 0 && self.refused.len() < MAX_SKIPPED { SEARCH_RUNS } else { MIN_RUNS };
        (self.runs.unwrap_or(MAX_BATCH).max(min), if retry_runs == 0 { &self.refused } else { &[] })
    }

    /// Returns whether retries are waiting for a slot.
    pub(super) fn record(&mut self, choice: &Choice, retry_runs: usize) -> bool {
        if retry_runs == 0 {
            self.refused.extend(&choice.surplus);
            self.refused.truncate(MAX_SKIPPED);
        }
        self.refused
            .retain(|number| choice.retries.iter().flatten().all(|entry| entry.place.number != *number));
        let has_waiting = !choice.surplus.is_empty() || (retry_runs == 0 && !self.refused.is_empty());
        let pause = if self.refused.len() < MAX_SKIPPED { POLL_BACKOFF.max } else { FULL_LIST_PAUSE };
        self.runs = has_waiting.then_some(2 * choice.ordinary.len());
        self.pause = (has_waiting && choice.ordinary.is_empty()).then_some(pause);
        has_waiting
    }
}
