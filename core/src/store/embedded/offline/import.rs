//! Creates a store from an export.

use std::collections::HashMap;
use std::io::Read;

use super::epoch_from_wall_time;
use super::format::{self, ExportReader, ExportSummary, damaged_error};
use super::new_store::NewStore;
use crate::claim::Record;
use crate::clock::Timestamp;
use crate::error::{StoreError, StoreErrorKind};
use crate::message::id::{DedupKey, Scope};
use crate::store::StoreTime;
use crate::store::embedded::config::{BaseConfig, EmbeddedConfig};
use crate::store::embedded::disk::{Batch, Database, changes};
use crate::store::embedded::encoding::{self, StoreMetadata};
use crate::store::embedded::engine::Engine;
use crate::store::embedded::periods::{self, PeriodChanges};
use crate::store::embedded::queue::BatchOverlay;
use crate::store::embedded::{EmbeddedStore, StoreFormat, chunks};
use crate::store::queue::ordered;

/// The limits on one write to the database.
const MAX_ENTRIES: usize = 65_536;
const MAX_BYTES: usize = 16 << 20;
/// The counts per period are written after this many records, which bounds their memory.
const RECORDS_PER_COUNT: u64 = 1 << 20;

/// What to do with an export that has [missing](super::Exported::missing) data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Incomplete {
    /// Refuse the export.
    #[default]
    Refuse,
    /// Import the available data. Messages whose outcomes are missing run again if they are redelivered, and missing
    /// outbox messages are never delivered.
    Accept,
}

/// The summary of an import.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Imported {
    /// The number of imported message records.
    pub records: u64,
    /// The number of imported entries in the trees that handlers write to.
    pub user_entries: u64,
    /// A description of each piece of data that was missing from the export.
    pub missing: Vec<String>,
}

impl<E: Engine> EmbeddedStore<E> {
    /// Creates the store at `config`, in an empty directory, from the output of [`export`](EmbeddedStore::export).
    /// The export can come from either engine and either format. The new store has the compact format.
    ///
    /// The new store continues where the old store stopped, with the same message IDs, fencing tokens, clock and
    /// interrupted handlers. Stop using the old store, because two copies do not deduplicate against each other.
    ///
    /// The new files are as small as possible, so exporting and importing is also the way to compact a store. The
    /// directory cannot be opened until an import has finished. A refused import leaves only the file
    /// `einmal.unfinished`, and can be repeated. This function blocks.
    ///
    /// # Errors
    /// - [`Misuse`](StoreErrorKind::Misuse) if the directory is not empty, or if the export is incomplete and
    ///   `incomplete` refuses that.
    /// - [`Corrupt`](StoreErrorKind::Corrupt) if the input is damaged or is not an export.
    /// - [`Unavailable`](StoreErrorKind::Unavailable) if the input cannot be read or the store cannot be written.
    pub fn import(
        config: &EmbeddedConfig<E>,
        from: impl Read,
        incomplete: Incomplete,
    ) -> Result<Imported, StoreError> {
        Self::import_as(config, from, incomplete, StoreFormat::Compact)
    }

    pub(super) fn import_as(
        config: &EmbeddedConfig<E>,
        from: impl Read,
        incomplete: Incomplete,
        format: StoreFormat,
    ) -> Result<Imported, StoreError> {
        let (mut source, header) = ExportReader::begin(from)?;
        let time = StoreTime::begin(config.base.clock.clone());
        let metadata = header.metadata.unwrap_or_else(|| StoreMetadata {
            epoch: epoch_from_wall_time(config.base.clock.wall()),
            batch: 0,
            mark: time.mark(),
        });
        let is_allowed = |name: &str| name == "lost+found";
        let new_store = NewStore::begin(config, is_allowed)?;
        let importer = Importer::new::<E>(&*new_store.disk, format, metadata.mark.store_time);
        match importer.run(&mut source, &config.base, incomplete) {
            Ok((imported, start_markers)) => {
                new_store.finish(format, &metadata, &start_markers).map(|()| imported)
            }
            Err(error) => {
                // If files remain, the next import says so.
                drop(new_store.discard(is_allowed));
                Err(error)
            }
        }
    }
}

/// Writes the frames of an export to the database in batches, and rebuilds the expiry lists and key counts.
struct Importer<'a> {
    disk: &'a dyn Database,
    format: StoreFormat,
    /// Undecodable records are indexed as expiring at this time (now), so that the first purge checks them.
    undecodable_at: Timestamp,
    batch: Batch,
    bytes: usize,
    /// The keys in `batch` with their expiry times, for the expiry index.
    due: Vec<(Timestamp, DedupKey)>,
    /// The number of expiry lists written so far, which makes their keys unique.
    list_count: u64,
    /// The counts that have not been written yet, if the store counts records by period.
    periods: Option<PeriodChanges>,
    scopes: HashMap<Scope, u64>,
    start_markers: Vec<(DedupKey, Record)>,
    totals: ExportSummary,
}

impl<'a> Importer<'a> {
    fn new<E: Engine>(disk: &'a dyn Database, format: StoreFormat, undecodable_at: Timestamp) -> Self {
        Self {
            disk,
            format,
            undecodable_at,
            batch: Batch::new(),
            bytes: 0,
            due: Vec::new(),
            list_count: 0,
            periods: periods::applies::<E>(format).then(PeriodChanges::default),
            scopes: HashMap::new(),
            start_markers: Vec::new(),
            totals: ExportSummary::default(),
        }
    }

    /// Writes all frames of `source`. Returns the start markers too, which belong in the journal.
    fn run(
        mut self,
        source: &mut ExportReader<impl Read>,
        base: &BaseConfig,
        incomplete: Incomplete,
    ) -> Result<(Imported, Vec<(DedupKey, Record)>), StoreError> {
        let summary = loop {
            match source.next()? {
                Ok(frame) => self.take(frame)?,
                Err(summary) => break summary,
            }
        };
        let entry_counts = |a: &ExportSummary| (a.records, a.user_entries, a.appended, a.start_markers);
        if entry_counts(&self.totals) != entry_counts(&summary) {
            return Err(damaged_error("does not contain the number of entries that its trailer states"));
        }
        if incomplete == Incomplete::Refuse && !summary.missing.is_empty() {
            let detail = format!(
                "the export is incomplete and was refused; it is missing: {}. To recover the rest, import the store's \
                 export with `--accept-incomplete`",
                summary.missing.join("; ")
            );
            return Err(base.error(StoreErrorKind::Misuse, &detail));
        }
        let disk = self.disk;
        let start_markers = self.end()?;
        let mut missing = summary.missing;
        if !missing.is_empty() {
            // Rebuild the queue counters. Otherwise a queue would expect rows that are missing.
            let mut batch = Batch::new();
            let removed = ordered::recount(&mut BatchOverlay(disk, &mut batch))?;
            disk.write_durably(changes(&batch), &[])?;
            missing.extend(
                (removed > 0).then(|| format!("{removed} queue entries that were only partly readable")),
            );
        }
        Ok((
            Imported { records: summary.records, user_entries: summary.user_entries, missing },
            start_markers,
        ))
    }

    fn take(&mut self, frame: format::Frame) -> Result<(), StoreError> {
        let format::Frame { tag, key, value } = frame;
        match tag {
            format::RECORD => {
                let key = DedupKey::decode(&key).ok_or_else(|| damaged_error("contains an invalid key"))?;
                let decoded = chunks::decode(&value);
                let value = match &decoded {
                    Some((record, 0)) => chunks::encode_inline(self.format, record)?,
                    _ => value,
                };
                let expires_at = decoded.map(|(record, _)| record.expires_at);
                match self.periods.as_mut().zip(periods::of(&value)) {
                    Some((periods, period)) => periods.add(period, key.scope(), 1),
                    None => self.due.push((expires_at.unwrap_or(self.undecodable_at), key.clone())),
                }
                *self.scopes.entry(key.scope().clone()).or_default() += 1;
                self.totals.records += 1;
                if self.totals.records.is_multiple_of(RECORDS_PER_COUNT) {
                    self.apply_with_periods()?;
                }
                self.put(encoding::record_key(self.format, &key), value)
            }
            format::CHUNK => self.put(encoding::chunk_key_from_suffix(&key), value),
            format::QUEUE => self.put(encoding::queue_key_from_suffix(&key), value),
            format::USER => {
                self.totals.user_entries += 1;
                self.put(encoding::user_key_from_suffix(&key), value)
            }
            format::APPENDED => {
                self.totals.appended += 1;
                self.put(encoding::appended_key_from_suffix(&key), value)
            }
            format::START_MARKER => {
                let marker = DedupKey::decode(&key).zip(encoding::decode(&value));
                self.start_markers
                    .push(marker.ok_or_else(|| damaged_error("contains an invalid start marker"))?);
                self.totals.start_markers += 1;
                Ok(())
            }
            _ => Err(damaged_error("contains a kind of data that this version of Einmal does not know")),
        }
    }

    fn put(&mut self, key: Vec<u8>, value: Vec<u8>) -> Result<(), StoreError> {
        self.bytes += key.len() + value.len();
        self.batch.insert(key, Some(value));
        if self.batch.len() < MAX_ENTRIES && self.bytes < MAX_BYTES {
            return Ok(());
        }
        self.apply()
    }

    fn apply_with_periods(&mut self) -> Result<(), StoreError> {
        if let Some(periods) = &mut self.periods {
            std::mem::take(periods).stage(self.disk, &mut self.batch)?;
        }
        self.apply()
    }

    fn apply(&mut self) -> Result<(), StoreError> {
        let due = std::mem::take(&mut self.due);
        for (at, list) in
            encoding::expiry_lists(self.format, due.iter().map(|(at, key)| (*at, key)).collect())
        {
            self.list_count += 1;
            self.batch.insert(encoding::expiry_key(at, self.list_count), Some(list));
        }
        self.bytes = 0;
        self.disk.write_durably(changes(&std::mem::take(&mut self.batch)), &[])
    }

    /// Writes the key counts and the last batch, and returns the start markers.
    fn end(mut self) -> Result<Vec<(DedupKey, Record)>, StoreError> {
        for (scope, count) in std::mem::take(&mut self.scopes) {
            self.put(encoding::count_key(scope.as_str()), encoding::encode(&count)?)?;
        }
        self.apply_with_periods()?;
        Ok(self.start_markers)
    }
}
