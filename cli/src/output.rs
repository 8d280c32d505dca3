//! Text and JSON output that tolerates a closed pipe, as in `einmal … | head`, where `println!` would panic.

use std::fmt::Arguments;
use std::io::{self, BufWriter, ErrorKind, IsTerminal, Result, Stdout, Write};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};

use einmal::operator::is_unseen;
use serde::Serialize;

use crate::progress;

static IS_STDOUT_CLOSED: AtomicBool = AtomicBool::new(false);
static IS_STDOUT_TERMINAL: LazyLock<bool> = LazyLock::new(|| io::stdout().is_terminal());

/// Returns whether the reader of standard output has gone, so that a long listing can stop.
pub(crate) fn is_stdout_closed() -> bool {
    IS_STDOUT_CLOSED.load(Ordering::Relaxed)
}

/// Runs a write to standard output. A broken pipe is no error, so that the exit code still reports the command's own
/// result.
fn write_stdout(write: impl FnOnce() -> Result<()>) -> Result<()> {
    if *IS_STDOUT_TERMINAL {
        progress::clear();
    }
    match write() {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => {
            IS_STDOUT_CLOSED.store(true, Ordering::Relaxed);
            Ok(())
        }
        written => written,
    }
}

pub(crate) fn stdout_line(line: Arguments<'_>) -> Result<()> {
    write_stdout(|| writeln!(io::stdout(), "{line}"))
}

pub(crate) fn stderr_line(line: Arguments<'_>) {
    progress::clear();
    drop(writeln!(io::stderr(), "{line}"));
}

/// Prints a warning of an [`Operator`](einmal::operator::Operator).
pub(crate) fn warn(warning: &str) {
    stderr_line(format_args!("Warning: {}", crate::text::sanitize(warning)));
}

/// Prints `value` to standard output as one line of JSON.
pub(crate) fn json(value: &impl Serialize) -> Result<()> {
    stdout_line(format_args!("{}", to_json(value)?))
}

/// Prints a JSON array like [`json`], but one element at a time. After an error the array stays unclosed, so that no
/// reader mistakes it for the whole result.
pub(crate) struct JsonArray {
    output: BufWriter<Stdout>,
    is_empty: bool,
}

impl JsonArray {
    pub(crate) fn new() -> Self {
        Self { output: BufWriter::new(io::stdout()), is_empty: true }
    }

    pub(crate) fn push(&mut self, element: &impl Serialize) -> Result<()> {
        let separator = if std::mem::take(&mut self.is_empty) { '[' } else { ',' };
        write_stdout(|| write!(self.output, "{separator}{}", to_json(element)?))
    }

    pub(crate) fn finish(mut self) -> Result<()> {
        let end = if self.is_empty { "[]" } else { "]" };
        write_stdout(|| writeln!(self.output, "{end}").and_then(|()| self.output.flush()))
    }
}

/// Serializes `value` with invisible characters escaped. JSON permits raw C1 controls and bidirectional marks, but
/// people also read JSON in terminals.
pub(crate) fn to_json(value: &impl Serialize) -> Result<String> {
    let json = serde_json::to_string(value)?;
    if json.is_ascii() && !json.contains('\x7f') {
        return Ok(json);
    }
    let mut escaped = String::new();
    for c in json.chars() {
        if is_unseen(c) {
            escaped.extend(c.encode_utf16(&mut [0; 2]).iter().map(|unit| format!("\\u{unit:04x}")));
        } else {
            escaped.push(c);
        }
    }
    Ok(escaped)
}

/// Prints a line of the command's result to standard output, and propagates errors with `?`.
macro_rules! outln {
    ($($arguments:tt)*) => { $crate::output::stdout_line(format_args!($($arguments)*))? };
}

/// Prints a diagnostic line to standard error. Errors are ignored, because there is nowhere left to report them.
macro_rules! errln {
    ($($arguments:tt)*) => { $crate::output::stderr_line(format_args!($($arguments)*)) };
}

pub(crate) use {errln, outln};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_escapes_invisible_characters_without_changing_the_value() {
        let text = "ä \u{3164}\u{a0}\u{e0041}";
        let json = to_json(&text).unwrap();
        assert_eq!(json, r#""ä \u3164\u00a0\udb40\udc41""#);
        assert_eq!(serde_json::from_str::<String>(&json).unwrap(), text);
    }
}
