//! Tracks which messages a benchmark has handled, so that it can detect messages that were lost or handled twice.

use std::hint::black_box;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use anyhow::{Context, Result, ensure};

use crate::process::cpu_seconds;

/// The header that carries the message ID.
pub const ID_HEADER: &str = "message-id";

/// Returns the ID of the message with this number. It has 32 hexadecimal digits, like a UUID.
#[must_use]
pub fn message_id_for(number: u64) -> String {
    format!("{number:032x}")
}

/// Records which messages were handled, and when the first one was.
#[derive(Debug)]
pub struct Tracker {
    /// A bitmap with one bit for each message.
    seen: Vec<AtomicU64>,
    handled: AtomicU64,
    unique: AtomicU64,
    /// The instant and the process's CPU seconds when the first message was handled.
    began: OnceLock<(Instant, f64)>,
}

impl Tracker {
    /// Creates a tracker for the message numbers below `messages`.
    ///
    /// # Errors
    /// Fails if the bitmap would not fit into the address space.
    pub fn new(messages: u64) -> Result<Self> {
        let words = usize::try_from(messages.div_ceil(64))?;
        let seen = (0..words).map(|_| AtomicU64::new(0)).collect();
        Ok(Self { seen, handled: AtomicU64::new(0), unique: AtomicU64::new(0), began: OnceLock::new() })
    }

    /// Does the work of every benchmark's handler: sums the payload's bytes, and marks the ID as seen. An unknown ID
    /// counts as handled but not as unique.
    pub fn handle(&self, id: &[u8], payload: &[u8]) {
        self.began.get_or_init(|| (crate::now(), cpu_seconds()));
        black_box(payload.iter().fold(0_u64, |sum, byte| sum.wrapping_add(u64::from(*byte))));
        let number = std::str::from_utf8(id).ok().and_then(|id| u64::from_str_radix(id, 16).ok());
        let word = number.and_then(|number| self.seen.get(usize::try_from(number / 64).ok()?));
        if let (Some(number), Some(word)) = (number, word) {
            let bit = 1 << (number % 64);
            let previous = word.fetch_or(bit, Ordering::Relaxed);
            self.unique.fetch_add(u64::from(previous & bit == 0), Ordering::Relaxed);
        }
        self.handled.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of handled messages, including those that were handled again.
    #[must_use]
    pub fn handled(&self) -> u64 {
        self.handled.load(Ordering::Relaxed)
    }

    /// Returns the number of distinct handled messages.
    #[must_use]
    pub fn unique(&self) -> u64 {
        self.unique.load(Ordering::Relaxed)
    }

    /// Checks that each of `messages` messages was handled exactly once.
    ///
    /// # Errors
    /// Fails if a message was lost or handled again.
    pub fn ensure_handled_once(&self, messages: u64) -> Result<()> {
        let (handled, unique) = (self.handled(), self.unique());
        ensure!(
            handled == messages && unique == messages,
            "the handler ran {handled} times for {unique} IDs, but there are {messages} messages"
        );
        Ok(())
    }

    /// Returns the wall-clock time and the CPU time since the first message, both in seconds.
    ///
    /// # Errors
    /// Fails if no message was handled.
    pub fn elapsed(&self) -> Result<(f64, f64)> {
        let (began, cpu_at_start) = self.began.get().context("no message was handled")?;
        Ok((began.elapsed().as_secs_f64(), cpu_seconds() - cpu_at_start))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_repeated_or_unknown_message_fails_the_check() {
        let passes = |numbers: &[u64]| {
            let tracker = Tracker::new(3).unwrap();
            numbers.iter().for_each(|number| tracker.handle(message_id_for(*number).as_bytes(), b""));
            tracker.ensure_handled_once(3).is_ok()
        };
        assert!(passes(&[2, 0, 1]));
        for numbers in [&[0, 1][..], &[0, 1, 1], &[0, 1, 2, 2], &[0, 1, 1 << 40]] {
            assert!(!passes(numbers), "{numbers:?}");
        }
    }
}
