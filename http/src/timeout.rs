//! A time limit by the clock that a test can set.

use std::time::Duration;

use einmal::Clock;

/// `None` when `future` takes longer than `limit`.
pub(crate) async fn with_timeout<T>(
    clock: &dyn Clock,
    limit: Duration,
    future: impl Future<Output = T>,
) -> Option<T> {
    // Before `future` is polled: what that takes counts too.
    let end = clock.sleep(limit);
    tokio::select! {
        biased;
        output = future => Some(output),
        () = end => None,
    }
}
