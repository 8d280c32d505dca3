//! Code that the benchmarks share: statistics, resource usage, a message tracker, and Kafka and PostgreSQL set-up.
//!
//! The benchmarks are the programs in `src/bin`. `cargo xtask bench --help` lists them, and `docs/reference/performance.md`
//! has their results.

pub mod figures;
#[cfg(feature = "kafka")]
pub mod kafka;
pub mod level;
#[cfg(feature = "postgres")]
pub mod network;
#[cfg(feature = "postgres")]
pub mod postgres;
pub mod process;
pub mod tracker;

use std::path::{Path, PathBuf};
use std::time::Instant;

/// The median and the range of a set of measurements.
#[derive(Clone, Copy, Debug)]
pub struct Spread {
    /// The middle value. For an even number of values, it is the higher of the two middle values.
    pub median: f64,
    /// The minimum.
    pub lowest: f64,
    /// The maximum.
    pub highest: f64,
}

impl Spread {
    /// Returns the spread of `values`, or `None` if there are no values.
    #[must_use]
    pub fn new(values: impl IntoIterator<Item = f64>) -> Option<Self> {
        let mut values: Vec<f64> = values.into_iter().collect();
        values.sort_by(f64::total_cmp);
        let (lowest, highest) = (*values.first()?, *values.last()?);
        Some(Self { median: *values.get(values.len() / 2)?, lowest, highest })
    }
}

/// Formats the spread of `values` as `median [lowest to highest]`, with `digits` decimal places.
#[must_use]
pub fn format_spread(values: impl IntoIterator<Item = f64>, digits: usize) -> String {
    Spread::new(values).map_or_else(String::new, |Spread { median, lowest, highest }| {
        format!("{median:.digits$} [{lowest:.digits$} to {highest:.digits$}]")
    })
}

/// Returns a count per second.
#[must_use]
pub fn rate(count: u64, seconds: f64) -> f64 {
    count as f64 / seconds
}

/// Returns the microseconds per message, if `count` messages took `seconds` in total.
#[must_use]
pub fn micros_per_message(count: u64, seconds: f64) -> f64 {
    seconds * 1e6 / count as f64
}

/// Formats 128 bits as a UUID.
#[must_use]
pub fn uuid(bits: u128) -> String {
    let part = |shift: u32, width: u32| (bits >> shift) & ((1_u128 << width) - 1);
    format!(
        "{:08x}-{:04x}-{:04x}-{:04x}-{:012x}",
        part(96, 32),
        part(80, 16),
        part(64, 16),
        part(48, 16),
        part(0, 48)
    )
}

/// Returns the current time.
#[must_use]
#[allow(clippy::disallowed_methods, reason = "a benchmark measures real time")]
pub fn now() -> Instant {
    Instant::now()
}

/// Returns the default directory for stores. It is below the target directory because the temporary directory may
/// be a RAM disk, where an fsync costs nothing.
#[must_use]
pub fn scratch_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/bench")
}
