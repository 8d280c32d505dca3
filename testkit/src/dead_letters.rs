//! An in-memory dead-letter queue for tests.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use async_trait::async_trait;
use einmal::{DeadLetter, DeadLetterError, DeadLetters};

/// A dead-letter queue that records dead letters in memory, and that can be made to fail or hang.
///
/// Clones share their state, so give one clone to the code under test and keep another for assertions.
///
/// ```
/// use einmal::{Scope, Settings};
/// use einmal_testkit::MemoryDeadLetters;
///
/// let dead_letters = MemoryDeadLetters::new();
/// let settings = Settings::new(Scope::new("orders")?).dead_letters(dead_letters.clone());
/// // Run a handler with these settings, and then check which messages were dead-lettered.
/// assert!(dead_letters.published().is_empty());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, Default)]
pub struct MemoryDeadLetters(Arc<Mutex<QueueState>>);

#[derive(Debug, Default)]
struct QueueState {
    published: Vec<DeadLetter>,
    attempts: usize,
    failures_left: usize,
    hang_before_publish: bool,
    hang_after_publish: bool,
}

impl MemoryDeadLetters {
    /// Creates an empty queue that confirms every dead letter.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the recorded dead letters in the order of their arrival, including duplicates.
    #[must_use]
    pub fn published(&self) -> Vec<DeadLetter> {
        self.lock().published.clone()
    }

    /// Returns how often [`publish`](DeadLetters::publish) was called, including calls that failed or hang.
    #[must_use]
    pub fn attempts(&self) -> usize {
        self.lock().attempts
    }

    /// Makes the next `count` calls fail without recording their dead letter. Zero ends the failures.
    pub fn fail_next(&self, count: usize) {
        self.lock().failures_left = count;
    }

    /// Sets whether new calls hang without recording their dead letter. A call that hangs never returns.
    pub fn hang_before_publish(&self, hang: bool) {
        self.lock().hang_before_publish = hang;
    }

    /// Sets whether new calls record their dead letter and then hang, as if the broker's confirmation were lost.
    pub fn hang_after_publish(&self, hang: bool) {
        self.lock().hang_after_publish = hang;
    }

    fn lock(&self) -> MutexGuard<'_, QueueState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[async_trait]
impl DeadLetters for MemoryDeadLetters {
    async fn publish(&self, dead_letter: DeadLetter) -> Result<(), DeadLetterError> {
        let hang = {
            let mut state = self.lock();
            state.attempts += 1;
            if state.hang_before_publish {
                true
            } else if state.failures_left > 0 {
                state.failures_left -= 1;
                return Err(DeadLetterError::new("the dead-letter queue is unavailable"));
            } else {
                state.published.push(dead_letter);
                state.hang_after_publish
            }
        };
        if hang {
            std::future::pending::<()>().await;
        }
        Ok(())
    }
}
