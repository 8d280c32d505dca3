//! The form of an export: a stream that says by itself whether it is whole.
//!
//! ```text
//! "EINMAL EXPORT", one byte of version, then frames:
//! tag (1 byte), length of the key, length of the value (4 bytes each, big end first), key, value
//! ```
//!
//! The last frame holds how many there were of each kind, and the SHA-256 of all that comes before it.

use std::io::{self, ErrorKind, Read, Write};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::error::{StoreError, StoreErrorKind};
use crate::store::embedded::encoding::{self, StoreMetadata};

const MAGIC: &[u8] = b"EINMAL EXPORT";
const VERSION: u8 = 1;

/// No entry of a store comes near it.
const MAX_LEN: u32 = 16 << 20;

/// What the store knew about itself.
pub(super) const HEADER: u8 = b'h';
/// Encoded dedup key, record.
pub(super) const RECORD: u8 = b'r';
/// Encoded dedup key and a number; that part of a long result.
pub(super) const CHUNK: u8 = b'p';
/// Length and name of a tree, and key; what the user wrote.
pub(super) const USER: u8 = b'u';
/// Name of a tree; the last number that an append was given.
pub(super) const APPENDED: u8 = b'a';
/// Encoded dedup key; the record of a handler that ran when its process died.
pub(super) const START_MARKER: u8 = b'n';
/// The key of a queue's row, without its first byte; the row. The first release knows none, and refuses such an export.
pub(super) const QUEUE: u8 = b'q';
const END: u8 = b'z';

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ExportHeader {
    pub(super) engine: String,
    /// None when it could not be read.
    pub(super) metadata: Option<StoreMetadata>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ExportSummary {
    pub(super) records: u64,
    pub(super) user_entries: u64,
    pub(super) appended: u64,
    pub(super) notes: u64,
    /// What of the store is missing in the export, in words.
    pub(super) missing: Vec<String>,
}

impl ExportSummary {
    /// Notes what is missing; of very much, that it is.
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
    counted: ExportSummary,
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
        // Longer ones would be refused, and there are none.
        let len = |bytes: &[u8]| u32::try_from(bytes.len()).unwrap_or(u32::MAX).to_be_bytes();
        self.write(&[tag])?;
        self.write(&len(key))?;
        self.write(&len(value))?;
        self.write(key)?;
        self.write(value)
    }

    pub(super) fn end(mut self, counted: &ExportSummary) -> Result<(), StoreError> {
        let checksum = self.checksum.clone().finalize().into();
        self.frame(END, &[], &encoding::encode(&ExportTrailer { counted: counted.clone(), checksum })?)?;
        self.to.flush().map_err(write_error)
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), StoreError> {
        self.checksum.update(bytes);
        self.to.write_all(bytes).map_err(write_error)
    }
}

fn write_error(error: io::Error) -> StoreError {
    let detail = format!("the export can't be written ({error})");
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
                return Err(damaged(&format!("has version {version}, which is not known here")));
            }
            _ => return Err(damaged("is none")),
        }
        let frame = source.frame()?;
        let header = Some(frame).filter(|frame| frame.tag == HEADER).and_then(|header| encoding::decode(&header.value));
        Ok((source, header.ok_or_else(|| damaged("has no head"))?))
    }

    /// The next frame; or, when that was the last, what the export holds.
    pub(super) fn next(&mut self) -> Result<Result<Frame, ExportSummary>, StoreError> {
        let before = self.checksum.clone();
        let frame = self.frame()?;
        if frame.tag != END {
            return Ok(Ok(frame));
        }
        let end: ExportTrailer =
            encoding::decode(&frame.value).ok_or_else(|| damaged("has an end that can't be read"))?;
        if end.checksum != <[u8; 32]>::from(before.finalize()) {
            return Err(damaged("is not what was exported: its checksum differs"));
        }
        match self.from.read(&mut [0]) {
            Ok(0) => Ok(Err(end.counted)),
            Ok(_) => Err(damaged("goes on after its end")),
            Err(error) => Err(read_error(error)),
        }
    }

    fn frame(&mut self) -> Result<Frame, StoreError> {
        let (mut tag, mut key, mut value) = ([0], [0; 4], [0; 4]);
        self.read(&mut tag)?;
        self.read(&mut key)?;
        self.read(&mut value)?;
        let [tag] = tag;
        Ok(Frame { tag, key: self.bytes(key)?, value: self.bytes(value)? })
    }

    fn bytes(&mut self, len: [u8; 4]) -> Result<Vec<u8>, StoreError> {
        let len = Some(u32::from_be_bytes(len)).filter(|len| *len <= MAX_LEN);
        let len = len.and_then(|len| usize::try_from(len).ok());
        let mut bytes = vec![0; len.ok_or_else(|| damaged("has a length that can't be"))?];
        self.read(&mut bytes)?;
        Ok(bytes)
    }

    fn read(&mut self, bytes: &mut [u8]) -> Result<(), StoreError> {
        self.from.read_exact(bytes).map_err(|error| match error.kind() {
            ErrorKind::UnexpectedEof => damaged("ends too early"),
            _ => read_error(error),
        })?;
        self.checksum.update(bytes);
        Ok(())
    }
}

pub(super) fn damaged(detail: &str) -> StoreError {
    StoreError::new(StoreErrorKind::Corrupt, format!("the export {detail}"))
}

fn read_error(error: io::Error) -> StoreError {
    let detail = format!("the export can't be read ({error})");
    StoreError::new(StoreErrorKind::Unavailable, detail).with_source(error)
}
