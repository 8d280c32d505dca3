//! Text and JSON output that tolerates a closed pipe, as in `einmal … | head`, where `println!` would panic.

use std::fmt::Arguments;
use std::io::{ErrorKind, Result, Write};

use einmal::operator::is_unseen;
use serde::Serialize;

/// Writes one line. A broken pipe is ignored, so that the exit code still reports the command's own result.
pub(crate) fn line(mut to: impl Write, line: Arguments<'_>) -> Result<()> {
    writeln!(to, "{line}")
        .or_else(|error| if error.kind() == ErrorKind::BrokenPipe { Ok(()) } else { Err(error) })
}

/// Prints `value` to standard output as one line of JSON.
pub(crate) fn json(value: &impl Serialize) -> Result<()> {
    line(std::io::stdout(), format_args!("{}", to_json(value)?))
}

/// Serializes `value` with invisible characters escaped. JSON permits raw C1 controls and bidirectional marks, but
/// people also read JSON in terminals.
pub(crate) fn to_json(value: &impl Serialize) -> Result<String> {
    let mut escaped = String::new();
    for c in serde_json::to_string(value)?.chars() {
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
    ($($arguments:tt)*) => { $crate::output::line(std::io::stdout(), format_args!($($arguments)*))? };
}

/// Prints a diagnostic line to standard error. Errors are ignored, because there is nowhere left to report them.
macro_rules! errln {
    ($($arguments:tt)*) => { drop($crate::output::line(std::io::stderr(), format_args!($($arguments)*))) };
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
