//! What a writer has acknowledged, written down outside of its volume.
//!
//! Each task of the writer does one operation after the other and numbers them from 0. So the last number of a
//! task says all, and what may be there beyond it is what was in flight.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::path::Path;

use anyhow::{Context, Result};

use crate::witness::lines;

/// How many operations of each task were acknowledged.
pub type Acks = BTreeMap<String, u64>;

/// The line of operation `number` of a task.
#[must_use]
pub fn line(task: &str, number: u64) -> String {
    format!("{task} {number}")
}

/// Reads them; none when there is no such file.
///
/// # Errors
/// When they can't be read.
pub fn read(path: &Path) -> Result<Acks> {
    let mut acks = Acks::new();
    for line in lines(path)? {
        let (task, number) = line.split_once(' ').context("half a line")?;
        let count = acks.entry(task.to_owned()).or_default();
        *count = (number.parse::<u64>()? + 1).max(*count);
    }
    Ok(acks)
}

/// The length of the file, up to its last whole line.
///
/// # Errors
/// When it can't be read.
pub fn length(path: &Path) -> Result<u64> {
    if !path.exists() {
        return Ok(0);
    }
    let bytes = std::fs::read(path)?;
    Ok(bytes.iter().rposition(|byte| *byte == b'\n').map_or(0, |index| index + 1) as u64)
}

/// Forgets what came after that length.
///
/// # Errors
/// When it can't be written.
pub fn truncate(path: &Path, length: u64) -> Result<()> {
    OpenOptions::new().create(true).truncate(false).write(true).open(path)?.set_len(length)?;
    Ok(())
}
