//! Reports the backups of messages that their queue has probably dropped at its delivery limit.
//!
//! A quorum queue delivers its returned messages first. A channel has therefore *caught up* when the queue is empty, or
//! when it has received a message's first delivery. Once it has also settled its messages near the limit, the backups that
//! remain in the store have lost their messages, unless another consumer holds those.

use std::collections::HashSet;
use std::convert::Infallible;
use std::time::Duration;

use einmal::__private::{BackupId, Backups, IssueKind, shell_word};
use einmal::StoreError;
use futures_util::FutureExt;
use tokio::time::{Instant, sleep};

use crate::client::channel::ConsumerState;
use crate::client::rescue::{BACKUP_DETAIL, MAX_REMEMBERED_BACKUPS, REASON};

const MIN_SCAN_INTERVAL: Duration = Duration::from_secs(5);
/// While the number of candidates stays the same, the backups that were reported probably do too.
const MAX_SCAN_INTERVAL: Duration = Duration::from_secs(300);
/// A scan reads all dead letters of the scope, so the pause after it is this many times as long as it took.
const SCAN_PAUSE_FACTOR: u32 = 4;

impl ConsumerState {
    /// Scans the store whenever a channel has caught up, and then until the backups that it has found are gone.
    pub(crate) async fn report_dropped_messages(&self) -> Infallible {
        let Some(backups) = &self.rescue.backups else { std::future::pending::<!>().await };
        let mut suspects = HashSet::new();
        let mut has_caught_up = false;
        // The number of candidates and the time of the last scan, if that has left no suspect unconfirmed.
        let mut confirmed: Option<(u64, Instant)> = None;
        loop {
            if suspects.is_empty() && !has_caught_up {
                self.caught_up.notified().await;
                has_caught_up = true;
            }
            has_caught_up |= self.caught_up.notified().now_or_never().is_some();
            let began = Instant::now();
            let recent = confirmed.filter(|(_, at)| !has_caught_up && at.elapsed() < MAX_SCAN_INTERVAL);
            match scan(backups, recent.map(|(candidates, _)| candidates)).await {
                Ok(None) => {}
                Ok(Some((candidates, found))) => {
                    confirmed = (!has_caught_up).then_some((candidates, began));
                    // A backup counts only if an earlier scan has found it too, as most are removed quickly.
                    suspects.retain(|id| found.contains(id));
                    self.report_dropped(backups, suspects.len());
                    if std::mem::take(&mut has_caught_up) {
                        suspects = found;
                    }
                }
                Err(error) => has_caught_up &= error.is_retryable(),
            }
            sleep(MIN_SCAN_INTERVAL.max(began.elapsed() * SCAN_PAUSE_FACTOR)).await;
        }
    }

    fn report_dropped(&self, backups: &Backups, count: usize) {
        let reason = (count > 0).then(|| {
            format!(
                "{count} messages of {:?} were backed up near the queue's delivery limit, and have not been \
                 redelivered to this worker. Unless another consumer holds them, the broker has dropped them: run \
                 `einmal redrive --scope {} --reason {REASON}`, and raise the limit",
                self.config.queue(),
                shell_word(backups.scope().as_str())
            )
        });
        self.health.issue(IssueKind::DroppedMessages).set_degraded(reason);
    }
}

/// Returns the number of candidates and the backups among them, or `None` if that number is still `previous`.
async fn scan(
    backups: &Backups,
    previous: Option<u64>,
) -> Result<Option<(u64, HashSet<BackupId>)>, StoreError> {
    let candidates = if backups.is_supported() { backups.count_candidates().await? } else { 0 };
    if previous == Some(candidates) {
        return Ok(None);
    }
    let found = match candidates {
        0 => HashSet::new(),
        _ => backups.find(BACKUP_DETAIL, MAX_REMEMBERED_BACKUPS).await?,
    };
    Ok(Some((candidates, found)))
}
