//! The exit codes, their description in `--help`, and the mapping from errors to exit codes.

use std::io::Write;
use std::process::ExitCode;

use einmal::operator::OperatorError;
use einmal::{StoreError, StoreErrorKind};

pub(crate) const HELP: &str = "\
Exit codes:
  0    success
  1    nothing was found, the change was refused, or a check found problems (an empty list is 0)
  2    an error, or invalid usage
  3    partial success: dead letters or data to erase remain, or a redrive is stopped, halted or paused
  4    the store is unavailable (2 for commands that take a directory argument)
  130  interrupted by Ctrl-C; a redrive continues";

/// The command's exit code. [`HELP`] describes each value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exit {
    Success = 0,
    NotDone = 1,
    Failed = 2,
    Partial = 3,
    Unavailable = 4,
    Interrupted = 130,
}

/// The error for a lookup that can't succeed in any store, such as one for an invalid ID. It gives exit code 1.
#[derive(Debug)]
pub(crate) struct NotFound(pub(crate) String);

impl std::fmt::Display for NotFound {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for NotFound {}

impl Exit {
    /// Returns the exit code for `error`, based on the types in its chain of causes.
    pub(crate) fn for_error(error: &anyhow::Error) -> Self {
        let kind = error.chain().find_map(|cause| match cause.downcast_ref() {
            Some(OperatorError::Store(error)) => Some(error.kind()),
            _ => cause.downcast_ref().map(StoreError::kind),
        });
        match kind {
            Some(StoreErrorKind::Unavailable | StoreErrorKind::Locked | StoreErrorKind::Closed) => {
                Self::Unavailable
            }
            _ if error.is::<NotFound>() => Self::NotDone,
            _ => Self::Failed,
        }
    }

    /// Ends the process without running the exit handlers of C libraries.
    ///
    /// The command does not wait for its other threads. OpenSSL's handler would free state that a thread of the Kafka
    /// client still uses, or that an ending thread frees too, and either aborts the process.
    pub(crate) fn terminate(self) -> ! {
        drop(std::io::stdout().flush());
        signal_hook::low_level::exit(self as i32)
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit as u8)
    }
}
