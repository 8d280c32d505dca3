//! Reads the intact batches after a damaged part of the write-ahead log, for an export.
//!
//! These batches are never written to the database, because a store that has lost outcomes would then look intact.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use super::file::Frame;
use super::memtables::Memtables;
use super::recover::{last_batch, log_io_error, read};
use crate::error::StoreError;
use crate::store::embedded::disk::{Batch, Database, Disk, Entry};

/// A read-only view of a database, overlaid with every intact log batch that the database does not contain.
#[derive(Debug)]
pub(in super::super) struct SalvagedDisk {
    disk: Arc<dyn Database>,
    memtables: Memtables,
}

impl SalvagedDisk {
    /// Reads the log in `directory`. Also returns a description of each range of missing batches.
    pub(in super::super) fn read(
        directory: &Path,
        disk: Arc<dyn Database>,
    ) -> Result<(Self, Vec<String>), StoreError> {
        let files = read(directory).map_err(log_io_error)?;
        let nonces = files.each_ref().map(|bytes| bytes.first_chunk().copied());
        let mut frames: Vec<_> = files.iter().flat_map(|bytes| Frame::anywhere(bytes, nonces)).collect();
        frames.sort_by_key(|frame| frame.number);
        let memtables = Memtables::default();
        let mut missing = Vec::new();
        // If the database's last batch number is unreadable, use only the newest run of consecutive batches. Older
        // batches could hide newer values in the database.
        let newest = frames.chunk_by(|one, next| one.number + 1 == next.number).next_back();
        let newest = newest.and_then(<[_]>::first).map_or(1, |frame| frame.number);
        let mut next = last_batch(&*disk).map_or_else(
            |_| {
                missing.push("the number of the last log batch in the database".to_owned());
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
