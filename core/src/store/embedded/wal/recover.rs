//! Crash recovery: replays the write-ahead log of a store that was not closed cleanly.

use std::path::Path;
use std::{fs, io};

use super::file::{Frame, Nonce};
use super::paths;
use crate::error::{StoreError, StoreErrorKind};
use crate::store::embedded::disk::{Batch, Database, changes};
use crate::store::embedded::encoding::{self, StoreMetadata};

/// Writes the batches that the database does not contain yet to the database. The log is not modified.
///
/// # Errors
/// Returns [`Corrupt`](StoreErrorKind::Corrupt) if there is a gap in the log. The batches before the gap have been
/// replayed in that case.
pub(in super::super) fn recover(directory: &Path, disk: &dyn Database) -> Result<(), StoreError> {
    let files = read(directory).map_err(log_io_error)?;
    let files = [&files[0], &files[1]];
    // Keep the nonces of both files, because one of them may be damaged.
    let nonces = files.map(|bytes| bytes.first_chunk().copied());
    let files = files.map(|bytes| Frame::all(bytes));
    let last_stored = last_batch(disk)?;

    let mut next = last_stored + 1;
    let mut entries = Batch::new();
    let mut has_gap = false;
    let mut frames: Vec<&Frame<'_>> = files.iter().flat_map(|(frames, _)| frames).collect();
    frames.sort_by_key(|frame| frame.number);
    for frame in frames.into_iter().filter(|frame| frame.number > last_stored) {
        has_gap |= frame.number != next || frame.read_into(&mut entries).is_none();
        if has_gap {
            break;
        }
        next += 1;
    }
    if next > last_stored + 1 {
        disk.write_durably(changes(&entries), encoding::METADATA_KEY)?;
    }
    if has_gap || files.iter().any(|(_, rest)| has_later_batch(rest, nonces, next)) {
        let message =
            format!("the write-ahead log is damaged: batch {next} is missing, but later batches exist");
        return Err(StoreError::new(StoreErrorKind::Corrupt, message));
    }
    Ok(())
}

/// Returns whether the bytes after the last readable frame contain a batch with a number above `next`. That indicates
/// damage, because a power loss can only tear the last batch, which was never confirmed to a caller.
fn has_later_batch(rest: &[u8], nonces: [Option<Nonce>; 2], next: u64) -> bool {
    Frame::anywhere(rest, nonces).any(|frame| frame.number > next)
}

/// Returns the number of the last batch that the database contains completely, or 0 for a new store.
pub(super) fn last_batch(disk: &dyn Database) -> Result<u64, StoreError> {
    let metadata = disk.get(encoding::METADATA_KEY)?;
    Ok(metadata.as_deref().and_then(encoding::decode::<StoreMetadata>).map_or(0, |metadata| metadata.batch))
}

pub(super) fn read(directory: &Path) -> io::Result<[Vec<u8>; 2]> {
    let [first, second] = paths(directory).map(|path| match fs::read(path) {
        // The store is being created, or has never had a log.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        read => read,
    });
    Ok([first?, second?])
}

pub(super) fn log_io_error(error: io::Error) -> StoreError {
    let message = format!("the write-ahead log cannot be read or written ({error})");
    StoreError::new(StoreErrorKind::Unavailable, message).with_source(error)
}
