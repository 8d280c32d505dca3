//! The histogram of this process's latencies. Its size is fixed, so that it does not show in the memory figures.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Each bucket's upper bound is 4.4% above the previous one. The first is a microsecond, and the last over an hour.
const BUCKETS_PER_DOUBLING: f64 = 16.0;
static COUNTS: [AtomicU64; 512] = [const { AtomicU64::new(0) }; 512];

pub(crate) fn record(latency: Duration, messages: u64) {
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the cast saturates")]
    let bucket = ((latency.as_secs_f64() * 1e6).log2() * BUCKETS_PER_DOUBLING).ceil() as usize;
    if let Some(count) = COUNTS.get(bucket).or(COUNTS.last()) {
        count.fetch_add(messages, Relaxed);
    }
}

pub(crate) fn counts() -> Vec<u64> {
    COUNTS.iter().map(|count| count.load(Relaxed)).collect()
}

/// Returns a quantile, in milliseconds, of what was recorded between two calls of [`counts`], or NaN if nothing was.
pub(crate) fn quantile(before: &[u64], after: &[u64], share: f64) -> f64 {
    let counts = || after.iter().zip(before).map(|(after, before)| after - before);
    let (wanted, mut seen) = ((counts().sum::<u64>() as f64 * share).max(1.0), 0);
    let bucket = counts().position(|count| {
        seen += count;
        seen as f64 >= wanted
    });
    bucket.map_or(f64::NAN, |bucket| (bucket as f64 / BUCKETS_PER_DOUBLING).exp2() / 1e3)
}
