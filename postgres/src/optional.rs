//! The store's recurring [advisory] calls, which a hosted service may refuse.
//!
//! A call that hangs occupies one of the store's connections, and each refusal is a line in the server's log. So a call
//! that keeps failing is tried again only after as long as it has been failing, up to ten minutes.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use einmal::__private::advisory;
use futures_util::TryFutureExt;
use tokio::time::Instant;

use crate::error::CallError;

/// How long advisory calls may delay a start or a purge. It is half of the time that `einmal` allows for a purge.
pub(crate) const TIME_LIMIT: Duration = Duration::from_secs(5);
const MAX_PAUSE: Duration = Duration::from_secs(600);

/// The calls that failed when they were last tried.
#[derive(Debug, Default)]
pub(crate) struct OptionalCalls(Mutex<HashMap<&'static str, Failing>>);

#[derive(Debug)]
struct Failing {
    since: Instant,
    retry_at: Instant,
}

impl OptionalCalls {
    fn failing(&self) -> MutexGuard<'_, HashMap<&'static str, Failing>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the result of `call`, unless it is paused, fails, or has not finished by `deadline`.
    pub(crate) async fn run<T>(
        &self,
        check: &'static str,
        deadline: Instant,
        call: impl Future<Output = Result<T, CallError>>,
    ) -> Option<T> {
        let began = Instant::now();
        if began >= deadline || self.failing().get(check).is_some_and(|failing| began < failing.retry_at) {
            return None;
        }
        let result = advisory(check, deadline - began, Box::pin(call).map_err(|failure| failure.error)).await;
        let mut failing = self.failing();
        let now = Instant::now();
        let since = failing.remove(check).map_or(began, |failing| failing.since);
        if result.is_err() {
            failing.insert(check, Failing { since, retry_at: now + MAX_PAUSE.min(now - since) });
        }
        result.ok()
    }

    /// Ends all pauses. After an outage, the checks must not wait to report what it has changed.
    pub(crate) fn resume(&self) {
        self.failing().clear();
    }
}
