//! The progress line on standard error. A terminal redraws it in place, and a log gets one line every few seconds.

use std::io::{self, Write};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use console::{Term, truncate_str};
use einmal::operator::Progress;
use einmal::{Clock, SystemClock};

use crate::table::supports_ansi;

const REDRAW_INTERVAL: Duration = Duration::from_millis(100);
const LOG_INTERVAL: Duration = Duration::from_secs(5);
/// A task with fewer dead letters ends before anybody could read its progress.
const MIN_TOTAL: u64 = 1_000;

static LINE: Mutex<Line> = Mutex::new(Line::new());

struct Line {
    text: String,
    /// When the text was last written, or else when the first update arrived.
    since: Option<Duration>,
    is_on_screen: bool,
}

impl Line {
    const fn new() -> Self {
        Self { text: String::new(), since: None, is_on_screen: false }
    }

    /// Returns the output that shows `text`, if any is due. `width` is `None` unless the output is a terminal.
    fn update(&mut self, text: String, now: Duration, width: Option<usize>) -> Option<String> {
        let elapsed = now.saturating_sub(*self.since.get_or_insert(now));
        let output = match width {
            Some(width) if !self.is_on_screen || elapsed >= REDRAW_INTERVAL => {
                format!("\r{}\x1b[K", truncate_str(&text, width.saturating_sub(1), ""))
            }
            None if elapsed >= LOG_INTERVAL && text != self.text => format!("{text}\n"),
            _ => return None,
        };
        *self = Self { text, since: Some(now), is_on_screen: width.is_some() };
        Some(output)
    }
}

fn line() -> MutexGuard<'static, Line> {
    LINE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Shows `text`, which must be safe to print, as the current progress.
pub(crate) fn update(text: String) {
    let width = supports_ansi(&io::stderr()).then(|| Term::stderr().size().1.into());
    if let Some(output) = line().update(text, SystemClock.monotonic(), width) {
        drop(io::stderr().write_all(output.as_bytes()));
    }
}

/// Erases the line from the terminal, to make way for other output.
pub(crate) fn clear() {
    if std::mem::take(&mut line().is_on_screen) {
        drop(io::stderr().write_all(b"\r\x1b[K"));
    }
}

/// Shows the progress of an operator's call.
pub(crate) fn report(progress: Progress) {
    if progress.done >= progress.total {
        clear();
        line().since = None;
    } else if progress.total >= MIN_TOTAL {
        update(progress.to_string());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_gets_changed_progress_every_five_seconds() {
        let mut line = Line::new();
        let logged: String = (0..30)
            .filter_map(|second| line.update(second.min(12).to_string(), Duration::from_secs(second), None))
            .collect();
        assert_eq!(logged, "5\n10\n12\n");
    }
}
