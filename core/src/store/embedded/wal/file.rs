//! The two files of the write-ahead log, and the format of the frames in them. Each frame holds one batch.
//!
//! Each file and each frame starts with a random nonce that is chosen when the store is opened. Values contain
//! untrusted bytes from message senders. Without a secret nonce, a sender could craft a value that recovery would
//! mistake for a frame.

use std::fs::File;
use std::io;
use std::path::Path;

use xxhash_rust::xxh3::xxh3_64;

use super::paths;
use crate::store::embedded::disk::Batch;
use crate::store::embedded::journal::{is_deleted, write_at};
use crate::store::embedded::open::sync_directory;
use crate::store::embedded::permissions;

/// The random value that identifies the frames written since the store was opened.
pub(super) type Nonce = [u8; 8];
pub(super) const NONCE_LEN: usize = size_of::<Nonce>();
/// The length of a frame header: the nonce, a checksum of the rest, the length of the entries, and the batch number.
const HEADER_LEN: usize = NONCE_LEN + 8 + 4 + 8;
/// The value length that marks a deleted key.
const REMOVED: u32 = u32::MAX;

/// How many bytes a file grows by at a time. It is small in tests, which read whole files thousands of times.
pub(super) const GROWTH_STEP: usize = if cfg!(test) { 4 << 10 } else { 256 << 10 };
static ZERO_PAGE: [u8; 4096] = [0; 4096];

pub(super) struct LogFiles {
    nonce: Nonce,
    /// The active file, which is overwritten from the start.
    file: File,
    offset: u64,
    /// The file that becomes active at the next rotation.
    other: File,
    /// Encoded frames that have not been written yet.
    next: Vec<u8>,
    /// The lengths of `file` and `other`.
    sizes: [u64; 2],
}

impl LogFiles {
    /// Creates two empty log files, replacing any existing files.
    pub(super) fn create(directory: &Path) -> io::Result<Self> {
        let [file, other] =
            paths(directory).map(|path| permissions::write_options().create(true).truncate(true).open(path));
        let file = file?;
        let other = other?;
        let nonce: Nonce = rand::random();
        for file in [&file, &other] {
            write_at(file, &nonce, 0)?;
            file.sync_all()?;
        }
        sync_directory(directory)?;
        let first_offset = NONCE_LEN as u64;
        Ok(Self { nonce, file, offset: first_offset, other, next: Vec::new(), sizes: [first_offset; 2] })
    }

    #[cfg(test)]
    pub(super) fn write_to(&mut self, file: File) {
        self.file = file;
    }

    /// Returns the number of bytes that have been written to the active file since it became active.
    pub(super) const fn len(&self) -> u64 {
        self.offset
    }

    /// Returns the total size of both files, including preallocated space.
    pub(super) const fn size(&self) -> u64 {
        let [file, other] = self.sizes;
        file + other
    }

    /// Encodes `batch` as a frame in memory. The next call to `write` appends it to the active file.
    pub(super) fn add(&mut self, number: u64, batch: &Batch) {
        let head = self.next.len();
        self.next.resize(head + HEADER_LEN, 0);
        for (key, value) in batch {
            // The lengths always fit: a key has a few hundred bytes at most, and a value at most 1 MiB.
            self.next.extend_from_slice(&u16::try_from(key.len()).unwrap_or(u16::MAX).to_le_bytes());
            let len = value.as_ref().map_or(REMOVED, |value| u32::try_from(value.len()).unwrap_or(REMOVED));
            self.next.extend_from_slice(&len.to_le_bytes());
            self.next.extend_from_slice(key);
            self.next.extend_from_slice(value.as_deref().unwrap_or_default());
        }
        let Some((nonce, frame)) = self.next.get_mut(head..).and_then(|frame| frame.split_first_chunk_mut())
        else {
            return;
        };
        *nonce = self.nonce;
        let len = u32::try_from(frame.len() + NONCE_LEN - HEADER_LEN).unwrap_or(u32::MAX).to_le_bytes();
        if let Some((checksum, rest)) = frame.split_first_chunk_mut::<8>() {
            rest.iter_mut()
                .zip(len.into_iter().chain(number.to_le_bytes()))
                .for_each(|(to, byte)| *to = byte);
            *checksum = xxh3_64(rest).to_le_bytes();
        }
    }

    pub(super) fn write(&mut self) -> io::Result<()> {
        let end = self.offset + self.next.len() as u64;
        let [size, _] = &mut self.sizes;
        if end > *size {
            // Preallocate, so that most syncs do not change the file's length. That would cost the file system an
            // extra write to its own journal.
            let new_size = end + GROWTH_STEP as u64;
            while *size < new_size {
                // Linux caches a larger write as one unit, and then counts all of it as written with every sync.
                let len = usize::try_from(new_size - *size).unwrap_or(usize::MAX);
                let zeroes = ZERO_PAGE.get(..len).unwrap_or(&ZERO_PAGE);
                write_at(&self.file, zeroes, *size)?;
                *size += zeroes.len() as u64;
            }
        }
        write_at(&self.file, &self.next, self.offset)?;
        self.offset = end;
        self.next.clear();
        Ok(())
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    /// Makes the other file the active file, and starts writing at its beginning.
    pub(super) fn rotate(&mut self) {
        std::mem::swap(&mut self.file, &mut self.other);
        self.sizes.reverse();
        self.offset = NONCE_LEN as u64;
    }

    /// Returns whether a log file has been deleted since it was opened. A deleted file still accepts writes, but they
    /// are lost.
    ///
    /// Do not call this after every write. That makes the file system update the file's timestamps for each write,
    /// which costs an eighth of the throughput.
    pub(super) fn is_deleted(&self) -> bool {
        is_deleted(&self.file) || is_deleted(&self.other)
    }

    pub(super) fn clear(&mut self) -> io::Result<()> {
        for file in [&self.file, &self.other] {
            file.set_len(0)?;
            file.sync_all()?;
        }
        Ok(())
    }
}

/// One batch as it is stored in a log file.
pub(super) struct Frame<'a> {
    pub(super) number: u64,
    entries: &'a [u8],
}

impl<'a> Frame<'a> {
    /// Parses the frame at the start of `bytes`. Returns `None` unless its nonce and checksum match.
    pub(super) fn at(bytes: &'a [u8], nonce: Nonce) -> Option<Self> {
        let (checksum, rest) = bytes.strip_prefix(&nonce)?.split_first_chunk::<8>()?;
        let (len, body) = rest.split_first_chunk::<4>()?;
        let (number, entries) = body.split_first_chunk::<8>()?;
        let entries = entries.get(..usize::try_from(u32::from_le_bytes(*len)).ok()?)?;
        let checksummed = rest.get(..HEADER_LEN - NONCE_LEN - 8 + entries.len())?;
        (xxh3_64(checksummed).to_le_bytes() == *checksum)
            .then(|| Self { number: u64::from_le_bytes(*number), entries })
    }

    pub(super) const fn len(&self) -> usize {
        HEADER_LEN + self.entries.len()
    }

    /// Parses the consecutive frames at the start of a file. Also returns the remaining bytes, which are left over
    /// from an earlier rotation or from an incomplete write.
    pub(super) fn all(file: &'a [u8]) -> (Vec<Self>, &'a [u8]) {
        let mut frames: Vec<Self> = Vec::new();
        let Some((nonce, mut bytes)) = file.split_first_chunk() else { return (frames, file) };
        while let Some(frame) = Self::at(bytes, *nonce)
            && frames.last().is_none_or(|last| frame.number == last.number + 1)
        {
            bytes = bytes.get(frame.len()..).unwrap_or_default();
            frames.push(frame);
        }
        (frames, bytes)
    }

    /// Finds all intact frames at any offset in `bytes` that have one of the two nonces.
    pub(super) fn anywhere(bytes: &'a [u8], nonces: [Option<Nonce>; 2]) -> impl Iterator<Item = Self> {
        let [one, other] = nonces.map(|nonce| nonce.map_or(0, |[first, ..]| first));
        let at =
            move |at: usize| nonces.iter().flatten().find_map(|nonce| Self::at(bytes.get(at..)?, *nonce));
        memchr::memchr2_iter(one, other, bytes).filter_map(at)
    }

    /// Adds the frame's entries to `batch`. Returns `None` if they are malformed.
    pub(super) fn read_into(&self, batch: &mut Batch) -> Option<()> {
        let mut rest = self.entries;
        while !rest.is_empty() {
            let (key_len, after) = rest.split_first_chunk::<2>()?;
            let (value_len, after) = after.split_first_chunk::<4>()?;
            let (key, after) = after.split_at_checked(usize::from(u16::from_le_bytes(*key_len)))?;
            let (value, after) = match u32::from_le_bytes(*value_len) {
                REMOVED => (None, after),
                len => {
                    let (value, after) = after.split_at_checked(usize::try_from(len).ok()?)?;
                    (Some(value.to_vec()), after)
                }
            };
            batch.insert(key.to_vec(), value);
            rest = after;
        }
        Some(())
    }
}
