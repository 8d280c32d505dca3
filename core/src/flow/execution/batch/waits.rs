//! Detects that the calls of a batch handler wait for each other, as they do behind a rate limit.
//!
//! They then take much longer than calls of their size have taken before. A handler that is always slow is not
//! detected, because it gains from concurrent small batches.
//!
//! Invariant: A handler whose calls don't wait for each other keeps its concurrency.
//! Tested by `slow_handler_that_is_not_throttled_keeps_its_rate`.

use std::collections::VecDeque;
use std::time::Duration;

/// A call has waited if it took this much longer than twice the expected time.
const MIN_WAIT: Duration = Duration::from_millis(100);
const RECENT_CALLS: usize = 16;
/// This many calls must have waited at the same time. Fewer may belong to slow keys.
const CONCURRENT_CALLS: usize = 3;
/// How long a detection lasts, unless calls become quick. Fuller batches shorten the queue, which hides the wait from a
/// process that has never seen an empty queue.
const MEMORY: Duration = Duration::from_secs(60);
/// Polling is unfair, so most calls end long before the slowest. A call beyond this multiple may have a slow key.
const MAX_OVER_MEDIAN: u32 = 8;

/// A successful call. Its times are monotonic, and include its wait for a connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct Call {
    pub(super) began: Duration,
    pub(super) ended: Duration,
    pub(super) messages: usize,
    pub(super) has_one_key: bool,
}

impl Call {
    const fn time(&self) -> Duration {
        self.ended.saturating_sub(self.began)
    }
}

#[derive(Debug, Default)]
pub(super) struct Waits {
    /// The shortest time of a call, and the shortest time per message.
    fastest: Option<(Duration, Duration)>,
    /// The last calls, the newest first, each with whether it has waited.
    recent: VecDeque<(Call, bool)>,
    remembered_until: Duration,
    /// The time that calls can take while they wait, and when that figure is outdated.
    longest: Option<(Duration, Duration)>,
}

impl Waits {
    /// Returns the time that calls can take, if they are waiting for each other.
    pub(super) fn call_time(&self, now: Duration) -> Option<Duration> {
        self.longest.filter(|(_, until)| now < *until).map(|(time, _)| time)
    }

    /// Returns the time that recent calls have taken, whether or not they have waited.
    pub(super) fn usual_time(&self, now: Duration) -> Option<Duration> {
        let calls = self.recent.iter().filter(|(call, _)| now < call.ended + call.time() + MEMORY);
        longest(calls.map(|(call, _)| call.time()).collect())
    }

    pub(super) fn record(&mut self, call: Call) {
        let has_waited = call.time() >= self.expected_time(call).saturating_mul(2) + MIN_WAIT;
        if has_waited && call.has_one_key {
            return;
        }
        self.recent.push_front((call, has_waited));
        self.recent.truncate(RECENT_CALLS);
        let are_waiting = self.are_waiting();
        if are_waiting {
            self.remembered_until = call.ended + MEMORY;
        }
        let slow =
            Vec::from_iter(self.recent.iter().map(|(call, _)| call.time()).filter(|time| *time >= MIN_WAIT));
        let lasts = call.ended < self.remembered_until && slow.len() * 4 > self.recent.len();
        self.longest = longest(slow).filter(|_| are_waiting || lasts).map(|time| (time, call.ended + time));
    }

    /// The two estimates suit a fixed and a proportional cost. Any mixture takes at most twice the larger one.
    fn expected_time(&mut self, call: Call) -> Duration {
        let messages = u32::try_from(call.messages).unwrap_or(u32::MAX).max(1);
        let (fixed, per_message) = self.fastest.unwrap_or((Duration::MAX, Duration::MAX));
        let (fixed, per_message) = (fixed.min(call.time()), per_message.min(call.time() / messages));
        self.fastest = Some((fixed, per_message));
        fixed.max(per_message.saturating_mul(messages))
    }

    fn are_waiting(&self) -> bool {
        let waited = |count| {
            self.recent.iter().take(count).filter(|(_, has_waited)| *has_waited).map(|(call, _)| call)
        };
        let overlap = |count| {
            let running_at = |at| waited(count).filter(|call| call.began < at && at <= call.ended).count();
            waited(count).any(|call| running_at(call.ended) >= CONCURRENT_CALLS)
        };
        // A handler that polls its dependency is lucky now and then, so its last calls may not all have waited.
        overlap(CONCURRENT_CALLS)
            || (waited(RECENT_CALLS).count() * 2 >= RECENT_CALLS && overlap(RECENT_CALLS))
    }
}

/// Returns the longest of `times`, but no outlier.
fn longest(mut times: Vec<Duration>) -> Option<Duration> {
    times.sort_unstable();
    Some(times.get(times.len().saturating_sub(1) / 2)?.saturating_mul(MAX_OVER_MEDIAN).min(*times.last()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MILLI: Duration = Duration::from_millis(1);
    const NOW: Duration = Duration::from_secs(100);

    /// Records calls that end at `now`, each with its messages and milliseconds, and returns the resulting call time.
    fn record(waits: &mut Waits, calls: &[(usize, u32)], has_one_key: bool, now: Duration) -> Option<u128> {
        for &(messages, millis) in calls {
            waits.record(Call { began: now - millis * MILLI, ended: now, messages, has_one_key });
        }
        waits.call_time(now).map(|time| time.as_millis())
    }

    #[test]
    fn slow_calls_have_not_waited_unless_they_were_faster_and_have_several_keys() {
        for (fixed, per_message) in [(2000, 0), (0, 20), (500, 10)] {
            let waits = &mut Waits::default();
            for messages in [2, 100, 100, 100, 10, 10, 10] {
                let call = (messages as usize, fixed + per_message * messages);
                assert_eq!(record(waits, &[call], false, NOW), None);
            }
            assert_eq!(record(waits, &[(100, 5000); CONCURRENT_CALLS], true, NOW), None);
            assert_eq!(record(waits, &[(100, 5000); CONCURRENT_CALLS], false, NOW), Some(5000));
            assert_eq!(waits.call_time(NOW + 5000 * MILLI), None);
        }
    }

    #[test]
    fn wait_outlasts_lucky_calls_but_not_its_cause() {
        let waits = &mut Waits::default();
        assert_eq!(record(waits, &[(50, 800), (100, 10)].repeat(9), false, NOW), Some(800));
        assert_eq!(record(waits, &[(50, 60_000)], false, NOW), Some(6400));
        assert_eq!(record(waits, &[(100, 10); 12], false, NOW), None);
    }

    #[test]
    fn slow_key_whose_calls_follow_each_other_is_no_wait_and_is_forgotten() {
        let (waits, mut now) = (&mut Waits::default(), NOW);
        record(waits, &[(100, 10)], false, now);
        for _ in 0..RECENT_CALLS {
            now += 10_000 * MILLI;
            assert_eq!(record(waits, &[(100, 10_000)], false, now), None);
        }
        assert_eq!((waits.usual_time(now), waits.usual_time(now + 2 * MEMORY)), (Some(10_000 * MILLI), None));
    }

    #[test]
    fn wait_is_remembered_when_the_queue_is_as_short_as_it_ever_was() {
        let waits = &mut Waits::default();
        assert_eq!(record(waits, &[(100, 3000), (5, 7000), (5, 7000), (5, 7000)], false, NOW), Some(7000));
        assert_eq!(record(waits, &[(100, 3000); RECENT_CALLS], false, NOW + MEMORY / 2), Some(3000));
        assert_eq!(record(waits, &[(100, 3000)], false, NOW + MEMORY), None);
    }
}
