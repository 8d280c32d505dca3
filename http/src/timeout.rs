//! A timeout that uses Einmal's `Clock`, so that tests can control it.

use std::time::Duration;

use einmal::Clock;

/// Returns the output of `future`, or `None` if it takes longer than `limit`.
pub(crate) async fn with_timeout<T>(
    clock: &dyn Clock,
    limit: Duration,
    future: impl Future<Output = T>,
) -> Option<T> {
    // Start the timer before the first poll of `future`, so that the duration of that poll counts too.
    let end = clock.sleep(limit);
    tokio::select! {
        biased;
        output = future => Some(output),
        () = end => None,
    }
}
