//! Counts this process's allocations and Einmal's messages.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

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

/// A recorder for three counters. It ignores all other metrics, so that they cost nothing extra.
#[derive(Clone, Default)]
pub(crate) struct Counters {
    pub(crate) received: Arc<AtomicU64>,
    pub(crate) settled: Arc<AtomicU64>,
    pub(crate) single_writes: Arc<AtomicU64>,
}

impl Counters {
    pub(crate) fn install() -> Result<Self> {
        let recorder = Self::default();
        metrics::set_global_recorder(recorder.clone())?;
        Ok(recorder)
    }
}

impl Recorder for Counters {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        Counter::from_arc(Arc::clone(match key.name() {
            einmal::names::RECEIVED => &self.received,
            einmal::names::ANSWERED => &self.settled,
            einmal::names::SINGLE_WRITES => &self.single_writes,
            _ => return Counter::noop(),
        }))
    }

    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::noop()
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}
