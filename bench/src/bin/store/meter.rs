//! What a cell has handled and answered, and what that cost.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use einmal_bench::now;
use einmal_bench::process::{cpu, memory};
use histogram::{AtomicHistogram, Config};
use serde::{Deserialize, Serialize};

use crate::load::{Message, number_in};

/// Sixteen steps for each doubling: a time is told to 6 %.
#[allow(clippy::panic, reason = "when it is compiled")]
const STEPS: Config = match Config::new(4, 64) {
    Ok(steps) => steps,
    Err(_) => panic!("no histogram has these steps"),
};

pub(crate) struct Meter {
    /// One bit an operation.
    seen: Vec<AtomicU64>,
    handled: AtomicU64,
    unique: AtomicU64,
    answered: AtomicU64,
    /// Answers by the nanoseconds from taken to answered.
    times: AtomicHistogram,
    began: Instant,
    cpu: Option<f64>,
}

impl std::fmt::Debug for Meter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Meter").field("answered", &self.answered).finish_non_exhaustive()
    }
}

impl Meter {
    /// For at most `count` operations. The time begins.
    pub(crate) fn begin(count: u64) -> Self {
        let zeros = |len: usize| (0..len).map(|_| AtomicU64::new(0)).collect();
        let words = usize::try_from(count.div_ceil(64)).unwrap_or_default();
        Self {
            seen: zeros(words),
            handled: AtomicU64::new(0),
            unique: AtomicU64::new(0),
            answered: AtomicU64::new(0),
            times: AtomicHistogram::with_config(&STEPS),
            cpu: cpu(),
            began: now(),
        }
    }

    /// What every handler does. An operation that is none of the cell's makes the numbers differ.
    pub(crate) fn handle(&self, id: u128) {
        let number = number_in(id);
        let word = usize::try_from(number / 64).ok().and_then(|word| self.seen.get(word));
        if let Some(word) = word {
            let bit = 1 << (number % 64);
            let was = word.fetch_or(bit, Ordering::Relaxed);
            self.unique.fetch_add(u64::from(was & bit == 0), Ordering::Relaxed);
        }
        self.handled.fetch_add(1, Ordering::Relaxed);
    }

    /// The message can be settled with its broker.
    pub(crate) fn answered(&self, message: &Message) {
        self.answered.fetch_add(1, Ordering::Relaxed);
        let nanos = u64::try_from(message.taken.elapsed().as_nanos()).unwrap_or(u64::MAX);
        // It has room for every number.
        let _ = self.times.increment(nanos);
    }

    /// Ends the time.
    pub(crate) fn end(&self, delivered: u64, to_run: u64) -> Measured {
        let seconds = self.began.elapsed().as_secs_f64();
        let micros = |percent| {
            self.times.load().percentile(percent).ok().flatten().map_or(0.0, |at| at.end() as f64 / 1e3)
        };
        Measured {
            delivered,
            to_run,
            handled: self.handled.load(Ordering::Relaxed),
            unique: self.unique.load(Ordering::Relaxed),
            answered: self.answered.load(Ordering::Relaxed),
            seconds,
            cpu_seconds: cpu().zip(self.cpu).map(|(now, then)| now - then),
            p50_us: micros(50.0),
            p99_us: micros(99.0),
            rss_mib: memory("VmRSS").map(|kib| kib / 1024),
            ..Measured::default()
        }
    }
}

/// What came of a cell.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Measured {
    pub(crate) delivered: u64,
    /// How many different operations these asked to run.
    pub(crate) to_run: u64,
    /// How often the handler ran, and for how many different operations.
    pub(crate) handled: u64,
    pub(crate) unique: u64,
    pub(crate) answered: u64,
    pub(crate) seconds: f64,
    pub(crate) cpu_seconds: Option<f64>,
    pub(crate) p50_us: f64,
    pub(crate) p99_us: f64,
    /// At the end, and beyond what the process had before it made its store.
    pub(crate) rss_mib: Option<u64>,
    pub(crate) rss_growth_mib: Option<u64>,
    /// How long a store took to open that had live keys.
    pub(crate) open_seconds: Option<f64>,
    /// Of the store, at the end and on disk.
    pub(crate) bytes: Option<u64>,
    /// What went wrong, if anything did.
    pub(crate) error: Option<String>,
}

impl Measured {
    pub(crate) fn failed(error: impl ToString) -> Self {
        Self { error: Some(error.to_string()), ..Self::default() }
    }

    /// Why this does not count, if it doesn't.
    pub(crate) fn void(&self) -> Option<String> {
        if let Some(error) = &self.error {
            return Some(error.clone());
        }
        let Self { delivered, to_run, handled, unique, answered, .. } = self;
        let right = handled == unique && unique == to_run && answered == delivered && *delivered > 0;
        (!right).then(|| {
            format!("{handled} handled, {unique} unique of {to_run}; {answered} answered of {delivered}")
        })
    }

    #[allow(clippy::cast_precision_loss, reason = "a rate")]
    pub(crate) fn rate(&self) -> Option<f64> {
        (self.void().is_none() && self.seconds > 0.0).then(|| self.answered as f64 / self.seconds)
    }

    #[allow(clippy::cast_precision_loss, reason = "for people")]
    pub(crate) fn growth_mib(&self) -> Option<f64> {
        Some(self.rss_growth_mib? as f64)
    }

    #[allow(clippy::cast_precision_loss, reason = "a rate")]
    pub(crate) fn cpu_us(&self) -> Option<f64> {
        self.rate().and(self.cpu_seconds).map(|seconds| seconds * 1e6 / self.answered as f64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn right() -> Measured {
        Measured {
            delivered: 10,
            to_run: 8,
            handled: 8,
            unique: 8,
            answered: 10,
            seconds: 2.0,
            ..Measured::default()
        }
    }

    #[test]
    fn a_cell_that_lost_or_repeated_anything_is_void() {
        assert_eq!(right().rate(), Some(5.0));
        let wrong = [
            Measured { handled: 9, ..right() },
            Measured { handled: 7, unique: 7, ..right() },
            Measured { unique: 7, ..right() },
            Measured { answered: 9, ..right() },
            Measured { delivered: 0, answered: 0, to_run: 0, handled: 0, unique: 0, ..right() },
            Measured { error: Some("hung".to_owned()), ..right() },
        ];
        for one in wrong {
            assert!(one.void().is_some() && one.rate().is_none(), "{one:?}");
        }
    }

    #[test]
    fn operations_are_told_apart() {
        let meter = Meter::begin(100);
        [3, 4, 3, 1 << 40].into_iter().for_each(|id| meter.handle(id));
        let measured = meter.end(4, 3);
        assert_eq!((measured.handled, measured.unique), (4, 2));
    }

    #[test]
    fn percentiles_are_near_what_they_should_be() {
        let meter = Meter::begin(0);
        assert_eq!(meter.end(0, 0).p99_us, 0.0);
        (1..=1000).for_each(|micros| meter.times.increment(micros * 1000).unwrap());
        let Measured { p50_us, p99_us, .. } = meter.end(0, 0);
        assert!((500.0..535.0).contains(&p50_us) && (990.0..1060.0).contains(&p99_us), "{p50_us} {p99_us}");
    }
}
