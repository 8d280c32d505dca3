//! Reports a store that is short of space, and makes its database return what has been deleted.

#![expect(clippy::disallowed_methods, reason = "the pauses limit real work, whatever the store's clock says")]

use std::sync::{Arc, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

use super::disk::{Space, Surplus};
use super::disk_usage::{DiskUsage, MIB, Measurement};
use super::file_system::free_bytes;
use super::handle::StoreHandle;
use super::queue::QueueCall;
use super::writer::WriterJob;
use crate::error::StoreError;
use crate::health::IssueKind;

/// The pause between two requests to reclaim space. Each causes a flush, so it grows while the shortage lasts. It
/// paces real I/O, and therefore ignores the store's clock.
const MIN_PAUSE: Duration = Duration::from_millis(100);
const MAX_PAUSE: Duration = Duration::from_secs(30);
/// A step of shrinking blocks the writer, which then gets this many times as long for its other work.
const REST_FACTOR: u32 = 4;

/// Limits the attempts to get space back, because they wear the disk, and are futile while the data is live.
#[derive(Debug)]
pub(super) struct ReclaimState {
    short_since: Option<Instant>,
    last_request: Option<Instant>,
    /// How often a reused file may still be asked to shrink. This is renewed when it shrinks, and after deletions.
    steps_left: u64,
    /// When the next step may start. The previous step sets this when it ends.
    next_step_at: Option<Arc<OnceLock<Instant>>>,
    requests: u64,
    file_bytes: u64,
    /// The lowest number of reusable bytes since `steps_left` was renewed.
    reusable_bytes: u64,
}

impl ReclaimState {
    pub(super) fn new(usage: &DiskUsage) -> Self {
        // An earlier process may have deleted data without counting it, so a short store gets an attempt.
        let file_bytes = if usage.is_short() { u64::MAX } else { 0 };
        Self {
            short_since: None,
            last_request: None,
            steps_left: 0,
            next_step_at: None,
            requests: 0,
            file_bytes,
            reusable_bytes: 0,
        }
    }

    fn should_shrink(&mut self, measured: &Measurement) -> bool {
        if self.next_step_at.as_ref().is_some_and(|at| at.get().is_none_or(|at| *at > Instant::now())) {
            return false;
        }
        let files = measured.file_bytes.unwrap_or_default();
        let reusable = measured.saved.reusable_bytes;
        self.reusable_bytes = self.reusable_bytes.min(reusable);
        if files < self.file_bytes || reusable - self.reusable_bytes > files / 16 {
            (self.steps_left, self.file_bytes, self.reusable_bytes) =
                (16 + files / (8 * MIB), files, reusable);
        }
        // In a long shortage, an occasional step makes up for any error in the estimates.
        self.requests += 1;
        let has_step = self.steps_left > 0 || self.requests.is_multiple_of(64);
        self.steps_left = self.steps_left.saturating_sub(1);
        has_step
    }
}

/// The file can grow a little before it shrinks.
fn has_space_to_shrink(free_bytes: Option<u64>) -> bool {
    free_bytes.is_none_or(|free| free >= 2 * MIB)
}

impl StoreHandle {
    /// Reports or clears the health issue, according to the last measurement.
    pub(super) fn report_disk(&self) {
        let usage = &self.shared.disk_usage;
        let reached = usage.last().saved.reached;
        let problem = reached.map(|_| usage.describe(None, "new work"));
        self.local.health().issue(IssueKind::Disk).set_degraded(problem);
    }

    /// Measures the disk and acts on the result. This runs after each refusal, and with `stats`, which workers and
    /// relays call every second.
    pub(super) fn watch_disk(&self) -> Result<Measurement, StoreError> {
        let disk = self.shared.disk()?;
        let usage = &self.shared.disk_usage;
        let measured = usage.measure(&*disk, &self.shared.journal);
        self.report_disk();

        let mut state = self.reclaim.lock().unwrap_or_else(PoisonError::into_inner);
        let space = disk.space();
        let is_reused = matches!(space, Space::Reused { .. });
        if measured.saved.reached.is_some()
            && has_space_to_shrink(measured.free_bytes)
            && matches!(space, Space::Reused { surplus: Some(Surplus::Garbage), .. })
        {
            state.steps_left = state.steps_left.max(1);
        }
        let is_short = usage.is_short() || state.steps_left > 0;
        state.short_since = is_short.then(|| state.short_since.unwrap_or_else(Instant::now));
        let Some(since) = state.short_since else { return Ok(measured) };
        let pause =
            if state.steps_left > 0 { MIN_PAUSE } else { (since.elapsed() / 8).clamp(MIN_PAUSE, MAX_PAUSE) };
        if state.last_request.is_none_or(|last| last.elapsed() >= pause) {
            state.last_request = Some(Instant::now());
            self.shared.request_reclaim();
            if is_reused && state.should_shrink(&measured) {
                state.next_step_at = self.shrink_in_background();
            }
        }
        Ok(measured)
    }

    fn shrink_in_background(&self) -> Option<Arc<OnceLock<Instant>>> {
        let shared = Arc::clone(&self.shared);
        let shrink = move || {
            let has_room = || has_space_to_shrink(free_bytes(&shared.base.path));
            if !has_room() {
                shared.disk_usage.reserve.release();
            }
            if has_room() { shared.disk()?.shrink() } else { Ok(()) }
        };
        let next_step_at = Arc::new(OnceLock::new());
        let ended = Arc::clone(&next_step_at);
        let step = move || {
            let began = Instant::now();
            let result = shrink();
            ended.get_or_init(|| Instant::now() + REST_FACTOR * began.elapsed());
            result
        };
        let call = QueueCall(Box::new(move |_| step()), 0);
        self.jobs.try_send(WriterJob::Queue { call, done: oneshot::channel().0 }).ok().map(|()| next_step_at)
    }

    /// Returns a `Full` error unless the incoming messages fit, if need be after a purge.
    pub(super) async fn check_incoming(&self) -> Result<(), StoreError> {
        if self.shared.disk_usage.check_pushed(&self.shared.counts).is_ok() {
            return Ok(());
        }
        self.purge(64).await?;
        self.watch_disk()?;
        self.shared.disk_usage.check_pushed(&self.shared.counts)
    }
}
