//! How the program ends. `--help` lists these.

use std::process::ExitCode;

use einmal::operator::OperatorError;
use einmal::{StoreError, StoreErrorKind};

pub(crate) const HELP: &str = "\
Exit codes:
  0    done
  1    nothing was found to show or to change, it was refused, or the answer is bad news (an empty list is 0)
  2    it failed, or was called in a wrong way
  3    partly done: letters stay or failed again, or a redrive was stopped or has halted
  4    the store can't be reached now (2 for commands that take the directory as an argument)
  130  left by Ctrl-C; a redrive goes on";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exit {
    Success = 0,
    NotDone = 1,
    Failed = 2,
    Partial = 3,
    Unavailable = 4,
    Interrupted = 130,
}

/// What was asked for can't be in any store.
#[derive(Debug)]
pub(crate) struct NotFound(pub(crate) String);

impl std::fmt::Display for NotFound {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for NotFound {}

impl Exit {
    pub(crate) fn for_error(error: &anyhow::Error) -> Self {
        let kind = error.chain().find_map(|cause| match cause.downcast_ref() {
            Some(OperatorError::Store(error)) => Some(error.kind()),
            _ => cause.downcast_ref().map(StoreError::kind),
        });
        match kind {
            Some(StoreErrorKind::Unavailable | StoreErrorKind::Locked | StoreErrorKind::Closed) => Self::Unavailable,
            _ if error.is::<NotFound>() => Self::NotDone,
            _ => Self::Failed,
        }
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit as u8)
    }
}
