//! Forecasts when a server will reach its `maxmemory`.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// A server that will be full within this time is reported.
const HORIZON: Duration = Duration::from_secs(3 * 3600);
/// The two periods over which growth is measured. It must show in both: the long one ignores a short burst, and the
/// short one ends the report soon after the growth has ended.
const WINDOWS: [Duration; 2] = [Duration::from_secs(600), Duration::from_secs(60)];
/// The shortest history from which a forecast is made.
const MIN_SPAN: Duration = Duration::from_secs(20);
/// Growth below this is ignored, because the buffers of an idle server vary by almost as much.
const NOISE_BYTES: u64 = 512 * 1024;
const NEARLY_FULL_PERCENT: u64 = 95;

/// Recent samples of one server's used memory.
#[derive(Debug, Default)]
pub(super) struct MemoryUse {
    samples: VecDeque<(Instant, u64)>,
    /// The used memory and its limit.
    pub(super) latest: Option<(u64, u64)>,
}

impl MemoryUse {
    /// Records a sample, and returns the problem, if any. A `max` of zero means no limit.
    pub(super) fn sample(&mut self, used: u64, max: u64) -> Option<String> {
        self.latest = Some((used, max));
        let [long, _] = WINDOWS;
        let now = Instant::now();
        while self.samples.get(1).is_some_and(|(at, _)| now - *at >= long) {
            self.samples.pop_front();
        }
        if self.samples.back().is_none_or(|(at, _)| now - *at >= Duration::from_secs(1)) {
            self.samples.push_back((now, used));
        }
        let percent = used.saturating_mul(100).checked_div(max)?;
        if percent >= NEARLY_FULL_PERCENT {
            return Some(format!("uses {percent} % of its `maxmemory`"));
        }
        let minutes =
            self.time_until_full(used, max, now).filter(|left| *left < HORIZON)?.as_secs().div_ceil(60);
        Some(format!(
            "will reach its `maxmemory` in about {minutes} min at the current rate ({percent} % is used)"
        ))
    }

    #[allow(clippy::cast_precision_loss, reason = "it is an estimate")]
    fn time_until_full(&self, used: u64, max: u64, now: Instant) -> Option<Duration> {
        let (first_at, first) = *self.samples.front()?;
        if now - first_at < MIN_SPAN || used.saturating_sub(first) < NOISE_BYTES {
            return None;
        }
        let [long, short] = WINDOWS.map(|window| {
            let start = self.samples.iter().rfind(|(at, _)| now - *at >= window);
            let (at, before) = start.copied().unwrap_or((first_at, first));
            used.saturating_sub(before) as f64 / (now - at).as_secs_f64()
        });
        Duration::try_from_secs_f64(max.saturating_sub(used) as f64 / long.min(short)).ok()
    }
}
