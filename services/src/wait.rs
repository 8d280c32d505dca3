//! Waits for a condition in a test, and fails the test if the condition does not become true in time.
//!
//! Every function takes a `description` that completes the sentence "timed out waiting for …", and a `timeout`. The
//! timeout only keeps a broken test from hanging, so make it generous. The async functions need the feature `tokio`.
//!
//! | function | condition | between two checks | on timeout |
//! |---|---|---|---|
//! | [`until_blocking`] | `bool` | blocks the thread | panics |
//! | `until` | `bool` | sleeps on Tokio's clock | panics |
//! | `until_async` | async `bool` | sleeps on Tokio's clock | panics |
//! | `try_until_sync` | `Result<bool, E>` | sleeps on Tokio's clock | returns an error |
//! | `try_until` | async `Result<bool, E>` | sleeps on Tokio's clock | returns an error |
//! | `until_yielding` | async `bool` | yields, so a paused clock does not advance | panics |

#![expect(clippy::disallowed_methods, reason = "these deadlines must pass even if a test's clock does not")]

use std::time::{Duration, Instant};
use std::{fmt, iter};

/// The error for a condition that did not become true in time.
#[derive(Debug)]
pub struct TimedOut {
    description: String,
    timeout: Duration,
}

impl TimedOut {
    fn new(description: &str, timeout: Duration) -> Self {
        Self { description: description.to_owned(), timeout }
    }
}

impl fmt::Display for TimedOut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "timed out after {:?} waiting for {}", self.timeout, self.description)
    }
}

impl std::error::Error for TimedOut {}

/// Returns the endless sequence of pauses between checks. They start short, because most conditions become true quickly.
fn poll_intervals() -> impl Iterator<Item = Duration> {
    [1, 2, 2, 5, 5, 5, 10, 10, 10].into_iter().chain(iter::repeat(20)).map(Duration::from_millis)
}

/// Blocks the thread until `condition` returns `true`.
///
/// # Panics
/// If that takes longer than `timeout`.
#[track_caller]
pub fn until_blocking(description: &str, timeout: Duration, mut condition: impl FnMut() -> bool) {
    let start = Instant::now();
    for interval in poll_intervals() {
        if condition() {
            return;
        }
        assert!(start.elapsed() < timeout, "{}", TimedOut::new(description, timeout));
        std::thread::sleep(interval);
    }
}

/// Waits until `condition` returns `true`.
///
/// On a paused Tokio clock, the sleeps between checks advance the clock, and `timeout` is measured on that clock. Use
/// [`until_yielding`] if no time may pass.
///
/// # Panics
/// If that takes longer than `timeout`.
#[cfg(feature = "tokio")]
pub async fn until(description: &str, timeout: Duration, mut condition: impl FnMut() -> bool) {
    let result = try_until_sync(description, timeout, || Ok::<_, TimedOut>(condition())).await;
    assert!(result.is_ok(), "{}", TimedOut::new(description, timeout));
}

/// Waits like [`until`], for a condition that can fail. `E` is usually `anyhow::Error`.
///
/// Unlike [`try_until`], this can be used in a spawned task. The compiler often can't prove that a future with an async
/// closure is `Send`.
///
/// # Errors
/// Returns the first error of `condition`, or [`TimedOut`] if `condition` does not return `true` within `timeout`.
#[cfg(feature = "tokio")]
pub async fn try_until_sync<E: From<TimedOut>>(
    description: &str,
    timeout: Duration,
    mut condition: impl FnMut() -> Result<bool, E>,
) -> Result<(), E> {
    let poll = async {
        for interval in poll_intervals() {
            if condition()? {
                break;
            }
            tokio::time::sleep(interval).await;
        }
        Ok(())
    };
    tokio::time::timeout(timeout, poll).await.map_err(|_| TimedOut::new(description, timeout))?
}

/// Waits like [`until`], for an async condition. The timeout also interrupts a check that hangs.
///
/// # Panics
/// If `condition` does not return `true` within `timeout`.
#[cfg(feature = "tokio")]
pub async fn until_async(description: &str, timeout: Duration, mut condition: impl AsyncFnMut() -> bool) {
    let result = try_until(description, timeout, async || Ok::<_, TimedOut>(condition().await)).await;
    assert!(result.is_ok(), "{}", TimedOut::new(description, timeout));
}

/// Waits like [`until_async`], for a condition that can fail. `E` is usually `anyhow::Error`.
///
/// # Errors
/// Returns the first error of `condition`, or [`TimedOut`] if `condition` does not return `true` within `timeout`.
#[cfg(feature = "tokio")]
pub async fn try_until<E: From<TimedOut>>(
    description: &str,
    timeout: Duration,
    mut condition: impl AsyncFnMut() -> Result<bool, E>,
) -> Result<(), E> {
    let poll = async {
        for interval in poll_intervals() {
            if condition().await? {
                break;
            }
            tokio::time::sleep(interval).await;
        }
        Ok(())
    };
    tokio::time::timeout(timeout, poll).await.map_err(|_| TimedOut::new(description, timeout))?
}

/// Yields to other tasks until `condition` returns `true`. It sets no timer, so a paused Tokio clock does not advance.
///
/// `timeout` is measured in real time, between checks.
///
/// # Panics
/// If that takes longer than `timeout`.
#[cfg(feature = "tokio")]
pub async fn until_yielding(description: &str, timeout: Duration, mut condition: impl AsyncFnMut() -> bool) {
    let start = Instant::now();
    while !condition().await {
        assert!(start.elapsed() < timeout, "{}", TimedOut::new(description, timeout));
        tokio::task::yield_now().await;
    }
}
