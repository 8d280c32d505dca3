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
//!
//! They are short loops around [`Wait`], which is compiled once. Use that directly for any other kind of loop.

#![expect(clippy::disallowed_methods, reason = "these deadlines must pass even if a test's clock does not")]

use std::fmt;
use std::time::{Duration, Instant};

/// The error for a condition that did not become true in time.
#[derive(Debug)]
pub struct TimedOut {
    description: String,
    timeout: Duration,
}

impl fmt::Display for TimedOut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "timed out after {:?} waiting for {}", self.timeout, self.description)
    }
}

impl std::error::Error for TimedOut {}

/// The deadline of one wait, and the pauses between its checks.
#[derive(Debug)]
pub struct Wait<'a> {
    description: &'a str,
    timeout: Duration,
    start: Instant,
    #[cfg(feature = "tokio")]
    tokio_deadline: tokio::time::Instant,
    first_pauses: std::slice::Iter<'static, u64>,
    interval: Duration,
}

impl<'a> Wait<'a> {
    /// Starts a wait. Its pauses start short, because most conditions become true quickly.
    #[must_use]
    pub fn new(description: &'a str, timeout: Duration) -> Self {
        Self {
            description,
            timeout,
            start: Instant::now(),
            #[cfg(feature = "tokio")]
            tokio_deadline: tokio::time::Instant::now() + timeout,
            first_pauses: [1, 2, 2, 5, 5, 5, 10, 10, 10].iter(),
            interval: Duration::from_millis(20),
        }
    }

    /// Makes every pause last for `interval`.
    #[must_use]
    pub fn every(self, interval: Duration) -> Self {
        Self { first_pauses: [].iter(), interval, ..self }
    }

    /// Blocks the thread until the next check.
    ///
    /// # Errors
    /// If the timeout has passed in real time.
    pub fn block(&mut self) -> Result<(), TimedOut> {
        self.check_real_time()?;
        std::thread::sleep(self.next_pause());
        Ok(())
    }

    /// Sleeps until the next check.
    ///
    /// # Errors
    /// If the timeout passes on Tokio's clock.
    #[cfg(feature = "tokio")]
    pub async fn sleep(&mut self) -> Result<(), TimedOut> {
        let pause = tokio::time::sleep(self.next_pause());
        self.limit(pause).await
    }

    /// Awaits a check that might hang.
    ///
    /// # Errors
    /// If the timeout passes on Tokio's clock.
    #[cfg(feature = "tokio")]
    pub async fn limit<T>(&self, check: impl Future<Output = T>) -> Result<T, TimedOut> {
        match tokio::time::timeout_at(self.tokio_deadline, check).await {
            Ok(output) => Ok(output),
            Err(_) => Err(self.timed_out()),
        }
    }

    fn next_pause(&mut self) -> Duration {
        self.first_pauses.next().map_or(self.interval, |millis| Duration::from_millis(*millis))
    }

    fn check_real_time(&self) -> Result<(), TimedOut> {
        if self.start.elapsed() < self.timeout { Ok(()) } else { Err(self.timed_out()) }
    }

    fn timed_out(&self) -> TimedOut {
        TimedOut { description: self.description.to_owned(), timeout: self.timeout }
    }
}

#[track_caller]
#[expect(clippy::panic, reason = "a timeout fails the test")]
fn or_panic<T>(result: Result<T, TimedOut>) -> T {
    match result {
        Ok(output) => output,
        Err(error) => panic!("{error}"),
    }
}

/// Blocks the thread until `condition` returns `true`.
///
/// # Panics
/// If that takes longer than `timeout`.
#[track_caller]
pub fn until_blocking(description: &str, timeout: Duration, mut condition: impl FnMut() -> bool) {
    let mut wait = Wait::new(description, timeout);
    while !condition() {
        or_panic(wait.block());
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
    let mut wait = Wait::new(description, timeout);
    while !condition() {
        or_panic(wait.sleep().await);
    }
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
    let mut wait = Wait::new(description, timeout);
    while !condition()? {
        wait.sleep().await?;
    }
    Ok(())
}

/// Waits like [`until`], for an async condition. The timeout also interrupts a check that hangs.
///
/// # Panics
/// If `condition` does not return `true` within `timeout`.
#[cfg(feature = "tokio")]
pub async fn until_async(description: &str, timeout: Duration, mut condition: impl AsyncFnMut() -> bool) {
    let mut wait = Wait::new(description, timeout);
    while !or_panic(wait.limit(condition()).await) {
        or_panic(wait.sleep().await);
    }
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
    let mut wait = Wait::new(description, timeout);
    while !wait.limit(condition()).await?? {
        wait.sleep().await?;
    }
    Ok(())
}

/// Yields to other tasks until `condition` returns `true`. It sets no timer, so a paused Tokio clock does not advance.
///
/// `timeout` is measured in real time, between checks.
///
/// # Panics
/// If that takes longer than `timeout`.
#[cfg(feature = "tokio")]
pub async fn until_yielding(description: &str, timeout: Duration, mut condition: impl AsyncFnMut() -> bool) {
    let wait = Wait::new(description, timeout);
    while !condition().await {
        or_panic(wait.check_real_time());
        tokio::task::yield_now().await;
    }
}
