//! Writes unusable lines to a dead-letter file.
//!
//! The file is rotated, and only one older file is retained, so that a faulty device cannot fill the disk.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use async_trait::async_trait;
use einmal::{DeadLetter, DeadLetterError, DeadLetters};
use serde_json::json;

use crate::device::TRUNCATED_HEADER;
use crate::forward::sync_directory_of;
use crate::lines::MAX_LINE;

#[derive(Debug)]
pub(crate) struct DeadLetterFile {
    path: PathBuf,
    /// The size limit for both files together, in bytes.
    max_bytes: u64,
    write_lock: Mutex<()>,
}

impl DeadLetterFile {
    pub(crate) fn new(path: PathBuf, max_bytes: u64) -> Self {
        Self { path, max_bytes, write_lock: Mutex::default() }
    }

    fn append(&self, line: &str) -> io::Result<()> {
        let _guard = self.write_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let mut len = fs::metadata(&self.path).map_or(0, |file| file.len());
        if len > 0 && len + line.len() as u64 > self.max_bytes / 2 {
            let older = older(&self.path);
            tracing::warn!(older = %older.display(), "the dead-letter file is full and is rotated; the previous rotated file is deleted");
            fs::rename(&self.path, older)?;
            len = 0;
        }
        let mut file = OpenOptions::new().create(true).append(true).open(&self.path)?;
        file.write_all(line.as_bytes())?;
        file.sync_data()?;
        if len == 0 { sync_directory_of(&self.path) } else { Ok(()) }
    }
}

fn older(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".1");
    name.into()
}

#[async_trait]
impl DeadLetters for DeadLetterFile {
    async fn publish(&self, dead_letter: DeadLetter) -> Result<(), DeadLetterError> {
        let payload = dead_letter.delivery.payload().map(AsRef::as_ref).unwrap_or_default();
        let cut_from = dead_letter.delivery.header(TRUNCATED_HEADER).flatten().next();
        let too_long = cut_from.map(|_| format!("the line is longer than {MAX_LINE} bytes"));
        let line = json!({
            "letter": dead_letter.id,
            "reason": dead_letter.reason.code(),
            "detail": too_long.as_deref().or(dead_letter.reason.detail()),
            "at": dead_letter.last_at.as_micros(),
            "attempts": dead_letter.attempts,
            // The payload is hex-encoded, because it may not be valid text.
            "hex": hex::encode(payload),
            "cut_from": cut_from.map(|len| String::from_utf8_lossy(len)),
        });
        let appended = tokio::task::block_in_place(|| self.append(&format!("{line}\n")));
        appended
            .map_err(|error| DeadLetterError::new("could not write the dead-letter file").with_source(error))
    }
}

/// Checks that the file is writable, so that a wrong path is reported at start-up.
pub(crate) fn check(path: &Path) -> io::Result<()> {
    OpenOptions::new().create(true).append(true).open(path).map(drop::<File>)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[allow(clippy::unwrap_used, reason = "a test")]
    fn rotation_respects_the_size_limit_and_retains_the_newest_lines() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("dead-letters");
        let dead_letters = DeadLetterFile::new(path.clone(), 1000);
        for number in 0..100 {
            let line = format!("{number:048}\n");
            dead_letters.append(&line).unwrap();
            let new = fs::read_to_string(&path).unwrap();
            let old = fs::read_to_string(older(&path));
            let old = old.unwrap_or_default();
            assert!(new.len() + old.len() <= 1000);
            assert!(new.ends_with(&line));
            let first: usize = [old.as_str(), &new].concat().lines().next().unwrap().parse().unwrap();
            assert!(number - first >= 9 || first == 0, "{number}: from {first} on");
        }
    }
}
