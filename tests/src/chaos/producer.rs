//! The producer of a chaos run, which sends numbered messages at a steady rate.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Result, anyhow};

/// A producer that runs on its own thread.
#[derive(Debug)]
pub struct Producer {
    pace: Pace,
    thread: JoinHandle<Result<()>>,
}

/// Hands out the numbers of the messages to send, until the producer is stopped.
#[derive(Clone, Debug, Default)]
pub struct Pace {
    stop: Arc<AtomicBool>,
    sent: Arc<AtomicUsize>,
}

impl Pace {
    /// Sleeps for `tick`, and returns the numbers of the next messages, or `None` if the producer should stop.
    #[must_use]
    pub fn next(&self, per_second: usize, tick: Duration) -> Option<Range<usize>> {
        let millis = usize::try_from(tick.as_millis()).unwrap_or(1);
        self.burst((per_second * millis).div_ceil(1_000), tick)
    }

    /// Works like [`next`](Self::next), but returns `count` numbers.
    #[must_use]
    pub fn burst(&self, count: usize, pause: Duration) -> Option<Range<usize>> {
        std::thread::sleep(pause);
        if self.stop.load(Ordering::SeqCst) {
            return None;
        }
        let first = self.sent.fetch_add(count, Ordering::SeqCst);
        Some(first..first + count)
    }
}

impl Producer {
    /// Runs `send` on a new thread. `send` must return when [`Pace::next`] has returned `None` and all messages are
    /// confirmed.
    #[must_use]
    pub fn start(send: impl FnOnce(&Pace) -> Result<()> + Send + 'static) -> Self {
        let pace = Pace::default();
        let thread_pace = pace.clone();
        Self { pace, thread: std::thread::spawn(move || send(&thread_pace)) }
    }

    /// Returns how many message numbers have been handed out.
    #[must_use]
    pub fn sent(&self) -> usize {
        self.pace.sent.load(Ordering::SeqCst)
    }

    /// Stops the producer, waits until all messages are confirmed, and returns their number.
    ///
    /// # Errors
    /// If a message was not confirmed.
    pub fn finish(self) -> Result<usize> {
        self.pace.stop.store(true, Ordering::SeqCst);
        self.thread.join().map_err(|_| anyhow!("the producer panicked"))??;
        Ok(self.pace.sent.load(Ordering::SeqCst))
    }
}
