//! Metrics with precomputed keys, for values that are updated for every message. The macros of the `metrics` crate
//! would build and hash the key on each call.

use std::sync::Arc;
use std::time::Duration;

use metrics::{Key, Label, Level, Metadata, with_recorder};

static METADATA: Metadata<'static> = Metadata::new(module_path!(), Level::INFO, Some(module_path!()));

/// A counter or histogram. It caches its key but not its handle, so that a recorder can be installed at any time.
#[derive(Debug)]
pub(crate) struct Metric(Key);

impl Metric {
    pub(crate) fn new(name: &'static str, scope: &Arc<str>) -> Self {
        Self::labelled(name, "scope", Arc::clone(scope))
    }

    pub(crate) fn labelled(name: &'static str, label: &'static str, value: Arc<str>) -> Self {
        Self(Key::from_parts(name, vec![Label::new(label, value)]))
    }

    /// Adds another label.
    pub(crate) fn with(self, label: &'static str, value: &'static str) -> Self {
        Self(self.0.with_extra_labels(vec![Label::new(label, value)]))
    }

    pub(crate) fn add(&self, count: u64) {
        with_recorder(|recorder| recorder.register_counter(&self.0, &METADATA)).increment(count);
    }

    pub(crate) fn record(&self, time: Duration) {
        with_recorder(|recorder| recorder.register_histogram(&self.0, &METADATA)).record(time.as_secs_f64());
    }
}
