//! What a store that was not closed left in its log.

use std::path::Path;
use std::{fs, io};

use super::file::{Frame, Nonce};
use super::paths;
use crate::error::{StoreError, StoreErrorKind};
use crate::store::embedded::disk::{Batch, Database, changes};
use crate::store::embedded::encoding::{self, StoreMetadata};

/// Moves into the database what it does not have yet, and leaves the log as it is.
///
/// # Errors
/// [`Corrupt`](StoreErrorKind::Corrupt) when batches are missing between those that are there. What comes in front of
/// them has been moved.
pub(in super::super) fn recover(directory: &Path, disk: &dyn Database) -> Result<(), StoreError> {
    let files = read(directory).map_err(log_io_error)?;
    let files = [&files[0], &files[1]];
    // One can be damaged itself.
    let nonces = files.map(|bytes| bytes.first_chunk().copied());
    let files = files.map(|bytes| Frame::all(bytes));
    let last_stored = last_batch(disk)?;

    let mut next = last_stored + 1;
    let (mut entries, mut missing) = (Batch::new(), false);
    let mut frames: Vec<&Frame<'_>> = files.iter().flat_map(|(frames, _)| frames).collect();
    frames.sort_by_key(|frame| frame.number);
    for frame in frames.into_iter().filter(|frame| frame.number > last_stored) {
        missing |= frame.number != next || frame.read_into(&mut entries).is_none();
        if missing {
            break;
        }
        next += 1;
    }
    if next > last_stored + 1 {
        disk.write_durably(changes(&entries), encoding::METADATA_KEY)?;
    }
    if missing || files.iter().any(|(_, rest)| has_later_batch(rest, nonces, next)) {
        let message = format!("the log is damaged: batch {next} is missing, and later ones are there");
        return Err(StoreError::new(StoreErrorKind::Corrupt, message));
    }
    Ok(())
}

/// Whether a batch of a number above `next` is in what comes behind the last one that could be read: then that is
/// damage. A power loss takes the last batch only, which nobody had an answer for.
fn has_later_batch(rest: &[u8], nonces: [Option<Nonce>; 2], next: u64) -> bool {
    Frame::anywhere(rest, nonces).any(|frame| frame.number > next)
}

/// The last one that the database has whole. A store that is being made has none yet, and begins with 1.
pub(super) fn last_batch(disk: &dyn Database) -> Result<u64, StoreError> {
    let metadata = disk.get(encoding::METADATA_KEY)?;
    Ok(metadata.as_deref().and_then(encoding::decode::<StoreMetadata>).map_or(0, |metadata| metadata.batch))
}

pub(super) fn read(directory: &Path) -> io::Result<[Vec<u8>; 2]> {
    let [first, second] = paths(directory).map(|path| match fs::read(path) {
        // A store that never had one, or is being made.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        read => read,
    });
    Ok([first?, second?])
}

pub(super) fn log_io_error(error: io::Error) -> StoreError {
    let message = format!("the log can't be read or written ({error})");
    StoreError::new(StoreErrorKind::Unavailable, message).with_source(error)
}
