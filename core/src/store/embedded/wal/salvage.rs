//! What is whole behind the damage in a log. It is only read: in the database it would make a store that has forgotten
//! outcomes look whole.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use super::file::Frame;
use super::memtables::Memtables;
use super::recover::{last_batch, read, log_io_error};
use crate::error::StoreError;
use crate::store::embedded::disk::{Batch, Database, Disk, Entry};

/// A database, and over it every batch of the log that it does not have.
#[derive(Debug)]
pub(in super::super) struct SalvagedDisk {
    disk: Arc<dyn Database>,
    memtables: Memtables,
}

impl SalvagedDisk {
    /// With a sentence for each run of batches that is missing between them.
    pub(in super::super) fn read(
        directory: &Path,
        disk: Arc<dyn Database>,
    ) -> Result<(Self, Vec<String>), StoreError> {
        let files = read(directory).map_err(log_io_error)?;
        let nonces = files.each_ref().map(|bytes| bytes.first_chunk().copied());
        let mut frames: Vec<_> = files.iter().flat_map(|bytes| Frame::anywhere(bytes, nonces)).collect();
        frames.sort_by_key(|frame| frame.number);
        let (memtables, mut missing) = (Memtables::default(), Vec::new());
        // Where the database can't say, only the newest that follow each other: it may have later values than the rest.
        let newest = frames.chunk_by(|one, next| one.number + 1 == next.number).next_back();
        let newest = newest.and_then(<[_]>::first).map_or(1, |frame| frame.number);
        let mut next = last_batch(&*disk).map_or_else(
            |_| {
                missing.push("which batches of the log the database has".to_owned());
                newest
            },
            |last| last + 1,
        );
        for frame in frames {
            let mut batch = Batch::new();
            if frame.number < next || frame.read_into(&mut batch).is_none() {
                continue;
            }
            match frame.number - next {
                0 => {}
                1 => missing.push(format!("batch {next} of the log")),
                _ => missing.push(format!("batches {next} to {} of the log", frame.number - 1)),
            }
            memtables.put(batch);
            next = frame.number + 1;
        }
        Ok((Self { disk, memtables }, missing))
    }
}

impl Disk for SalvagedDisk {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.memtables.get(key).map_or_else(|| self.disk.get(key), Ok)
    }

    fn scan(&self, prefix: &[u8], after: &[u8], limit: usize) -> Result<Vec<Entry>, StoreError> {
        self.memtables.scan(&*self.disk, prefix, after, limit)
    }

    fn size(&self) -> Option<u64> {
        self.disk.size()
    }
}
