//! A lazily created value, such as a connection, that only one caller creates at a time. A failure is cached briefly,
//! so that other callers fail immediately while the server is unavailable.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use super::error::{CallError, Cause};

/// How long a failure is cached.
const FAILURE_TTL: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) struct Cached<T> {
    /// The last value, and whether it is still valid.
    value: Mutex<(Option<Arc<T>>, bool)>,
    /// The time and error of the last failure. The lock is held by the caller that is creating the value.
    failed: tokio::sync::Mutex<Option<(Instant, CallError)>>,
}

impl<T> Default for Cached<T> {
    fn default() -> Self {
        Self { value: Mutex::new((None, false)), failed: tokio::sync::Mutex::default() }
    }
}

impl<T> Cached<T> {
    pub(super) fn new(value: T) -> Self {
        let cached = Self::default();
        cached.set(value);
        cached
    }

    fn lock(&self) -> MutexGuard<'_, (Option<Arc<T>>, bool)> {
        self.value.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn set(&self, value: T) -> Arc<T> {
        let value = Arc::new(value);
        *self.lock() = (Some(Arc::clone(&value)), true);
        value
    }

    /// Invalidates `value`, unless it has already been replaced.
    pub(super) fn forget(&self, value: &Arc<T>) {
        let (last, is_valid) = &mut *self.lock();
        *is_valid &= !last.as_ref().is_some_and(|last| Arc::ptr_eq(last, value));
    }

    /// Returns the value if it is valid and usable, without waiting.
    pub(super) fn cached(&self, is_usable: impl Fn(&T) -> bool) -> Option<Arc<T>> {
        let (last, is_valid) = &*self.lock();
        last.as_ref().filter(|last| *is_valid && is_usable(last)).cloned()
    }

    /// Returns the value, creating it if necessary. `make` receives the previous value.
    pub(super) async fn get<F: Future<Output = Result<T, CallError>>>(
        &self,
        is_usable: impl Fn(&T) -> bool,
        make: impl FnOnce(Option<Arc<T>>) -> F,
    ) -> Result<Arc<T>, CallError> {
        if let Some(value) = self.cached(&is_usable) {
            return Ok(value);
        }
        let mut failed = self.failed.lock().await;
        match (self.cached(&is_usable), &*failed) {
            (Some(value), _) => return Ok(value),
            (None, Some((at, failure))) if at.elapsed() < FAILURE_TTL => {
                return Err(CallError { is_cached: true, ..failure.clone() });
            }
            _ => {}
        }
        let last = self.lock().0.clone();
        let made = Box::pin(make(last)).await;
        // A moved slot does not mean that the server is unavailable, so that error is not cached.
        let lasting = made.as_ref().err().filter(|failure| failure.cause != Cause::Moved);
        *failed = lasting.map(|failure| (Instant::now(), failure.clone()));
        Ok(self.set(made?))
    }
}
