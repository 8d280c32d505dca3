//! Predicts when a store will reach its key limit, from the recent decline of its free capacity.

use std::collections::VecDeque;
use std::time::Duration;

/// A store that will be full within this time is reported.
const HORIZON: Duration = Duration::from_secs(4 * 3600);
/// The period over which the growth rate is measured.
const WINDOW: Duration = Duration::from_secs(600);
/// No warning is returned until the samples cover this period.
const MIN_WINDOW: Duration = Duration::from_secs(60);
const SAMPLE_EVERY: Duration = Duration::from_secs(10);
/// A burst is not reported while this many more of its size still fit.
const BURSTS_IN_RESERVE: u64 = 3;

/// Samples of the time and of the number of keys that still fit.
#[derive(Default)]
pub(super) struct Forecast(VecDeque<(Duration, u64)>);

impl Forecast {
    /// Records a sample, and returns a warning if the store is full or will be soon.
    ///
    /// Only a limit that would be reached within `retention` is reported. After that time the number of keys stops
    /// growing, because keys expire as fast as they are added.
    #[allow(clippy::cast_precision_loss, reason = "it is an estimate")]
    pub(super) fn update(&mut self, now: Duration, keys_left: u64, retention: Duration) -> Option<String> {
        const ADVICE: &str = "raise `max_keys` and `max_keys_per_scope` to the message rate times the retention, or shorten the retention";
        self.0.retain(|(at, _)| now.saturating_sub(*at) <= WINDOW);
        if self.0.back().is_none_or(|(at, _)| now.saturating_sub(*at) >= SAMPLE_EVERY) {
            self.0.push_back((now, keys_left));
        }
        let (first_at, first_left) = *self.0.front()?;
        let elapsed = Some(now.saturating_sub(first_at)).filter(|elapsed| *elapsed >= MIN_WINDOW)?;
        if keys_left == 0 {
            return Some(format!("the store is full and refuses new message IDs; {ADVICE}"));
        }
        let growth = first_left.saturating_sub(keys_left);
        // A burst is no trend, but it matters if a few more of its size would fill the store.
        if !self.is_sustained(keys_left) && growth.saturating_mul(BURSTS_IN_RESERVE) < keys_left {
            return None;
        }
        let rate = growth as f64 / elapsed.as_secs_f64();
        let seconds = keys_left as f64 / rate;
        (seconds < HORIZON.min(retention).as_secs_f64()).then(|| {
            let minutes = (seconds / 60.0).ceil();
            format!(
                "the store will be full in about {minutes} min: it has capacity for {keys_left} more message IDs and grows by \
                 {rate:.1} a second; {ADVICE}"
            )
        })
    }

    /// Returns whether each third of the samples has contributed at least a tenth of the growth.
    fn is_sustained(&self, keys_left: u64) -> bool {
        let [start, second, third] =
            [0, 1, 2].map(|part| self.0.get(self.0.len() * part / 3).map_or(keys_left, |(_, left)| *left));
        let parts = [(start, second), (second, third), (third, keys_left)];
        parts
            .iter()
            .all(|(from, to)| from.saturating_sub(*to) >= start.saturating_sub(keys_left).div_ceil(10))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the first second with a warning, for a store of a million keys that holds `used(second)`.
    fn first_warning(used: impl Fn(u64) -> u64) -> Option<u64> {
        let mut forecast = Forecast::default();
        (0..2_000).find(|at| {
            forecast.update(Duration::from_secs(*at), 1_000_000 - used(*at), Duration::MAX).is_some()
        })
    }

    #[test]
    fn short_burst_is_reported_only_if_a_few_more_would_fill_the_store() {
        for start in [0, 15, 35, 55, 300, 900] {
            let burst = |rate: u64| first_warning(|at| at + rate * at.saturating_sub(start).min(20));
            assert_eq!(burst(5_000), None, "{start}");
            assert!(burst(20_000).is_some(), "{start}");
        }
    }

    #[test]
    fn sustained_growth_is_reported_within_ten_minutes() {
        assert_eq!(first_warning(|at| 100 * at), Some(60));
        assert!(first_warning(|at| 100 * at.saturating_sub(900)).is_some_and(|at| at < 1_500));
        assert!(first_warning(|at| at / 120 * 12_000).is_some_and(|at| at < 600));
    }
}
