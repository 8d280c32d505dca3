//! A record of the worker's activity outside its store, so that the parent can count without trusting the store.
//!
//! Each delivery and each start of the handler appends one line before anything else happens.

use std::collections::{HashMap, HashSet};
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result};
use einmal::Position;

/// Starts each line. A kill can cut a line, and the next one must not be read as its rest.
const LINE_START: char = '>';

/// Two append-only files.
#[derive(Clone, Debug)]
pub(crate) struct Journal {
    starts: Arc<File>,
    deliveries: Arc<File>,
}

fn append_to(path: &Path) -> Result<Arc<File>> {
    let file = OpenOptions::new().create(true).append(true).open(path);
    Ok(Arc::new(file.with_context(|| format!("could not open {}", path.display()))?))
}

impl Journal {
    pub(crate) fn open(directory: &Path) -> Result<Self> {
        let starts = append_to(&directory.join(STARTS))?;
        Ok(Self { starts, deliveries: append_to(&directory.join(DELIVERIES))? })
    }

    /// Records the start of a handler, with the message ID, the attempt, the process ID and the fencing token.
    pub(crate) fn start(&self, id: &str, attempt: u32, fence: u64) -> std::io::Result<()> {
        let line = format!("{LINE_START}{id} {attempt} {} {fence}\n", std::process::id());
        (&*self.starts).write_all(line.as_bytes())
    }

    /// Records the delivery of a message.
    pub(crate) fn delivery(&self, position: &Position) -> std::io::Result<()> {
        let line = format!("{LINE_START}{position} {}\n", std::process::id());
        (&*self.deliveries).write_all(line.as_bytes())
    }
}

/// The file with one line per handler start.
pub(crate) const STARTS: &str = "starts.log";
/// The file with one line per delivery.
pub(crate) const DELIVERIES: &str = "deliveries.log";

/// The counts that are derived from the two files.
#[derive(Debug, Default)]
pub(crate) struct JournalCounts {
    /// The number of handler runs.
    pub(crate) starts: usize,
    /// The runs that were repeated under the same claim, because data that their transaction had read had changed.
    pub(crate) mismatch_reruns: usize,
    /// The IDs of the messages whose handler started, keyed by process ID.
    pub(crate) started: HashMap<String, HashSet<String>>,
    /// The number of deliveries. A position counts once per process.
    pub(crate) deliveries: usize,
    /// The deliveries of a position that an earlier process had already received.
    pub(crate) redelivered: usize,
}

impl JournalCounts {
    pub(crate) fn read(directory: &Path) -> Result<Self> {
        let mut journal_counts = Self::default();
        let mut claims: HashSet<String> = HashSet::new();
        for line in lines(&directory.join(STARTS))? {
            let mut fields = line.split(' ');
            let (Some(id), Some(_attempt), Some(pid), Some(fence)) =
                (fields.next(), fields.next(), fields.next(), fields.next())
            else {
                continue;
            };
            journal_counts.starts += 1;
            journal_counts.started.entry(pid.to_owned()).or_default().insert(id.to_owned());
            if !claims.insert(format!("{id} {pid} {fence}")) {
                journal_counts.mismatch_reruns += 1;
            }
        }
        let mut processes: HashMap<String, HashSet<String>> = HashMap::new();
        for line in lines(&directory.join(DELIVERIES))? {
            let Some((position, pid)) = line.split_once(' ') else { continue };
            let given_to = processes.entry(position.to_owned()).or_default();
            if given_to.insert(pid.to_owned()) {
                journal_counts.deliveries += 1;
                journal_counts.redelivered += usize::from(given_to.len() > 1);
            }
        }
        Ok(journal_counts)
    }
}

impl JournalCounts {
    /// Returns the IDs of the messages whose handler started in this process.
    pub(crate) fn started_by(&self, pid: u32) -> HashSet<String> {
        self.started.get(&pid.to_string()).cloned().unwrap_or_default()
    }
}

fn lines(path: &Path) -> Result<Vec<String>> {
    if !path.exists() {
        return Ok(Vec::new());
    }
    let text = std::fs::read_to_string(path).with_context(|| format!("could not read {}", path.display()))?;
    Ok(text.split(LINE_START).filter_map(|line| line.strip_suffix('\n')).map(str::to_owned).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn journal_counts_runs_reruns_and_redeliveries_but_no_cut_lines() {
        let directory = tempfile::tempdir().unwrap();
        let journal = Journal::open(directory.path()).unwrap();
        journal.start("a", 1, 7).unwrap();
        journal.start("a", 1, 7).unwrap();
        journal.start("a", 2, 8).unwrap();
        let position = Position::in_log("t", 1, 2);
        journal.delivery(&position).unwrap();
        journal.delivery(&position).unwrap();
        std::fs::OpenOptions::new()
            .append(true)
            .open(directory.path().join(DELIVERIES))
            .and_then(|mut file| file.write_all(b">t[1]@3 1>t[1]@2 0\n>t[1]@4 1"))
            .unwrap();
        let journal_counts = JournalCounts::read(directory.path()).unwrap();
        assert_eq!(
            (journal_counts.starts, journal_counts.mismatch_reruns, journal_counts.started.len()),
            (3, 1, 1)
        );
        assert_eq!(journal_counts.started_by(std::process::id()).len(), 1);
        assert_eq!((journal_counts.deliveries, journal_counts.redelivered), (2, 1));
    }
}
