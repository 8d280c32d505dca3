//! The log's two files, and the form of a batch in them.
//!
//! Each begins with a mark that every opening draws anew, and so does each batch. What is in the values lies there as
//! its senders have made it: without a mark that they can't know, they could make what looks like a batch.

use std::fs::File;
use std::io;
use std::path::Path;

use xxhash_rust::xxh3::xxh3_64;

use super::paths;
use crate::store::embedded::disk::Batch;
use crate::store::embedded::journal::{is_deleted, write_at};
use crate::store::embedded::open::sync_directory;

/// The mark of the files of one opening.
pub(super) type Nonce = [u8; 8];
pub(super) const NONCE_LEN: usize = size_of::<Nonce>();
/// In front of a batch: the mark, the sum of all that follows, the length of its entries, its number.
const HEADER_LEN: usize = NONCE_LEN + 8 + 4 + 8;
/// In the place of a value's length: the key was removed.
const REMOVED: u32 = u32::MAX;

/// How much a file grows at once. Tests read all of it thousands of times.
pub(super) const GROWTH_STEP: usize = if cfg!(test) { 4 << 10 } else { 256 << 10 };

pub(super) struct LogFiles {
    nonce: Nonce,
    /// Written to, from its beginning on.
    file: File,
    offset: u64,
    /// Waits for its turn.
    other: File,
    /// Batches on their way into the file.
    next: Vec<u8>,
    /// How long both are.
    sizes: [u64; 2],
}

impl LogFiles {
    /// Two empty files.
    pub(super) fn create(directory: &Path) -> io::Result<Self> {
        let [file, other] =
            paths(directory).map(|path| File::options().write(true).create(true).truncate(true).open(path));
        let (file, other) = (file?, other?);
        let nonce: Nonce = rand::random();
        for file in [&file, &other] {
            write_at(file, &nonce, 0)?;
            file.sync_all()?;
        }
        sync_directory(directory)?;
        let begins = NONCE_LEN as u64;
        Ok(Self { nonce, file, offset: begins, other, next: Vec::new(), sizes: [begins; 2] })
    }

    #[cfg(test)]
    pub(super) fn write_to(&mut self, file: File) {
        self.file = file;
    }

    pub(super) const fn len(&self) -> u64 {
        self.offset
    }

    pub(super) const fn size(&self) -> u64 {
        let [file, other] = self.sizes;
        file + other
    }

    pub(super) fn add(&mut self, number: u64, batch: &Batch) {
        let head = self.next.len();
        self.next.resize(head + HEADER_LEN, 0);
        for (key, value) in batch {
            // A key has at most some hundred bytes, a value at most one MiB.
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
            // Then most syncs write no new length, which takes a file system a write to its own journal.
            let zeroes = vec![0; usize::try_from(end - *size).unwrap_or_default() + GROWTH_STEP];
            write_at(&self.file, &zeroes, *size)?;
            *size += zeroes.len() as u64;
        }
        write_at(&self.file, &self.next, self.offset)?;
        self.offset = end;
        self.next.clear();
        Ok(())
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    /// From now on the other file is written to, from its beginning.
    pub(super) fn rotate(&mut self) {
        std::mem::swap(&mut self.file, &mut self.other);
        self.sizes.reverse();
        self.offset = NONCE_LEN as u64;
    }

    /// Whether one of them was deleted while it is open: it goes on taking writes, and nobody will ever read them. To ask
    /// after each write takes an eighth of the speed: then the file system notes a time for each.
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

/// A batch in a file.
pub(super) struct Frame<'a> {
    pub(super) number: u64,
    entries: &'a [u8],
}

impl<'a> Frame<'a> {
    /// The batch that `bytes` begin with, if it is there as it was written.
    pub(super) fn at(bytes: &'a [u8], nonce: Nonce) -> Option<Self> {
        let (checksum, rest) = bytes.strip_prefix(&nonce)?.split_first_chunk::<8>()?;
        let (len, body) = rest.split_first_chunk::<4>()?;
        let (number, entries) = body.split_first_chunk::<8>()?;
        let entries = entries.get(..usize::try_from(u32::from_le_bytes(*len)).ok()?)?;
        let checksummed = rest.get(..HEADER_LEN - NONCE_LEN - 8 + entries.len())?;
        (xxh3_64(checksummed).to_le_bytes() == *checksum).then(|| Self { number: u64::from_le_bytes(*number), entries })
    }

    pub(super) const fn len(&self) -> usize {
        HEADER_LEN + self.entries.len()
    }

    /// All that follow each other from the beginning of a file, and what comes behind them: the rest of an earlier
    /// turn, or of a batch that was not finished.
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

    /// All that are whole anywhere in `bytes`, under either mark.
    pub(super) fn anywhere(bytes: &'a [u8], nonces: [Option<Nonce>; 2]) -> impl Iterator<Item = Self> {
        let [one, other] = nonces.map(|nonce| nonce.map_or(0, |[first, ..]| first));
        let at = move |at: usize| nonces.iter().flatten().find_map(|nonce| Self::at(bytes.get(at..)?, *nonce));
        memchr::memchr2_iter(one, other, bytes).filter_map(at)
    }

    /// Adds its entries to `batch`; `None` when they are no entries.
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
