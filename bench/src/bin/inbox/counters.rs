//! Counts this process's allocations and Einmal's single writes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::Result;
use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};

#[cfg(feature = "allocations")]
#[global_allocator]
static ALLOCATOR: &stats_alloc::StatsAlloc<std::alloc::System> = &stats_alloc::INSTRUMENTED_SYSTEM;

/// Returns the number of allocations and reallocations so far, without those of librdkafka.
#[cfg(feature = "allocations")]
pub(crate) fn allocations() -> Option<usize> {
    let stats = ALLOCATOR.stats();
    Some(stats.allocations + stats.reallocations)
}

#[cfg(not(feature = "allocations"))]
pub(crate) const fn allocations() -> Option<usize> {
    None
}

/// A recorder for the counter of single writes. It ignores all other metrics, so that they cost nothing extra.
#[derive(Clone, Default)]
pub(crate) struct SingleWrites(Arc<AtomicU64>);

impl SingleWrites {
    pub(crate) fn install() -> Result<Self> {
        let recorder = Self::default();
        metrics::set_global_recorder(recorder.clone())?;
        Ok(recorder)
    }

    /// Returns the count, and resets it.
    pub(crate) fn take(&self) -> u64 {
        self.0.swap(0, Ordering::Relaxed)
    }
}

impl Recorder for SingleWrites {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        if key.name() == einmal::names::SINGLE_WRITES {
            Counter::from_arc(Arc::clone(&self.0))
        } else {
            Counter::noop()
        }
    }

    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::noop()
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}
