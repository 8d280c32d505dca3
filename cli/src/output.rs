//! Lines for a reader that may have gone away, as `head` does. `println!` panics then.

use std::fmt::Arguments;
use std::io::{ErrorKind, Result, Write};

use serde::Serialize;

use crate::text::is_unsafe;

/// What is done stays done, and the exit code says so, whoever listens.
pub(crate) fn line(mut to: impl Write, line: Arguments<'_>) -> Result<()> {
    writeln!(to, "{line}")
        .or_else(|error| if error.kind() == ErrorKind::BrokenPipe { Ok(()) } else { Err(error) })
}

/// An answer for a script, on one line.
pub(crate) fn json(value: &impl Serialize) -> Result<()> {
    line(std::io::stdout(), format_args!("{}", to_json(value)?))
}

/// JSON allows C1 controls and bidi marks as they are, and people read it in terminals too.
pub(crate) fn to_json(value: &impl Serialize) -> Result<String> {
    let mut escaped = String::new();
    for c in serde_json::to_string(value)?.chars() {
        if is_unsafe(c) { escaped.push_str(&format!("\\u{:04x}", u32::from(c))) } else { escaped.push(c) }
    }
    Ok(escaped)
}

/// An answer.
macro_rules! say {
    ($($words:tt)*) => { $crate::output::line(std::io::stdout(), format_args!($($words)*))? };
}

/// What is said beside the answer. Nobody is left to tell if that fails.
macro_rules! remark {
    ($($words:tt)*) => { drop($crate::output::line(std::io::stderr(), format_args!($($words)*))) };
}

pub(crate) use {remark, say};
