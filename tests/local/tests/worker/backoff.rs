//! The arithmetic that all retry and polling loops share.

use std::time::Duration;

use einmal::Backoff;

/// `Backoff` computes in floating point, and timers would round an extra nanosecond up to a millisecond.
#[test]
fn doubling_backoff_is_exact_by_count_and_by_previous_delay() {
    for initial in (1..=1000).map(Duration::from_millis) {
        let backoff = Backoff::doubling(initial, Duration::from_secs(3600));
        let mut delay = Duration::ZERO;
        for failures in 1..30 {
            let expected = (2 * delay).clamp(initial, backoff.max);
            delay = backoff.after(delay);
            assert_eq!((delay, backoff.ceiling(failures)), (expected, expected));
        }
        assert_eq!(backoff.after(Duration::MAX), backoff.max);
    }
}
