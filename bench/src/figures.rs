//! Passes named results ("figures") from a benchmark to the `quick` benchmark, which runs it as a child process. Each
//! figure is one line in a file whose path `quick` provides.

use std::collections::HashMap;
use std::io::Write;
use std::path::Path;

use anyhow::{Context, Result};

/// The environment variable with the path of the file.
pub const FILE_VARIABLE: &str = "EINMAL_BENCH_FIGURES";

/// Appends a figure to the file. Does nothing unless the benchmark runs under `quick`.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn record(name: &str, value: f64) -> Result<()> {
    let Some(path) = std::env::var_os(FILE_VARIABLE) else { return Ok(()) };
    Ok(writeln!(std::fs::File::options().append(true).open(path)?, "{name}\t{value}")?)
}

/// Reads the figures from the file, keyed by name.
///
/// # Errors
/// Fails if the file cannot be read or parsed.
pub fn read(path: &Path) -> Result<HashMap<String, f64>> {
    let figure = |line: &str| {
        let (name, value) = line.split_once('\t').context("a figure has no value")?;
        Ok((name.to_owned(), value.parse()?))
    };
    std::fs::read_to_string(path)?.lines().map(figure).collect()
}
