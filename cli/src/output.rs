//! Lines for a reader that may have gone away, as `head` does. `println!` panics then.

use std::fmt::Arguments;
use std::io::{ErrorKind, Result, Write};

/// What is done stays done, and the exit code says so, whoever listens.
pub(crate) fn line(mut to: impl Write, line: Arguments<'_>) -> Result<()> {
    writeln!(to, "{line}")
        .or_else(|error| if error.kind() == ErrorKind::BrokenPipe { Ok(()) } else { Err(error) })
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
