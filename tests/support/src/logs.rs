//! Captures what a test logs: [`Logs`] as the text that a user would see, and [`TraceCapture`] as fields.

mod trace_capture;

use std::io::{self, Write};
use std::sync::{Arc, Mutex, OnceLock};

pub use trace_capture::{Fields, TraceCapture, take_lines};
use tracing::{Dispatch, Level};
use tracing_subscriber::fmt::format::FmtSpan;

/// A captured log.
#[derive(Clone, Debug, Default)]
pub struct Logs(Arc<Mutex<Vec<u8>>>);

impl Logs {
    /// Returns the log of this process. The first call starts the capture, and all calls must name the same level.
    ///
    /// All tests in the process share this log, so search for names that are unique to your test.
    pub fn global(level: Level) -> &'static Self {
        static GLOBAL: OnceLock<(Level, Logs)> = OnceLock::new();
        let (captured, logs) = GLOBAL.get_or_init(|| {
            let logs = Self::default();
            tracing::dispatcher::set_global_default(logs.subscriber(level)).unwrap();
            (level, logs)
        });
        assert_eq!(*captured, level, "this process already captures another level");
        logs
    }

    /// Returns the [global](Self::global) log of warnings and errors.
    pub fn warnings() -> &'static Self {
        Self::global(Level::WARN)
    }

    /// Returns a subscriber that appends the events that are at least as severe as `level`.
    pub fn subscriber(&self, level: Level) -> Dispatch {
        self.dispatch(level, FmtSpan::NONE)
    }

    /// Returns a subscriber that appends everything, including the fields of spans that have no event.
    pub fn verbose_subscriber(&self) -> Dispatch {
        self.dispatch(Level::TRACE, FmtSpan::FULL)
    }

    fn dispatch(&self, level: Level, spans: FmtSpan) -> Dispatch {
        let logs = self.clone();
        let format = tracing_subscriber::fmt().with_ansi(false).with_max_level(level).with_span_events(spans);
        format.with_writer(move || logs.clone()).into()
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.0.lock().unwrap()).into_owned()
    }

    /// Returns the lines that contain all of `parts`.
    pub fn lines(&self, parts: &[&str]) -> Vec<String> {
        let has_all_parts = |line: &&str| parts.iter().all(|part| line.contains(part));
        self.text().lines().filter(has_all_parts).map(str::to_owned).collect()
    }

    /// Counts the lines that contain all of `parts`.
    pub fn count(&self, parts: &[&str]) -> usize {
        self.lines(parts).len()
    }
}

impl Write for Logs {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().write(line)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
