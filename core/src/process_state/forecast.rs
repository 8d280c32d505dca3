//! Predicts when a store will reach a limit, from its growth in the last minutes.

use std::collections::VecDeque;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::projection::{RAISE_BYTES, RAISE_KEYS};
use crate::store::Stats;

/// A store that will be full within this time is reported.
const HORIZON: Duration = Duration::from_secs(4 * 3600);
/// The period over which the growth rate is measured.
pub(super) const PERIOD: Duration = Duration::from_secs(600);
/// Until the samples cover this period, only the rates of the previous process cause a warning.
const MIN_WINDOW: Duration = Duration::from_secs(60);
const SAMPLE_EVERY: Duration = Duration::from_secs(10);
/// A burst is not reported while this many more of its size still fit.
const BURSTS_IN_RESERVE: u64 = 3;

const OR_EXPIRE: &str = "or remove old IDs with `einmal expire`";

#[derive(Default)]
pub(super) struct Forecast {
    keys: Trend,
    bytes: Trend,
}

/// The growth per second on which a warning rests. It is stored, so that a restart does not interrupt the warning.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct Rates {
    keys: Option<f64>,
    bytes: Option<f64>,
}

impl Forecast {
    pub(super) const fn rates(&self) -> Rates {
        Rates { keys: self.keys.warned_rate, bytes: self.bytes.warned_rate }
    }

    /// Continues with the `rates` of the previous process. The limits are the current ones, so raising them helps.
    pub(super) const fn resume(&mut self, rates: Rates) {
        self.keys.warned_rate = rates.keys;
        self.bytes.warned_rate = rates.bytes;
    }

    /// Records a sample, and returns a warning if the store is full or will be soon.
    ///
    /// Only a limit that would be reached within `retention` is reported. After that time the number of keys stops
    /// growing, because keys expire as fast as they are added.
    pub(super) fn update(&mut self, now: Duration, stats: &Stats, retention: Duration) -> Option<String> {
        let by_keys = stats.keys_left.and_then(|left| {
            let (minutes, rate) = self.keys.update(now, u64::MAX - left, left, retention)?;
            Some(match left {
                0 => format!("the store is full and refuses new message IDs; {RAISE_KEYS}, {OR_EXPIRE}"),
                _ => format!(
                    "the store will be full in about {minutes} min: it has capacity for {left} more message IDs and \
                     grows by {rate:.1} a second; {RAISE_KEYS}, {OR_EXPIRE}"
                ),
            })
        });
        // A store that has no bytes left reports that itself.
        let by_bytes = stats.bytes_on_disk.zip(stats.bytes_left).and_then(|(on_disk, left)| {
            let used = stats.bytes_used.unwrap_or(on_disk);
            let (minutes, _) = self.bytes.update(now, used, left, retention).filter(|_| left > 0)?;
            Some(format!(
                "the store will be full in about {minutes} min: it has {} MiB left; {RAISE_BYTES}, {OR_EXPIRE}",
                left >> 20
            ))
        });
        by_keys.or(by_bytes)
    }
}

#[derive(Default)]
struct Trend {
    /// The time, and how much of a resource was used.
    samples: VecDeque<(Duration, u64)>,
    /// The growth per second, if the last update has returned a warning.
    warned_rate: Option<f64>,
}

impl Trend {
    /// Records a sample. If nothing will be `left` soon, returns the minutes until then and the growth per second.
    #[allow(clippy::cast_precision_loss, reason = "it is an estimate")]
    fn update(&mut self, now: Duration, used: u64, left: u64, retention: Duration) -> Option<(f64, f64)> {
        if self.samples.back().is_some_and(|(at, _)| now.saturating_sub(*at) > PERIOD) {
            // The rate is as outdated as the samples.
            self.warned_rate = None;
        }
        self.samples.retain(|(at, _)| now.saturating_sub(*at) <= PERIOD);
        if self.samples.back().is_none_or(|(at, _)| now.saturating_sub(*at) >= SAMPLE_EVERY) {
            self.samples.push_back((now, used));
        }
        let earlier_rate = self.warned_rate.take();
        let (first_at, first_used) = *self.samples.front()?;
        let elapsed = now.saturating_sub(first_at);
        let growth = used.saturating_sub(first_used);
        let rate = if elapsed < MIN_WINDOW {
            earlier_rate?
        } else if self.is_sustained(used) || growth.saturating_mul(BURSTS_IN_RESERVE) >= left {
            growth as f64 / elapsed.as_secs_f64()
        } else {
            // A burst is no trend, and matters only if a few more of its size would fill the store.
            return None;
        };
        let seconds = if left == 0 { 0.0 } else { left as f64 / rate };
        self.warned_rate = (seconds < HORIZON.min(retention).as_secs_f64() || left == 0).then_some(rate);
        self.warned_rate.map(|rate| ((seconds / 60.0).ceil(), rate))
    }

    /// Returns whether each third of the samples has contributed at least a tenth of the growth.
    fn is_sustained(&self, used: u64) -> bool {
        let [start, second, third] = [0, 1, 2]
            .map(|part| self.samples.get(self.samples.len() * part / 3).map_or(used, |(_, used)| *used));
        let parts = [(start, second), (second, third), (third, used)];
        parts.iter().all(|(from, to)| to.saturating_sub(*from) >= used.saturating_sub(start).div_ceil(10))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the first second with a warning, for a store of a million keys that holds `used(second)`.
    fn first_warning(used: impl Fn(u64) -> u64) -> Option<u64> {
        let mut trend = Trend::default();
        (0..2_000).find(|at| {
            trend.update(Duration::from_secs(*at), used(*at), 1_000_000 - used(*at), Duration::MAX).is_some()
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
