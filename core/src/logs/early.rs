//! Retains the lines that are logged before the program has a subscriber, so that a service can repeat them. A store is
//! usually opened before its service installs the subscriber.

use std::fmt::Display;
use std::sync::{Mutex, PoisonError};

use tracing::Level;

/// A program without a service never takes the lines.
const MAX_LINES: usize = 64;

static LINES: Mutex<Vec<(Level, String)>> = Mutex::new(Vec::new());

/// Retains `line` unless there is a subscriber.
pub fn retain_early_line(level: Level, line: &dyn Display) {
    if super::has_subscriber() {
        return;
    }
    let line = (level, line.to_string());
    let mut lines = LINES.lock().unwrap_or_else(PoisonError::into_inner);
    if lines.len() < MAX_LINES && !lines.contains(&line) {
        lines.push(line);
    }
}

/// Removes and returns the retained lines, oldest first.
pub fn take_early_lines() -> Vec<(Level, String)> {
    std::mem::take(&mut LINES.lock().unwrap_or_else(PoisonError::into_inner))
}

/// Logs a line from code that can run before a service has started. The fields must implement `Display`.
#[doc(hidden)]
#[macro_export]
macro_rules! __private_log_early {
    ($level:ident $(, $name:ident = $value:expr)*; $($message:tt)+) => {{
        let message = $crate::__private::escaped(format!($($message)+)).to_string();
        $(let $name = $crate::__private::escaped(&$value).to_string();)*
        ::tracing::event!(::tracing::Level::$level, $(%$name,)* "{message}");
        let line = [message, $(format!("{}={}", stringify!($name), $name)),*].join(" ");
        $crate::__private::retain_early_line(::tracing::Level::$level, &line);
    }};
}
#[cfg(any(feature = "sled", feature = "fjall"))]
pub(crate) use __private_log_early as log_early;
