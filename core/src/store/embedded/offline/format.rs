//! The file format of an export, with its writer and reader.
//!
//! ```text
//! "EINMAL EXPORT", a version byte, then frames:
//! tag (1 byte), key length, value length (4 bytes each, big-endian), key, value
//! ```
//!
//! The last frame, the trailer, holds the number of frames of each kind and the SHA-256 of all preceding bytes. A
//! reader can therefore detect a truncated or damaged export.

use std::io::{self, ErrorKind, Read, Write};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::error::{StoreError, StoreErrorKind};
use crate::store::embedded::encoding::{self, StoreMetadata};

const MAGIC: &[u8] = b"EINMAL EXPORT";
const VERSION: u8 = 1;

/// The maximum length of a key or value. All entries of a store are much smaller.
const MAX_LEN: u32 = 16 << 20;
/// No store writes this many batches, and counting on from a higher number could overflow.
const MAX_BATCH: u64 = u64::MAX / 2;

/// The tag of the header frame, which holds the store's metadata.
pub(super) const HEADER: u8 = b'h';
/// Key: an encoded dedup key. Value: its record.
pub(super) const RECORD: u8 = b'r';
/// Key: an encoded dedup key and an index. Value: that chunk of a long result.
pub(super) const CHUNK: u8 = b'p';
/// Key: a length-prefixed tree name and a user key. Value: the data that a handler wrote.
pub(super) const USER: u8 = b'u';
/// Key: a tree name. Value: the last sequence number that `append` assigned in that tree.
pub(super) const APPENDED: u8 = b'a';
/// Key: an encoded dedup key. Value: the record of a handler that was running when its process died.
pub(super) const START_MARKER: u8 = b'n';
/// Key: the key of a queue row, without its first byte. Value: the row.
pub(super) const QUEUE: u8 = b'q';
/// The tag of the trailer frame.
const END: u8 = b'z';

#[derive(Debug, Serialize, Deserialize)]
pub(in crate::store::embedded) struct ExportHeader {
    /// Starts with the engine's name. An import ignores it.
    source: String,
    /// The store's metadata, or `None` if it was unreadable.
    pub(super) metadata: Option<StoreMetadata>,
}

impl ExportHeader {
    pub(in crate::store::embedded) fn new(engine: &str, metadata: Option<StoreMetadata>) -> Self {
        Self { source: engine.to_owned(), metadata }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::store::embedded) struct ExportSummary {
    pub(super) records: u64,
    pub(super) user_entries: u64,
    /// The number of trees that have an append counter.
    pub(super) appended: u64,
    pub(super) start_markers: u64,
    /// A description of each part of the store that is missing from the export.
    pub(super) missing: Vec<String>,
}

impl ExportSummary {
    /// Adds a description of missing data. After 100 descriptions, the rest are summarized as "and more".
    pub(super) fn add_missing(&mut self, detail: String) {
        const MAX: usize = 100;
        if self.missing.len() < MAX {
            self.missing.push(detail);
        } else if self.missing.len() == MAX {
            self.missing.push("and more".to_owned());
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct ExportTrailer {
    totals: ExportSummary,
    checksum: [u8; 32],
}

pub(super) struct ExportWriter<W> {
    to: W,
    checksum: Sha256,
}

impl<W: Write> ExportWriter<W> {
    pub(super) fn begin(to: W, header: &ExportHeader) -> Result<Self, StoreError> {
        let mut writer = Self { to, checksum: Sha256::new() };
        writer.write(MAGIC)?;
        writer.write(&[VERSION])?;
        writer.frame(HEADER, &[], &encoding::encode(header)?)?;
        Ok(writer)
    }

    pub(super) fn frame(&mut self, tag: u8, key: &[u8], value: &[u8]) -> Result<(), StoreError> {
        // No entry is too long for this, and the reader would refuse a saturated length.
        let len = |bytes: &[u8]| u32::try_from(bytes.len()).unwrap_or(u32::MAX).to_be_bytes();
        self.write(&[tag])?;
        self.write(&len(key))?;
        self.write(&len(value))?;
        self.write(key)?;
        self.write(value)
    }

    pub(super) fn end(mut self, totals: &ExportSummary) -> Result<(), StoreError> {
        let checksum = self.checksum.clone().finalize().into();
        self.frame(END, &[], &encoding::encode(&ExportTrailer { totals: totals.clone(), checksum })?)?;
        self.to.flush().map_err(write_error)
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), StoreError> {
        self.checksum.update(bytes);
        self.to.write_all(bytes).map_err(write_error)
    }
}

pub(in crate::store::embedded) fn write_error(error: io::Error) -> StoreError {
    let detail = format!("the export cannot be written ({error})");
    StoreError::new(StoreErrorKind::Unavailable, detail).with_source(error)
}

pub(super) struct Frame {
    pub(super) tag: u8,
    pub(super) key: Vec<u8>,
    pub(super) value: Vec<u8>,
}

pub(super) struct ExportReader<R> {
    from: R,
    checksum: Sha256,
}

impl<R: Read> ExportReader<R> {
    pub(super) fn begin(from: R) -> Result<(Self, ExportHeader), StoreError> {
        let mut source = Self { from, checksum: Sha256::new() };
        let mut magic = [0; MAGIC.len() + 1];
        source.read(&mut magic)?;
        match magic.split_last() {
            Some((&VERSION, MAGIC)) => {}
            Some((version, MAGIC)) => {
                return Err(damaged_error(&format!(
                    "has format version {version}, which this version of Einmal cannot read"
                )));
            }
            _ => {
                let message = "the input is not an export; give a file that `einmal export` has written";
                return Err(StoreError::new(StoreErrorKind::Corrupt, message).without_advice());
            }
        }
        let frame = source.frame()?;
        let header = Some(frame)
            .filter(|frame| frame.tag == HEADER)
            .and_then(|header| encoding::decode::<ExportHeader>(&header.value))
            .filter(|header| header.metadata.is_none_or(|metadata| metadata.batch <= MAX_BATCH));
        Ok((source, header.ok_or_else(|| damaged_error("has no valid header"))?))
    }

    /// Reads the next frame and returns `Ok(Ok(frame))`. At the end of the export, verifies the checksum and returns
    /// `Ok(Err(summary))`.
    pub(super) fn next(&mut self) -> Result<Result<Frame, ExportSummary>, StoreError> {
        let before = self.checksum.clone();
        let frame = self.frame()?;
        if frame.tag != END {
            return Ok(Ok(frame));
        }
        let end: ExportTrailer = encoding::decode(&frame.value)
            .ok_or_else(|| damaged_error("has a trailer that cannot be decoded"))?;
        if end.checksum != <[u8; 32]>::from(before.finalize()) {
            return Err(damaged_error("is damaged: its checksum does not match"));
        }
        match self.from.read(&mut [0]) {
            Ok(0) => Ok(Err(end.totals)),
            Ok(_) => Err(damaged_error("has extra data after its trailer")),
            Err(error) => Err(read_error(error)),
        }
    }

    fn frame(&mut self) -> Result<Frame, StoreError> {
        let mut tag = [0];
        let mut key = [0; 4];
        let mut value = [0; 4];
        self.read(&mut tag)?;
        self.read(&mut key)?;
        self.read(&mut value)?;
        let [tag] = tag;
        Ok(Frame { tag, key: self.bytes(key)?, value: self.bytes(value)? })
    }

    fn bytes(&mut self, len: [u8; 4]) -> Result<Vec<u8>, StoreError> {
        let len = Some(u32::from_be_bytes(len)).filter(|len| *len <= MAX_LEN);
        let len = len.and_then(|len| usize::try_from(len).ok());
        let mut bytes = vec![0; len.ok_or_else(|| damaged_error("contains an invalid length"))?];
        self.read(&mut bytes)?;
        Ok(bytes)
    }

    fn read(&mut self, bytes: &mut [u8]) -> Result<(), StoreError> {
        self.from.read_exact(bytes).map_err(|error| match error.kind() {
            ErrorKind::UnexpectedEof => damaged_error("ends too early"),
            _ => read_error(error),
        })?;
        self.checksum.update(bytes);
        Ok(())
    }
}

pub(super) fn damaged_error(detail: &str) -> StoreError {
    StoreError::new(StoreErrorKind::Corrupt, format!("the export {detail}; use another export"))
        .without_advice()
}

fn read_error(error: io::Error) -> StoreError {
    let detail = format!("the export cannot be read ({error})");
    StoreError::new(StoreErrorKind::Unavailable, detail).with_source(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn export_whose_batch_number_would_overflow_is_refused() {
        for (batch, is_valid) in [(1, true), (u64::MAX, false)] {
            let metadata = StoreMetadata { batch, ..StoreMetadata::default() };
            let mut export = Vec::new();
            let writer = ExportWriter::begin(&mut export, &ExportHeader::new("fjall", Some(metadata)));
            writer.unwrap().end(&ExportSummary::default()).unwrap();
            assert_eq!(ExportReader::begin(&export[..]).is_ok(), is_valid, "{batch}");
        }
    }
}
