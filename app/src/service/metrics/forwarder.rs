//! A recorder for `metrics` 0.24, into which Einmal records, that forwards to the program's recorder for 0.25.
//!
//! Invariant: The forwarder replaces neither the program's 0.24 recorder nor the one that serves `/metrics`.
//! Tested by `existing_recorder_for_0_24_keeps_the_metrics` and `service_that_serves_metrics_forwards_none`.
//!
//! Invariant: A service serves `/metrics` even if an earlier service has installed the forwarder.
//! Tested by `later_service_serves_metrics_while_forwarding_continues`.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use metrics::{
    Counter, CounterFn, Gauge, GaugeFn, Histogram, HistogramFn, Key, KeyName, Level, Metadata, NoopRecorder,
    Recorder, SharedString, Unit,
};
use metrics_0_25 as next;

/// The recorder of a service that serves `/metrics`, if that service has started after the forwarder was installed.
static SERVED: OnceLock<Box<dyn Recorder + Send + Sync>> = OnceLock::new();

/// Installs the forwarder unless the process has a 0.24 recorder. Returns whether the forwarder is the global recorder.
pub(crate) fn install() -> bool {
    static IS_INSTALLED: OnceLock<bool> = OnceLock::new();
    *IS_INSTALLED.get_or_init(|| {
        let is_installed = metrics::set_global_recorder(Forwarder).is_ok();
        if !is_installed {
            tracing::info!(
                "metrics are not forwarded to `metrics` 0.25, because this process serves `/metrics` or has its own \
                 recorder for 0.24"
            );
        }
        is_installed
    })
}

/// Adds a recorder that could not become the global one. Returns false if the global one is the program's own.
#[cfg(feature = "ops")]
pub(super) fn also_record_into(recorder: impl Recorder + Send + Sync + 'static) -> bool {
    // A global recorder exists, so `install` only reports which it is, after waiting for a concurrent call.
    install() && SERVED.set(Box::new(recorder)).is_ok()
}

fn served() -> &'static dyn Recorder {
    match SERVED.get() {
        Some(recorder) => &**recorder,
        None => &NoopRecorder,
    }
}

/// It looks up the 0.25 recorder on every call, so that the program can install that recorder at any time.
struct Forwarder;

impl Recorder for Forwarder {
    fn describe_counter(&self, name: KeyName, unit: Option<Unit>, text: SharedString) {
        next::with_recorder(|to| to.describe_counter(to_name(&name), to_unit(unit), to_text(&text)));
        served().describe_counter(name, unit, text);
    }

    fn describe_gauge(&self, name: KeyName, unit: Option<Unit>, text: SharedString) {
        next::with_recorder(|to| to.describe_gauge(to_name(&name), to_unit(unit), to_text(&text)));
        served().describe_gauge(name, unit, text);
    }

    fn describe_histogram(&self, name: KeyName, unit: Option<Unit>, text: SharedString) {
        next::with_recorder(|to| to.describe_histogram(to_name(&name), to_unit(unit), to_text(&text)));
        served().describe_histogram(name, unit, text);
    }

    fn register_counter(&self, key: &Key, metadata: &Metadata<'_>) -> Counter {
        let forwarded = with_described(|to| to.register_counter(&to_key(key), &to_metadata(metadata)));
        Counter::from_arc(Arc::new(Handles { forwarded, served: served().register_counter(key, metadata) }))
    }

    fn register_gauge(&self, key: &Key, metadata: &Metadata<'_>) -> Gauge {
        let forwarded = with_described(|to| to.register_gauge(&to_key(key), &to_metadata(metadata)));
        Gauge::from_arc(Arc::new(Handles { forwarded, served: served().register_gauge(key, metadata) }))
    }

    fn register_histogram(&self, key: &Key, metadata: &Metadata<'_>) -> Histogram {
        let forwarded = with_described(|to| to.register_histogram(&to_key(key), &to_metadata(metadata)));
        Histogram::from_arc(Arc::new(Handles {
            forwarded,
            served: served().register_histogram(key, metadata),
        }))
    }
}

/// Calls `register` with the 0.25 recorder, after describing Einmal's metrics to it if it is new.
///
/// `metrics` does not announce that a recorder was installed, but the address of the current recorder then changes.
fn with_described<T>(register: impl FnOnce(&dyn next::Recorder) -> T) -> T {
    static DESCRIBED: AtomicUsize = AtomicUsize::new(0);
    next::with_recorder(|recorder| {
        let address = std::ptr::from_ref(recorder).cast::<()>().addr();
        if DESCRIBED.load(Ordering::Relaxed) != address {
            DESCRIBED.store(address, Ordering::Relaxed);
            super::describe_all();
        }
        register(recorder)
    })
}

fn to_text(text: &str) -> next::SharedString {
    next::SharedString::from(text.to_owned())
}

fn to_name(name: &KeyName) -> next::KeyName {
    next::KeyName::from(name.as_str().to_owned())
}

fn to_unit(unit: Option<Unit>) -> Option<next::Unit> {
    next::Unit::from_string(unit?.as_str())
}

fn to_key(key: &Key) -> next::Key {
    let labels = key.labels().map(|label| next::Label::new(to_text(label.key()), to_text(label.value())));
    next::Key::from_parts(key.name().to_owned(), labels.collect::<Vec<_>>())
}

fn to_metadata<'a>(metadata: &Metadata<'a>) -> next::Metadata<'a> {
    let level = match *metadata.level() {
        Level::TRACE => next::Level::TRACE,
        Level::DEBUG => next::Level::DEBUG,
        Level::WARN => next::Level::WARN,
        Level::ERROR => next::Level::ERROR,
        _ => next::Level::INFO,
    };
    next::Metadata::new(metadata.target(), level, metadata.module_path())
}

/// One series in both recorders.
struct Handles<F, S> {
    forwarded: F,
    served: S,
}

impl CounterFn for Handles<next::Counter, Counter> {
    fn increment(&self, value: u64) {
        self.forwarded.increment(value);
        self.served.increment(value);
    }

    fn absolute(&self, value: u64) {
        self.forwarded.absolute(value);
        self.served.absolute(value);
    }
}

impl GaugeFn for Handles<next::Gauge, Gauge> {
    fn increment(&self, value: f64) {
        self.forwarded.increment(value);
        self.served.increment(value);
    }

    fn decrement(&self, value: f64) {
        self.forwarded.decrement(value);
        self.served.decrement(value);
    }

    fn set(&self, value: f64) {
        self.forwarded.set(value);
        self.served.set(value);
    }
}

impl HistogramFn for Handles<next::Histogram, Histogram> {
    fn record(&self, value: f64) {
        self.forwarded.record(value);
        self.served.record(value);
    }
}
