//! The log of the operations that a writer has acknowledged. It is stored outside the volume that loses power.
//!
//! Each task of the writer performs its operations in sequence and numbers them from 0. So a task's highest number
//! identifies all its acknowledged operations, and any later operation was in flight.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::path::Path;

use anyhow::{Context, Result};

use crate::worker_files::lines;

/// The number of acknowledged operations of each task.
pub type Acks = BTreeMap<String, u64>;

/// Formats the log line for operation `number` of `task`.
#[must_use]
pub fn line(task: &str, number: u64) -> String {
    format!("{task} {number}")
}

/// Reads the log. A missing file counts as empty.
///
/// # Errors
/// If the log can't be read.
pub fn read(path: &Path) -> Result<Acks> {
    let mut acks = Acks::new();
    for line in lines(path)? {
        let (task, number) = line.split_once(' ').context("incomplete log line")?;
        let count = acks.entry(task.to_owned()).or_default();
        *count = (number.parse::<u64>()? + 1).max(*count);
    }
    Ok(acks)
}

/// Returns the length of the log up to the end of its last complete line.
///
/// # Errors
/// If the log can't be read.
pub fn length(path: &Path) -> Result<u64> {
    if !path.exists() {
        return Ok(0);
    }
    let bytes = std::fs::read(path)?;
    Ok(bytes.iter().rposition(|byte| *byte == b'\n').map_or(0, |index| index + 1) as u64)
}

/// Truncates the log to `length` bytes.
///
/// # Errors
/// If the log can't be written.
pub fn truncate(path: &Path, length: u64) -> Result<()> {
    OpenOptions::new().create(true).truncate(false).write(true).open(path)?.set_len(length)?;
    Ok(())
}
