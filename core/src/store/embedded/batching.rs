//! Decides which of the writer's jobs form the next batch.
//!
//! By default, a batch is whatever has arrived during the previous sync. With a commit interval, jobs are held until
//! the interval has passed. They are not staged meanwhile, so nobody can see their changes early.

use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::Duration;

use tokio::sync::mpsc;

use super::queue::QueueWrite;
use super::writer::{MAX_BYTES, MAX_WRITES, WriterJob};
use crate::clock::{Clock, SystemClock};

/// A batch of this size fills several pages of the disk, so holding it would save little and slow down a backlog.
const ENOUGH_WRITES: usize = 128;
const ENOUGH_BYTES: usize = 32 << 10;
/// How long an [urgent](is_urgent) job is held, so that concurrent handlers still share a sync.
const URGENT_DELAY: Duration = Duration::from_millis(10);

/// The writer's end of its queue. It paces real I/O, and therefore ignores the store's clock.
pub(super) struct Batcher {
    pub(super) jobs: mpsc::Receiver<WriterJob>,
    interval: Duration,
    /// The monotonic time until which jobs are held.
    due: Duration,
    held: Vec<WriterJob>,
    writes: usize,
    bytes: usize,
}

impl Batcher {
    pub(super) const fn new(jobs: mpsc::Receiver<WriterJob>, interval: Duration) -> Self {
        Self { jobs, interval, due: Duration::ZERO, held: Vec::new(), writes: 0, bytes: 0 }
    }

    /// Waits for the next batch, which is empty once all handles are gone. A `Close` job is always last.
    pub(super) fn next_batch(&mut self) -> Vec<WriterJob> {
        while self.writes < MAX_WRITES && self.bytes < MAX_BYTES {
            let Some(job) = self.receive() else { break };
            let (writes, bytes) = job.size();
            let is_close = matches!(job, WriterJob::Close { .. });
            if !self.time_left().is_zero() {
                match &job {
                    // Polls, reads and lease renewals rarely write, so they overtake the held jobs.
                    WriterJob::Queue { .. } | WriterJob::Steps { .. } if bytes == 0 => return vec![job],
                    WriterJob::Write { .. } if writes == 0 => return vec![job],
                    _ if is_urgent(&job) => self.hurry(),
                    _ => {}
                }
            }
            (self.writes, self.bytes) = (self.writes + writes, self.bytes + bytes);
            self.held.push(job);
            if is_close {
                break;
            }
        }
        (self.writes, self.bytes, self.due) = (0, 0, SystemClock.monotonic() + self.interval);
        std::mem::take(&mut self.held)
    }

    /// Shortens the current interval. Of the transactions that update one value, only one per batch succeeds. Without
    /// any delay, the first of them would be written alone and start a new interval.
    pub(super) fn hurry(&mut self) {
        self.due = self.due.min(SystemClock.monotonic() + URGENT_DELAY);
    }

    fn time_left(&self) -> Duration {
        if self.interval.is_zero() || self.writes >= ENOUGH_WRITES || self.bytes >= ENOUGH_BYTES {
            return Duration::ZERO;
        }
        self.due.saturating_sub(SystemClock.monotonic())
    }

    /// Returns the next job, or `None` if the held jobs must not wait for one.
    fn receive(&mut self) -> Option<WriterJob> {
        if self.held.is_empty() {
            return self.jobs.blocking_recv();
        }
        // Tokio's channel has no blocking receive with a timeout.
        while !self.time_left().is_zero() {
            let waker = Waker::from(Arc::new(Unpark(thread::current())));
            match self.jobs.poll_recv(&mut Context::from_waker(&waker)) {
                Poll::Ready(job) => return job,
                Poll::Pending => thread::park_timeout(self.time_left()),
            }
        }
        self.jobs.try_recv().ok()
    }
}

/// Returns whether the job releases a claim, stores a step or finishes a queued message. The next message of the same
/// ordering key waits for that, so holding it for a whole interval would let the queue grow without limit.
fn is_urgent(job: &WriterJob) -> bool {
    match job {
        WriterJob::Commit { effects, .. } => {
            effects.queue_changes.iter().any(|changes| changes.done.is_some())
        }
        WriterJob::Write { writes, .. } => writes
            .iter()
            .any(|write| write.is_release || matches!(write.queue_write, Some(QueueWrite::SentAndDone(_)))),
        WriterJob::Steps { .. } => true,
        _ => false,
    }
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}
