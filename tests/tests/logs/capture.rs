//! Captures everything that this process logs, so that tests can search it.

use std::io::Write;
use std::sync::Once;

use einmal_test_support::logs::Logs;
use log::{LevelFilter, Log, Metadata, Record};

/// Starts capturing `tracing` events at every level, and `log` records, which rdkafka writes.
pub(crate) fn capture_logs() -> &'static Logs {
    static START: Once = Once::new();
    let logs = Logs::global(tracing::Level::TRACE);
    START.call_once(|| {
        log::set_boxed_logger(Box::new(Logger(logs))).expect("another logger is already installed");
        log::set_max_level(LevelFilter::Trace);
    });
    logs
}

struct Logger(&'static Logs);

impl Log for Logger {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &Record<'_>) {
        let line = format!("log {} {}: {}\n", record.level(), record.target(), record.args());
        let _ = self.0.clone().write_all(line.as_bytes());
    }

    fn flush(&self) {}
}
