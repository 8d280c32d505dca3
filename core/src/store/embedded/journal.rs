//! The journal `einmal.started`, which records the handlers that were running when the process died.
//!
//! Claims exist only in memory, because their holder is gone once the store is reopened. But the fact that a handler
//! *started* must survive a crash. Otherwise a message that crashes the process would look new after every restart.
//! Storing this in the database would double the writes per message, so each started claim instead gets a *start
//! marker* in a fixed-size slot of this small file.
//!
//! A marker takes one `write` and is not synced, since the operating system keeps it if the process dies. A power
//! loss may lose the marker, and then one interruption is not counted. Callers that must detect every interruption
//! sync the file before the handler runs.
//!
//! The header holds the number of the last durable batch. If the database reports an older batch, it has lost data,
//! and the store refuses to open. A missing or invalid journal is an error too, because that check would be
//! impossible. An operator can override the error by replacing the journal with an empty file.
//!
//! The file is not preallocated, because appending a slot costs no more than overwriting one. A slot never crosses a
//! page boundary, so killing the process cannot tear it.

#[cfg(test)]
mod tests;

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};

use xxhash_rust::xxh3::xxh3_64;

use super::{encoding, permissions};
use crate::claim::Record;
use crate::error::{StoreError, StoreErrorKind};
use crate::logs::early::log_early;
use crate::message::id::DedupKey;

pub(super) const FILE_NAME: &str = "einmal.started";

/// The header consists of these bytes, the number of the last durable batch and the epoch. Existing files can have
/// the store's format in the next byte, which is ignored.
const MAGIC: &[u8; 8] = b"EINMAL\0\x02";
/// The position in the header of the disk usage, which a header can lack.
const DISK_USAGE_OFFSET: usize = 32;
/// The same for the size that a store in the original format has been allowed to have.
const ALLOWED_BYTES_OFFSET: usize = 48;
const HEADER_LEN: usize = 4096;
/// The size of a slot. An encoded key has at most 547 bytes, and a started record, which has no result or failure
/// reason, has at most 150.
const SLOT_LEN: usize = 1024;
/// The first byte of a slot that holds a marker.
const USED: u8 = 1;
/// A buffer for clearing up to 32 adjacent slots with one write.
static ZEROES: [u8; 32 * SLOT_LEN] = [0; 32 * SLOT_LEN];

/// The index of a slot in the file.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Slot(u32);

#[derive(Debug)]
pub(super) struct Journal {
    file: File,
    free: Mutex<FreeSlots>,
}

#[derive(Debug, Default)]
struct FreeSlots {
    /// The slots that have been cleared and can be reused.
    slots: Vec<u32>,
    /// The first slot beyond the end of the file.
    next: u32,
}

/// The contents of the journal at the time it was opened.
#[derive(Debug, Default)]
pub(crate) struct JournalContents {
    /// The number of the last durable batch.
    pub(crate) batch: u64,
    /// The epoch, or 0 if none is recorded. It is needed only when the database can no longer be read.
    pub(super) epoch: u64,
    /// The start markers.
    pub(super) started: Vec<(Slot, DedupKey, Record)>,
}

impl Journal {
    /// Opens the journal and reads its contents. The markers stay in the file until they are
    /// [cleared](Journal::clear). If `creating` is set, a missing or invalid file is replaced by a new journal.
    pub(super) fn open(directory: &Path, creating: bool) -> Result<(Self, JournalContents), StoreError> {
        let path = directory.join(FILE_NAME);
        let journal_error = |kind, detail: &str| {
            StoreError::new(kind, format!("the store {}: {FILE_NAME} {detail}", directory.display()))
        };
        let io = |error: io::Error| {
            let detail = format!("cannot be read or written ({error})");
            journal_error(StoreErrorKind::Unavailable, &detail).with_source(error)
        };
        let opened = permissions::write_options().read(true).create(creating).truncate(false).open(path);
        let mut file = match opened {
            Err(error) if error.kind() == io::ErrorKind::NotFound && !creating => {
                let detail = "is missing. To open the store anyway, create an empty file with that name. The store \
                    will then not know which handlers were interrupted, and cannot check that its \
                    latest writes are present";
                return Err(journal_error(StoreErrorKind::Corrupt, detail));
            }
            opened => opened.map_err(io)?,
        };
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).map_err(io)?;
        let (contents, free) = match read(&bytes) {
            Some(found) => found,
            None if creating || bytes.is_empty() => {
                if !creating {
                    log_early!(WARN, path = directory.display(); "{FILE_NAME} is empty; opening the store without its record of interrupted handlers");
                }
                file.set_len(0).and_then(|()| write_at(&file, &header(0), 0)).map_err(io)?;
                Default::default()
            }
            None => {
                return Err(journal_error(
                    StoreErrorKind::Corrupt,
                    "is damaged or is not a journal of started handlers",
                ));
            }
        };
        Ok((Self { file, free: Mutex::new(free) }, contents))
    }

    /// Syncs the journal, so that its contents also survive a power loss.
    pub(super) fn sync(&self) -> io::Result<()> {
        self.file.sync_all()
    }

    /// Returns whether the file has been deleted since it was opened. If so, the database's files were most likely
    /// deleted too. Deleted files still accept writes, but the data is lost when they are closed.
    pub(super) fn is_deleted(&self) -> bool {
        is_deleted(&self.file)
    }

    /// Records that the batch with this number is durable.
    pub(super) fn record_batch(&self, number: u64) -> io::Result<()> {
        write_at(&self.file, &number.to_be_bytes(), MAGIC.len() as u64)
    }

    /// Records the epoch, which is the number of times the store has been opened.
    pub(super) fn record_epoch(&self, epoch: u64) -> io::Result<()> {
        write_at(&self.file, &epoch.to_be_bytes(), MAGIC.len() as u64 + 8)
    }

    pub(super) fn record_disk_usage(&self, usage: [u8; 9]) -> io::Result<()> {
        write_at(&self.file, &usage, DISK_USAGE_OFFSET as u64)
    }

    pub(super) fn record_allowed_bytes(&self, bytes: u64) -> io::Result<()> {
        write_at(&self.file, &bytes.to_be_bytes(), ALLOWED_BYTES_OFFSET as u64)
    }

    /// Writes the start marker of a claim whose handler is about to run, or whose lease was renewed. Uses `slot` if
    /// the claim already has one.
    pub(super) fn mark_started(
        &self,
        slot: Option<&Slot>,
        key: &DedupKey,
        record: &Record,
    ) -> Result<Slot, StoreError> {
        let number = match slot {
            Some(slot) => slot.0,
            None => self.allocate_slot(),
        };
        let bytes = slot_bytes(key, record)?;
        write_at(&self.file, &bytes, offset(number)).map_err(|error| {
            let message = "the start of a handler could not be recorded";
            StoreError::new(StoreErrorKind::Unavailable, message).with_source(error)
        })?;
        Ok(Slot(number))
    }

    /// Clears the markers of claims whose end is durable, and frees their slots.
    pub(super) fn clear(&self, mut slots: Vec<Slot>) {
        slots.sort_unstable_by_key(|slot| slot.0);
        // Adjacent slots are cleared with one write, which costs a tenth of clearing them separately.
        for run in slots.chunk_by(|slot, next| slot.0 + 1 == next.0) {
            for slots in run.chunks(ZEROES.len() / SLOT_LEN) {
                // The write ends with the first byte of the last slot, which is that slot's `USED` flag.
                let (Some(first), len) = (slots.first(), (slots.len() - 1) * SLOT_LEN + 1) else { continue };
                let zeroes = ZEROES.get(..len).unwrap_or(&ZEROES);
                // A failure is harmless. The next open recognizes these markers as stale, because the records on disk
                // have equal or higher fencing tokens.
                if let Err(error) = write_at(&self.file, zeroes, offset(first.0)) {
                    tracing::warn!(%error, "the start markers of finished handlers could not be cleared");
                }
            }
        }
        // Reuse the lowest slot first, so that claims that are made together get adjacent slots.
        self.free().slots.extend(slots.iter().rev().map(|slot| slot.0));
    }

    fn free(&self) -> MutexGuard<'_, FreeSlots> {
        self.free.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn allocate_slot(&self) -> u32 {
        let mut free = self.free();
        free.slots.pop().unwrap_or_else(|| {
            let number = free.next;
            free.next = number.saturating_add(1);
            number
        })
    }
}

/// Reads the journal in `directory` without modifying it. A missing file is an error, and an empty file yields empty
/// contents.
pub(crate) fn read_only(directory: &Path) -> Result<JournalContents, StoreError> {
    let journal_error = |kind, detail: &str| {
        StoreError::new(kind, format!("the store {}: {FILE_NAME} {detail}", directory.display()))
    };
    match std::fs::read(directory.join(FILE_NAME)) {
        Ok(bytes) if bytes.is_empty() => Ok(JournalContents::default()),
        Ok(bytes) => match read(&bytes) {
            Some((contents, _)) => Ok(contents),
            None => Err(journal_error(
                StoreErrorKind::Corrupt,
                "is damaged or is not a journal of started handlers",
            )),
        },
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Err(journal_error(StoreErrorKind::Corrupt, "is missing"))
        }
        Err(error) => Err(journal_error(StoreErrorKind::Unavailable, &format!("cannot be read ({error})"))
            .with_source(error)),
    }
}

pub(super) fn read_disk_usage(directory: &Path) -> Option<[u8; 9]> {
    read_field(directory, DISK_USAGE_OFFSET)
}

pub(super) fn read_allowed_bytes(directory: &Path) -> Option<u64> {
    read_field(directory, ALLOWED_BYTES_OFFSET).map(u64::from_be_bytes).filter(|bytes| *bytes > 0)
}

fn read_field<const LEN: usize>(directory: &Path, offset: usize) -> Option<[u8; LEN]> {
    let mut header = vec![0; offset + LEN];
    File::open(directory.join(FILE_NAME)).ok()?.read_exact(&mut header).ok()?;
    header.last_chunk().copied()
}

fn header(batch: u64) -> Vec<u8> {
    [MAGIC.as_slice(), &batch.to_be_bytes()].concat()
}

fn offset(slot: u32) -> u64 {
    HEADER_LEN as u64 + u64::from(slot) * SLOT_LEN as u64
}

fn slot_bytes(key: &DedupKey, record: &Record) -> Result<Vec<u8>, StoreError> {
    /// The slot header: the `USED` flag, then the length and the checksum of the body.
    const SLOT_HEADER_LEN: usize = 11;
    let mut bytes = Vec::with_capacity(SLOT_LEN / 4);
    bytes.resize(SLOT_HEADER_LEN, 0);
    bytes.extend_from_slice(&encoding::key_len(key));
    key.encode_to(&mut bytes);
    let mut bytes = encoding::append(bytes, record)?;
    if let Some((slot_header, body)) = bytes.split_first_chunk_mut::<SLOT_HEADER_LEN>() {
        // The length always fits; see `SLOT_LEN`.
        let len = u16::try_from(body.len()).unwrap_or(u16::MAX).to_be_bytes();
        let [used, first, second, body_checksum @ ..] = slot_header;
        (*used, [*first, *second], *body_checksum) = (USED, len, checksum(body));
    }
    Ok(bytes)
}

fn checksum(body: &[u8]) -> [u8; 8] {
    xxh3_64(body).to_be_bytes()
}

/// Parses the file into its contents and its free slots. Returns `None` if the file is empty or is not a journal. A
/// torn slot counts as free.
fn read(bytes: &[u8]) -> Option<(JournalContents, FreeSlots)> {
    let (magic, rest) = bytes.split_first_chunk::<8>()?;
    let batch = u64::from_be_bytes(*rest.first_chunk::<8>()?);
    if magic != MAGIC {
        return None;
    }
    let epoch =
        rest.get(8..).and_then(<[u8]>::first_chunk::<8>).map_or(0, |epoch| u64::from_be_bytes(*epoch));
    let mut contents = JournalContents { batch, epoch, started: Vec::new() };
    let mut free = FreeSlots::default();
    for slot in bytes.get(HEADER_LEN..).unwrap_or_default().chunks(SLOT_LEN) {
        match read_slot(slot) {
            Some((key, record)) => contents.started.push((Slot(free.next), key, record)),
            None => free.slots.push(free.next),
        }
        free.next = free.next.saturating_add(1);
    }
    Some((contents, free))
}

fn read_slot(slot: &[u8]) -> Option<(DedupKey, Record)> {
    let (&USED, rest) = slot.split_first()? else { return None };
    let (len, rest) = rest.split_first_chunk::<2>()?;
    let (stored_checksum, rest) = rest.split_first_chunk::<8>()?;
    let body = rest.get(..usize::from(u16::from_be_bytes(*len)))?;
    if *stored_checksum != checksum(body) {
        return None;
    }
    let (key_len, rest) = body.split_first_chunk::<2>()?;
    let (key, record) = rest.split_at_checked(usize::from(u16::from_be_bytes(*key_len)))?;
    Some((DedupKey::decode(key)?, encoding::decode(record)?))
}

/// Returns whether an open file has been deleted. That is possible only on Unix.
#[cfg(unix)]
pub(super) fn is_deleted(file: &File) -> bool {
    file.metadata().is_ok_and(|file| std::os::unix::fs::MetadataExt::nlink(&file) == 0)
}

#[cfg(not(unix))]
pub(super) const fn is_deleted(_: &File) -> bool {
    false
}

#[cfg(unix)]
pub(crate) fn write_at(file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
    std::os::unix::fs::FileExt::write_all_at(file, bytes, offset)
}

#[cfg(windows)]
pub(crate) fn write_at(file: &File, mut bytes: &[u8], mut offset: u64) -> io::Result<()> {
    while !bytes.is_empty() {
        let written = std::os::windows::fs::FileExt::seek_write(file, bytes, offset)?;
        bytes = bytes.get(written..).unwrap_or_default();
        offset += written as u64;
    }
    Ok(())
}
