//! A value that is made when it is needed, by one caller at a time. While its server is away, all others are told so at once.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use super::trouble::{Cause, Trouble};

/// For so long a failure is the answer.
const REMEMBERED: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) struct Cached<T> {
    /// The last one, and whether it is still good.
    value: Mutex<(Option<Arc<T>>, bool)>,
    failed: tokio::sync::Mutex<Option<(Instant, Trouble)>>,
}

impl<T> Default for Cached<T> {
    fn default() -> Self {
        Self { value: Mutex::new((None, false)), failed: tokio::sync::Mutex::default() }
    }
}

impl<T> Cached<T> {
    pub(super) fn of(value: T) -> Self {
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

    /// Unless another has taken its place already.
    pub(super) fn forget(&self, value: &Arc<T>) {
        let (last, is_good) = &mut *self.lock();
        *is_good &= !last.as_ref().is_some_and(|last| Arc::ptr_eq(last, value));
    }

    /// Without waiting, if there is one.
    pub(super) fn good(&self, is_usable: impl Fn(&T) -> bool) -> Option<Arc<T>> {
        let (last, is_good) = &*self.lock();
        last.as_ref().filter(|last| *is_good && is_usable(last)).cloned()
    }

    /// `make` is given the last one.
    pub(super) async fn get<F: Future<Output = Result<T, Trouble>>>(
        &self,
        is_usable: impl Fn(&T) -> bool,
        make: impl FnOnce(Option<Arc<T>>) -> F,
    ) -> Result<Arc<T>, Trouble> {
        if let Some(value) = self.good(&is_usable) {
            return Ok(value);
        }
        let mut failed = self.failed.lock().await;
        match (self.good(&is_usable), &*failed) {
            (Some(value), _) => return Ok(value),
            (None, Some((at, trouble))) if at.elapsed() < REMEMBERED => {
                return Err(Trouble { is_remembered: true, ..trouble.clone() });
            }
            _ => {}
        }
        let last = self.lock().0.clone();
        let made = Box::pin(make(last)).await;
        // A slot that has moved says nothing against the server.
        let lasting = made.as_ref().err().filter(|trouble| trouble.cause != Cause::Moved);
        *failed = lasting.map(|trouble| (Instant::now(), trouble.clone()));
        Ok(self.set(made?))
    }
}
