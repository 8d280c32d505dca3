//! Progress reports of long operations.

use std::fmt;
use std::sync::Arc;

use super::Operator;

pub(super) type Reporter = Arc<dyn Fn(Progress) + Send + Sync>;

/// A step of an operation whose duration depends on the number of dead letters or IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Task {
    /// Reading the dead letters that are not in the index yet.
    Indexing,
    /// Reading dead letters to compare their errors or headers with a filter.
    Searching,
    /// Reading dead letters for an [`Export`](super::Export).
    Exporting,
    /// Checking what a redrive would do.
    Checking,
    /// Moving dead letters into or out of the archive.
    Moving,
    /// Deleting archived dead letters.
    Deleting,
    /// Checking the age of completed IDs. Until it ends, its total is the number of all IDs in the store.
    CheckingIds,
}

impl fmt::Display for Task {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::CheckingIds => f.write_str("Checking IDs"),
            _ => write!(f, "{self:?} dead letters"),
        }
    }
}

/// How far a [`Task`] has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Progress {
    /// What is being done.
    pub task: Task,
    /// The number of dead letters or IDs so far. It equals `total` when the task ends.
    pub done: u64,
    /// The number of dead letters or IDs that the task covers.
    pub total: u64,
}

impl fmt::Display for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {} of {}", self.task, self.done, self.total)
    }
}

impl Operator {
    /// Calls `report` after every few hundred dead letters of a long operation.
    ///
    /// ```
    /// # use einmal::{MemoryStore, operator::Operator};
    /// let operator = Operator::new(MemoryStore::default()).with_progress(|progress| eprintln!("{progress}"));
    /// ```
    #[must_use]
    pub fn with_progress(mut self, report: impl Fn(Progress) + Send + Sync + 'static) -> Self {
        self.reporter = Some(Arc::new(report));
        self
    }

    pub(super) fn report_progress(&self, task: Task, done: u64, total: u64) {
        if let Some(report) = &self.reporter {
            report(Progress { task, done, total });
        }
    }

    /// Reports the progress of a task that advances by one dead letter at a time.
    pub(super) fn report_step(&self, task: Task, done: usize, total: usize) {
        if done > 0 && (done.is_multiple_of(256) || done == total) {
            self.report_progress(task, done as u64, total as u64);
        }
    }
}
