//! Which handlers were running when the process died.
//!
//! A claim lives in memory only: when the file is opened again its holder is gone anyway. But that its
//! handler had *started* must survive a kill, or a message that takes its process with it would look new at
//! every restart, for ever. Writing that to the database would double the writes of every message. So a
//! started claim is noted in a slot of a small file beside it, by one `write` that is not synced: the
//! operating system keeps it when the process dies. A power loss may take the note, and then one interruption
//! is not charged. Who must know of each has the file synced first.
//!
//! The file's head holds the number of the last batch that was made durable. If the database comes back with
//! an older one, it has lost its end, and the store is not opened as if nothing were missing. For the same
//! reason a journal that is gone, or is no journal, is an error. Who wants to go on without it says so with an
//! empty file.
//!
//! The file is not preallocated: to grow by a slot costs no more than to write one. A slot lies within a page, so that
//! no kill tears it. `cargo xtask bench upkeep notes` measures what notes cost.

#[cfg(test)]
mod tests;

use std::fs::{File, OpenOptions};
use std::io::{self, Read};
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};

use xxhash_rust::xxh3::xxh3_64;

use super::encoding;
use crate::claim::Record;
use crate::error::{StoreError, StoreErrorKind};
use crate::message::id::DedupKey;

pub(super) const FILE_NAME: &str = "einmal.started";

/// The head: this, then the number of the last durable batch, then how often the store has been opened.
const MAGIC: &[u8; 8] = b"EINMAL\0\x02";
const HEADER_LEN: usize = 4096;
/// A key has at most 547 bytes encoded, and a started record, which has neither result nor reason, at
/// most 150.
const SLOT_LEN: usize = 1024;
const USED: u8 = 1;
/// What notes are cleared with, many by one write.
static ZEROES: [u8; 32 * SLOT_LEN] = [0; 32 * SLOT_LEN];

/// A place in the file.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Slot(u32);

#[derive(Debug)]
pub(super) struct Journal {
    file: File,
    free: Mutex<FreeSlots>,
}

#[derive(Debug, Default)]
struct FreeSlots {
    slots: Vec<u32>,
    next: u32,
}

/// What a journal said when it was opened.
#[derive(Debug, Default)]
pub(crate) struct JournalContents {
    pub(crate) batch: u64,
    /// Only for a store whose database can't tell it any more; 0 when it is not there either.
    pub(super) epoch: u64,
    pub(super) started: Vec<(Slot, DedupKey, Record)>,
}

impl Journal {
    /// Opens the file and reads what it says. What it says stays in it until [cleared](Journal::clear).
    /// While the store is being made the file is made too, whatever is there.
    pub(super) fn open(directory: &Path, creating: bool) -> Result<(Self, JournalContents), StoreError> {
        let path = directory.join(FILE_NAME);
        let failed = |kind, detail: &str| {
            StoreError::new(kind, format!("the store {}: {FILE_NAME} {detail}", directory.display()))
        };
        let io = |error: io::Error| {
            let detail = format!("can't be read or written ({error})");
            failed(StoreErrorKind::Unavailable, &detail).with_source(error)
        };
        let opened = OpenOptions::new().read(true).write(true).create(creating).truncate(false).open(path);
        let mut file = match opened {
            Err(error) if error.kind() == io::ErrorKind::NotFound && !creating => {
                let detail = "is missing. With an empty file of that name the store goes on without its notes: \
                            it forgets which handlers were interrupted, and can't tell whether its last \
                            batches are there";
                return Err(failed(StoreErrorKind::Corrupt, detail));
            }
            opened => opened.map_err(io)?,
        };
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).map_err(io)?;
        let (contents, free) = match read(&bytes) {
            Some(found) => found,
            None if creating || bytes.is_empty() => {
                if !creating {
                    tracing::warn!(path = %directory.display(), "{FILE_NAME} is empty: going on without notes");
                }
                file.set_len(0).and_then(|()| write_at(&file, &header(0), 0)).map_err(io)?;
                Default::default()
            }
            None => return Err(failed(StoreErrorKind::Corrupt, "has another content than notes")),
        };
        Ok((Self { file, free: Mutex::new(free) }, contents))
    }

    /// Makes what it says survive a power loss too.
    pub(super) fn sync(&self) -> io::Result<()> {
        self.file.sync_all()
    }

    /// Whether the file was deleted while it is open, and the database's with it most likely: they go on taking
    /// writes, and nobody will ever read them.
    pub(super) fn is_deleted(&self) -> bool {
        is_deleted(&self.file)
    }

    /// Batch `number` is durable.
    pub(super) fn record_batch(&self, number: u64) -> io::Result<()> {
        write_at(&self.file, &number.to_be_bytes(), MAGIC.len() as u64)
    }

    /// The store is opened for the `epoch`th time.
    pub(super) fn record_epoch(&self, epoch: u64) -> io::Result<()> {
        write_at(&self.file, &epoch.to_be_bytes(), MAGIC.len() as u64 + 8)
    }

    /// The handler of `record`'s claim is about to run, or its lease has changed.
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
            let message = "the start of a handler could not be noted";
            StoreError::new(StoreErrorKind::Unavailable, message).with_source(error)
        })?;
        Ok(Slot(number))
    }

    /// The claims in `slots` have ended, and that is durable.
    pub(super) fn clear(&self, mut slots: Vec<Slot>) {
        slots.sort_unstable_by_key(|slot| slot.0);
        // Neighbours are cleared by one write: it costs a tenth of one for each.
        for run in slots.chunk_by(|slot, next| slot.0 + 1 == next.0) {
            for slots in run.chunks(ZEROES.len() / SLOT_LEN) {
                let (Some(first), len) = (slots.first(), (slots.len() - 1) * SLOT_LEN + 1) else { continue };
                let zeroes = ZEROES.get(..len).unwrap_or(&ZEROES);
                // If this fails the notes stay; the records on disk have fences that are not lower, and show them
                // to be of the past.
                if let Err(error) = write_at(&self.file, zeroes, offset(first.0)) {
                    tracing::warn!(%error, "notes of started handlers could not be cleared");
                }
            }
        }
        // The lowest is the next to be taken, so that claims made together stay neighbours.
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

/// What the journal in `directory` says, which stays as it is. A missing one is an error, and an empty one says
/// nothing.
pub(crate) fn read_only(directory: &Path) -> Result<JournalContents, StoreError> {
    let failed = |kind, detail: &str| {
        StoreError::new(kind, format!("the store {}: {FILE_NAME} {detail}", directory.display()))
    };
    match std::fs::read(directory.join(FILE_NAME)) {
        Ok(bytes) if bytes.is_empty() => Ok(JournalContents::default()),
        Ok(bytes) => match read(&bytes) {
            Some((contents, _)) => Ok(contents),
            None => Err(failed(StoreErrorKind::Corrupt, "has another content than notes")),
        },
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Err(failed(StoreErrorKind::Corrupt, "is missing"))
        }
        Err(error) => {
            Err(failed(StoreErrorKind::Unavailable, &format!("can't be read ({error})")).with_source(error))
        }
    }
}

fn header(batch: u64) -> Vec<u8> {
    [MAGIC.as_slice(), &batch.to_be_bytes()].concat()
}

fn offset(slot: u32) -> u64 {
    HEADER_LEN as u64 + u64::from(slot) * SLOT_LEN as u64
}

fn slot_bytes(key: &DedupKey, record: &Record) -> Result<Vec<u8>, StoreError> {
    /// Used, length and sum of the rest.
    const SLOT_HEADER_LEN: usize = 11;
    let mut bytes = Vec::with_capacity(SLOT_LEN / 4);
    bytes.resize(SLOT_HEADER_LEN, 0);
    bytes.extend_from_slice(&encoding::key_len(key));
    key.encode_to(&mut bytes);
    let mut bytes = encoding::append(bytes, record)?;
    if let Some((slot_header, body)) = bytes.split_first_chunk_mut::<SLOT_HEADER_LEN>() {
        // See `SLOT_LEN`: it fits.
        let len = u16::try_from(body.len()).unwrap_or(u16::MAX).to_be_bytes();
        let [used, first, second, body_checksum @ ..] = slot_header;
        (*used, [*first, *second], *body_checksum) = (USED, len, checksum(body));
    }
    Ok(bytes)
}

fn checksum(body: &[u8]) -> [u8; 8] {
    xxh3_64(body).to_be_bytes()
}

/// What the file says, and which slots are free; `None` when it is not one of ours, or empty. A torn slot is
/// a free one.
fn read(bytes: &[u8]) -> Option<(JournalContents, FreeSlots)> {
    let (magic, rest) = bytes.split_first_chunk::<8>()?;
    let batch = u64::from_be_bytes(*rest.first_chunk::<8>()?);
    if magic != MAGIC {
        return None;
    }
    let epoch =
        rest.get(8..).and_then(<[u8]>::first_chunk::<8>).map_or(0, |epoch| u64::from_be_bytes(*epoch));
    let (mut contents, mut free) = (JournalContents { batch, epoch, started: Vec::new() }, FreeSlots::default());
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
    let (contents, rest) = rest.split_first_chunk::<8>()?;
    let body = rest.get(..usize::from(u16::from_be_bytes(*len)))?;
    if *contents != checksum(body) {
        return None;
    }
    let (key_len, rest) = body.split_first_chunk::<2>()?;
    let (key, record) = rest.split_at_checked(usize::from(u16::from_be_bytes(*key_len)))?;
    Some((DedupKey::decode(key)?, encoding::decode(record)?))
}

/// Where it can be: on other systems an open file can't be deleted.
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
