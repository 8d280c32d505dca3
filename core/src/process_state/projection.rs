//! Projects the size at which a store levels off: the sum of each scope's rate times its retention.

#![allow(
    clippy::cast_precision_loss,
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "these are estimates, and the casts saturate"
)]

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::check::Finding;
use crate::clock::Timestamp;
use crate::store::Stats;

pub(super) const STEP: Duration = Duration::from_secs(300);
const STEPS_PER_HOUR: u64 = 12;
const STEPS_PER_DAY: u64 = 24 * STEPS_PER_HOUR;
pub(super) const HISTORY_DAYS: u64 = 7;
/// A load is usual if this many days of the history had it. One burst can fall on two.
const USUAL_DAYS: usize = 3;
/// The share of the capacity that the suggested retention fills.
const SUGGESTED_FILL: f64 = 0.8;
/// With fewer IDs, a store's size says little about the size of an ID.
const MIN_IDS_FOR_BYTES: u64 = 5_000;
/// Slower growth means that the store is reusing free space.
const MIN_BYTES_PER_ID: f64 = 32.0;
/// Up to this much of an embedded store may be logs, which stop growing.
const LOG_BYTES: u64 = 512 << 20;

pub(super) const RAISE_KEYS: &str = "raise `max_keys` and `max_keys_per_scope`";
pub(super) const RAISE_BYTES: &str =
    "give the store more space (`max_bytes` and the volume, or Redis's `maxmemory`)";

/// Returns the number of the step that was current `ago` before `time`.
pub(super) const fn step_at(time: Timestamp, ago: Duration) -> u64 {
    time.since(Timestamp::MIN).saturating_sub(ago).as_secs() / STEP.as_secs()
}

/// The new IDs of one scope, by step.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Series {
    pub(super) retention_seconds: u64,
    pub(super) ids: BTreeMap<u64, u64>,
}

impl Series {
    /// Estimates the lasting rate per second from the steps before `end`.
    ///
    /// It is the mean of the last period, which grows from ten minutes to a day. Load counts only if the period before
    /// had it too, as with a nightly batch, or if it has lasted for most of the period. So a backlog does not count.
    fn rate(&self, end: u64) -> Option<f64> {
        // The first step is incomplete.
        let observed = end.checked_sub(self.ids.keys().next()?.saturating_add(1))?;
        let period = Some((observed / 2).min(STEPS_PER_DAY)).filter(|steps| *steps >= 2)?;
        let counts =
            |end: u64, steps: u64| (end - steps..end).map(|step| self.ids.get(&step).map_or(0, |ids| *ids));
        let mean = |end, steps| counts(end, steps).map(|ids| ids as f64).sum::<f64>() / steps as f64;
        let mut sorted: Vec<_> = counts(end, period).collect();
        sorted.sort_unstable();
        let median = *sorted.get((sorted.len() - 1) / 2)? as f64;
        let mut per_step = mean(end, period).min(mean(end - period, period).max(median));
        if observed < STEPS_PER_DAY {
            // A new consumer often starts with a backlog of hours.
            per_step = per_step.min(mean(end, period.min(STEPS_PER_HOUR)));
        }
        Some(per_step / STEP.as_secs_f64())
    }

    /// Returns the mean rate per second of the day before the step `end`.
    fn rate_of_day(&self, end: u64) -> f64 {
        self.ids.range(end.saturating_sub(STEPS_PER_DAY)..end).map(|(_, ids)| *ids as f64).sum::<f64>()
            / 86_400.0
    }
}

/// Returns each scope's rate and retention: the recent rates, or those of a usual day if it was busier, as on a weekend.
///
/// All scopes use the same day, so a renamed scope does not count twice.
fn lasting_rates(scopes: &[&Series], end: u64) -> Vec<(f64, u64)> {
    let ids =
        |rates: &[(f64, u64)]| rates.iter().map(|(rate, retention)| rate * *retention as f64).sum::<f64>();
    let recent: Vec<_> =
        scopes.iter().filter_map(|scope| Some((scope.rate(end)?, scope.retention_seconds))).collect();
    let mut days: Vec<Vec<_>> = (0..HISTORY_DAYS)
        .map(|ago| end.saturating_sub(ago * STEPS_PER_DAY))
        .map(|end| scopes.iter().map(|scope| (scope.rate_of_day(end), scope.retention_seconds)).collect())
        .collect();
    days.sort_by(|a, b| ids(b).total_cmp(&ids(a)));
    days.into_iter().nth(USUAL_DAYS - 1).filter(|usual| ids(usual) > ids(&recent)).unwrap_or(recent)
}

/// A store's size and limits at one moment.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Usage {
    keys: u64,
    key_capacity: Option<u64>,
    bytes: Option<u64>,
    bytes_left: Option<u64>,
}

impl Usage {
    pub(super) fn new(stats: &Stats) -> Self {
        let capacity = stats.key_capacity.or(stats.keys_left.map(|left| left.saturating_add(stats.keys)));
        Self {
            keys: stats.keys,
            // Stores express "no limit" as a huge one.
            key_capacity: capacity.filter(|keys| *keys < 1 << 60),
            bytes: stats.bytes_used.or(stats.bytes_on_disk),
            bytes_left: stats.bytes_left,
        }
    }

    pub(super) fn is_full(self) -> bool {
        self.bytes_left == Some(0) || self.key_capacity.is_some_and(|capacity| self.keys >= capacity)
    }

    /// Estimates what one more ID takes. The growth since `earlier` leaves out other data that was already there.
    pub(super) fn bytes_per_id(self, earlier: Self, store: &str) -> Option<f64> {
        let per_id = |bytes: u64, ids: u64| (ids >= MIN_IDS_FOR_BYTES).then(|| bytes as f64 / ids as f64);
        let bytes = self.bytes?;
        let mean = per_id(bytes, self.keys)?;
        let growth = per_id(bytes.saturating_sub(earlier.bytes?), self.keys.saturating_sub(earlier.keys));
        let measured =
            growth.filter(|growth| *growth >= MIN_BYTES_PER_ID).map_or(mean, |growth| growth.min(mean));
        let (typical, measured) = match store {
            "fjall" => (150.0, measured),
            // sled's file takes more per ID once IDs expire than while it grows.
            "sled" => (750.0, measured.max(750.0)),
            _ => return Some(measured),
        };
        let logs = LOG_BYTES.min(bytes.saturating_add(self.bytes_left.unwrap_or(u64::MAX)) / 4);
        Some(measured.min(per_id(bytes.saturating_sub(logs), self.keys)?.max(typical)))
    }
}

/// The size at which a store levels off if its recent rate of new IDs lasts. All figures are estimates.
///
/// The rate is the mean of a period that grows to one day. A burst counts only if it recurs or lasts for most of that
/// period, so a long backlog at the first start inflates the projection until an hour after it ends. The third busiest
/// of the last seven days counts if it had more, so a weekend does not lower the projection, and a lasting drop takes
/// five days to show.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Projection {
    /// The rate of new IDs, in all scopes and processes.
    pub ids_per_second: f64,
    /// The number of IDs at which they expire as fast as they arrive.
    pub ids: u64,
    /// The store's size with that many IDs, or `None` if it is not known.
    pub bytes: Option<u64>,
    /// How many IDs fit, or `None` if the store knows no limit.
    pub capacity: Option<u64>,
    /// Whether disk space or memory limits the capacity, rather than a number of keys.
    pub is_limited_by_bytes: bool,
    /// The earliest time from now at which the store is full, or `None` if the IDs fit.
    pub full_in_seconds: Option<u64>,
    /// The longest retention that leaves a fifth of the capacity free, or `None` if the IDs fit.
    pub fitting_retention_seconds: Option<u64>,
}

impl Projection {
    pub(super) fn new<'a>(
        scopes: impl Iterator<Item = &'a Series>,
        end: u64,
        usage: Usage,
        bytes_per_id: Option<f64>,
    ) -> Option<Self> {
        let rates = lasting_rates(&scopes.collect::<Vec<_>>(), end);
        let ids_per_second =
            Some(rates.iter().map(|(rate, _)| rate).sum::<f64>()).filter(|rate| *rate > 0.0)?;
        let ids_within = |max: u64| -> f64 {
            rates.iter().map(|(rate, retention)| rate * max.min(*retention) as f64).sum()
        };
        let ids = ids_within(u64::MAX);
        let keys = usage.keys as f64;
        let by_bytes =
            usage.bytes_left.zip(bytes_per_id).map(|(left, each)| (keys + left as f64 / each) as u64);
        let capacity = usage.key_capacity.into_iter().chain(by_bytes).min();
        let exceeded = capacity.map(|capacity| capacity as f64).filter(|capacity| ids > *capacity);
        // The longest time in which no more than `max` IDs accumulate, found bit by bit.
        let time_for = |max: f64| {
            (0..40).rev().fold(
                0,
                |time, bit| if ids_within(time | (1 << bit)) <= max { time | (1 << bit) } else { time },
            )
        };
        Some(Self {
            ids_per_second,
            ids: ids.round() as u64,
            bytes: usage
                .bytes
                .zip(bytes_per_id)
                .map(|(bytes, each)| (bytes as f64 + (ids - keys) * each) as u64),
            capacity,
            is_limited_by_bytes: by_bytes.is_some() && capacity == by_bytes,
            full_in_seconds: exceeded.map(|capacity| time_for(capacity - keys)),
            fitting_retention_seconds: exceeded.map(|capacity| time_for(capacity * SUGGESTED_FILL)),
        })
    }

    /// Returns whether the projected IDs are within the store's known limits.
    #[must_use]
    pub const fn fits(&self) -> bool {
        self.full_in_seconds.is_none()
    }

    /// Describes the projection. If the IDs don't fit, it is a warning that says what to do.
    pub fn finding(&self) -> Finding {
        let found = format!("the store is heading for {self}");
        let Some((full_in, retention)) = self.full_in_seconds.zip(self.fitting_retention_seconds) else {
            return Finding::passed("projection", found);
        };
        let raise = if self.is_limited_by_bytes { RAISE_BYTES } else { RAISE_KEYS };
        let fix = format!(
            "{raise}, or use a retention of at most {} and remove older IDs with `einmal expire`",
            rounded_down(retention)
        );
        Finding::warning(
            "projection",
            format!("{found}, so it can be full in {}", rounded_down(full_in)),
            fix,
        )
    }
}

impl fmt::Display for Projection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} message IDs", approximate(self.ids))?;
        match self.bytes {
            Some(bytes) if bytes >= 1 << 30 => write!(f, " ({:.1} GiB)", bytes as f64 / f64::from(1 << 30))?,
            Some(bytes) => write!(f, " ({} MiB)", bytes.div_ceil(1 << 20))?,
            None => {}
        }
        let digits = if self.ids_per_second < 1.0 { 3 } else { 1 };
        write!(f, " at {:.digits$} a second", self.ids_per_second)?;
        self.capacity.map_or(Ok(()), |capacity| write!(f, ", with capacity for {}", approximate(capacity)))
    }
}

fn approximate(count: u64) -> String {
    match count {
        0..1_000_000 => count.to_string(),
        1_000_000..1_000_000_000 => format!("{:.1} million", count as f64 / 1e6),
        _ => format!("{:.1} billion", count as f64 / 1e9),
    }
}

fn rounded_down(seconds: u64) -> String {
    let units = [(86_400, "days"), (3_600, "hours"), (60, "minutes")];
    let (size, unit) = units.into_iter().find(|(size, _)| seconds >= 3 * size).unwrap_or((1, "seconds"));
    format!("{} {unit}", seconds / size)
}
