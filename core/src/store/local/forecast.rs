//! Predicts when a store will reach its key limit, from the recent decline of its free capacity.

use std::collections::VecDeque;
use std::time::Duration;

/// A store that will be full within this time is reported.
const HORIZON: Duration = Duration::from_secs(4 * 3600);
/// The period over which the growth rate is measured. It is long enough that a short burst causes no lasting warning.
const WINDOW: Duration = Duration::from_secs(600);
/// No warning is returned until the samples cover this period.
const MIN_WINDOW: Duration = Duration::from_secs(60);
const SAMPLE_EVERY: Duration = Duration::from_secs(10);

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
        let rate = first_left.saturating_sub(keys_left) as f64 / elapsed.as_secs_f64();
        let seconds = keys_left as f64 / rate;
        (seconds < HORIZON.min(retention).as_secs_f64()).then(|| {
            let minutes = (seconds / 60.0).ceil();
            format!(
                "the store will be full in about {minutes} min: it has capacity for {keys_left} more message IDs and grows by \
                 {rate:.1} a second; {ADVICE}"
            )
        })
    }
}
