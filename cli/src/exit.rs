//! How the program ends. `--help` lists these.

use std::process::ExitCode;

use einmal::operator::OperatorError;
use einmal::{StoreError, StoreErrorKind};

pub(crate) const HELP: &str = "\
Exit codes:
  0    done
  1    nothing was found, it was refused, or the answer is bad news
  2    it failed, or was called in a wrong way
  3    partly done: letters stay or failed again, or a redrive was stopped or has halted
  4    the store can't be reached now (2 for commands that take the directory as an argument)
  130  left by Ctrl-C; a redrive goes on";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exit {
    Done = 0,
    No = 1,
    Failed = 2,
    Partly = 3,
    Away = 4,
    Left = 130,
}

impl Exit {
    pub(crate) fn of(error: &anyhow::Error) -> Self {
        let kind = error.chain().find_map(|cause| match cause.downcast_ref() {
            Some(OperatorError::Store(error)) => Some(error.kind()),
            _ => cause.downcast_ref().map(StoreError::kind),
        });
        match kind {
            Some(StoreErrorKind::Unavailable | StoreErrorKind::Locked | StoreErrorKind::Closed) => Self::Away,
            _ => Self::Failed,
        }
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit as u8)
    }
}
