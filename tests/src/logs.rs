//! Captures everything that this process logs, so that tests can search it.

use std::io::Write;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use log::{LevelFilter, Log, Metadata, Record};
use tracing_subscriber::filter::LevelFilter as Filter;

/// The captured log. All tests in the process share it, so search for names that are unique to your test.
#[derive(Clone, Debug, Default)]
pub struct Logs(Arc<Mutex<Vec<u8>>>);

static LOGS: OnceLock<Logs> = OnceLock::new();

impl Logs {
    /// Starts capturing `tracing` events at every level, and `log` records, which rdkafka writes.
    ///
    /// # Panics
    /// If another subscriber or logger is already installed, because nothing would be captured.
    #[allow(clippy::expect_used, reason = "test helpers report errors by panicking")]
    pub fn capture() -> &'static Self {
        LOGS.get_or_init(|| {
            let logs = Self::default();
            let writer = logs.clone();
            tracing_subscriber::fmt()
                .with_ansi(false)
                .with_max_level(Filter::TRACE)
                .with_writer(move || writer.clone())
                .try_init()
                .expect("another tracing subscriber is already installed");
            log::set_boxed_logger(Box::new(logs.clone())).expect("another logger is already installed");
            log::set_max_level(LevelFilter::Trace);
            logs
        })
    }

    /// Returns the lines that contain all of `parts`.
    #[must_use]
    pub fn lines(&self, parts: &[&str]) -> Vec<String> {
        let text =
            String::from_utf8_lossy(&self.0.lock().unwrap_or_else(PoisonError::into_inner)).into_owned();
        let has_all_parts = |line: &&str| parts.iter().all(|part| line.contains(part));
        text.lines().filter(has_all_parts).map(str::to_owned).collect()
    }
}

impl Write for Logs {
    fn write(&mut self, line: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).extend_from_slice(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

impl Log for Logs {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &Record<'_>) {
        let line = format!("log {} {}: {}\n", record.level(), record.target(), record.args());
        let _ = self.clone().write_all(line.as_bytes());
    }

    fn flush(&self) {}
}
