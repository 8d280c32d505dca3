//! How a benchmark tells `quick` what it has measured: a line for each figure, in a file that `quick` names.

use std::collections::HashMap;
use std::io::Write;
use std::path::Path;

use anyhow::{Context, Result};

/// The variable that names the file.
pub const FILE: &str = "EINMAL_BENCH_FIGURES";

/// Notes a figure, if anybody has asked for them.
///
/// # Errors
/// When the file can't be written.
pub fn note(name: &str, value: f64) -> Result<()> {
    let Some(path) = std::env::var_os(FILE) else { return Ok(()) };
    Ok(writeln!(std::fs::File::options().append(true).open(path)?, "{name}\t{value}")?)
}

/// The figures by their names.
///
/// # Errors
/// When the file can't be read.
pub fn read(path: &Path) -> Result<HashMap<String, f64>> {
    let figure = |line: &str| {
        let (name, value) = line.split_once('\t').context("half a figure")?;
        Ok((name.to_owned(), value.parse()?))
    };
    std::fs::read_to_string(path)?.lines().map(figure).collect()
}
