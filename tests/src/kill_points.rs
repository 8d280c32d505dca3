//! Kill points: named steps in the processing of a message, at which a test process kills itself with SIGKILL.

use std::str::FromStr;
use std::sync::atomic::{AtomicI64, Ordering};

/// A step at which the process can be killed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KillPoint {
    /// The claim was acquired; the handler has not started.
    AfterClaim,
    /// The handler has started; nothing has been written.
    InHandler,
    /// The handler's effect is done; its outcome has not been sent to the store.
    AfterEffect,
    /// The outcome is queued in the store's writer.
    BeforeFlush,
    /// The outcome has been written to the operating system, but not synced.
    AfterFlush,
    /// The outcome is synced; the caller has not been notified.
    AfterSync,
    /// The outcomes in the write-ahead log are about to be moved to the database.
    BeforeMoving,
    /// The outcomes are in the database, and still in the write-ahead log too.
    AfterMoving,
    /// The store has confirmed the outcome; the message is not settled.
    BeforeSettle,
    /// The message is settled.
    AfterSettle,
    /// The store has durably recorded that a dead letter is pending; it has not been published.
    BeforePublish,
    /// The dead letter is confirmed, but the store has not recorded that.
    AfterPublish,
}

impl KillPoint {
    /// The points that a successful message passes, in order.
    pub const ALL: [Self; 10] = [
        Self::AfterClaim,
        Self::InHandler,
        Self::AfterEffect,
        Self::BeforeFlush,
        Self::AfterFlush,
        Self::AfterSync,
        Self::BeforeMoving,
        Self::AfterMoving,
        Self::BeforeSettle,
        Self::AfterSettle,
    ];

    /// The points that only a dead letter passes.
    pub const DEAD_LETTER: [Self; 2] = [Self::BeforePublish, Self::AfterPublish];
}

impl FromStr for KillPoint {
    type Err = anyhow::Error;

    fn from_str(name: &str) -> anyhow::Result<Self> {
        let found = Self::ALL.into_iter().chain(Self::DEAD_LETTER).find(|point| format!("{point:?}") == name);
        found.ok_or_else(|| anyhow::anyhow!("unknown kill point {name}"))
    }
}

/// Kills this process when a kill point is reached for the nth time.
#[derive(Debug)]
pub struct Killer {
    point: Option<KillPoint>,
    remaining: AtomicI64,
}

impl Killer {
    /// Creates a killer that fires the `nth` time that `point` is reached, counting from 1. With `None`, it never
    /// fires.
    #[must_use]
    pub const fn new(point: Option<KillPoint>, nth: i64) -> Self {
        Self { point, remaining: AtomicI64::new(nth) }
    }

    /// Reports that `point` was reached. Does not return if the killer fires.
    pub fn pass(&self, point: KillPoint) {
        if self.point == Some(point) && self.remaining.fetch_sub(1, Ordering::SeqCst) == 1 {
            die();
        }
    }
}

fn die() -> ! {
    // The signal takes effect before the call returns. If the call fails, the abort ends the process, and the parent
    // can tell the difference from the exit status.
    let _ = rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::KILL);
    std::process::abort()
}
