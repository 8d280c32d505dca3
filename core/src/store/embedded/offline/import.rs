//! A store made of an export.

use std::collections::HashMap;
use std::io::Read;

use super::epoch_from_wall_time;
use super::new_store::NewStore;
use super::format::{self, ExportSummary, ExportReader, damaged};
use crate::claim::Record;
use crate::clock::Timestamp;
use crate::error::{StoreError, StoreErrorKind};
use crate::message::id::{DedupKey, Scope};
use crate::store::StoreTime;
use crate::store::embedded::EmbeddedStore;
use crate::store::embedded::config::EmbeddedConfig;
use crate::store::embedded::disk::{Batch, Database, changes};
use crate::store::embedded::engine::Engine;
use crate::store::embedded::chunks;
use crate::store::embedded::queue::BatchOverlay;
use crate::store::embedded::encoding::{self, StoreMetadata};
use crate::store::queue::ordered;

/// How much is handed to the database at once.
const MAX_ENTRIES: usize = 65_536;
const MAX_BYTES: usize = 16 << 20;

/// What to do with an export from which something is [missing](super::Exported::missing).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Incomplete {
    /// It is refused.
    #[default]
    Refuse,
    /// It is taken. Messages whose outcomes are missing run again when they are delivered again, and sent ones that are
    /// missing are never delivered.
    Accept,
}

/// What an import put into the store.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Imported {
    /// Records of message ids.
    pub records: u64,
    /// Entries of the user's trees.
    pub user_entries: u64,
    /// What the export said is missing from it.
    pub missing: Vec<String>,
}

impl<E: Engine> EmbeddedStore<E> {
    /// Makes the store of `config`, in an empty directory, of what [`export`](EmbeddedStore::export) wrote of
    /// the same engine or another one. It goes on where that one stopped: ids, fences, time and interrupted
    /// handlers. Take the old one out of the way: two stores that go on from one place know nothing of each
    /// other.
    ///
    /// The file comes out as small as it can be: this is how a store is made compact. Until the import is
    /// finished the directory can't be opened, and a new try needs an empty one. Blocks.
    ///
    /// # Errors
    /// [`Misuse`](StoreErrorKind::Misuse) when the directory is not empty, or when the export is not whole and
    /// `incomplete` does not accept that; [`Corrupt`](StoreErrorKind::Corrupt) when it is damaged or none;
    /// [`Unavailable`](StoreErrorKind::Unavailable) when it can't be read or the store can't be written.
    pub fn import(
        config: &EmbeddedConfig<E>,
        from: impl Read,
        incomplete: Incomplete,
    ) -> Result<Imported, StoreError> {
        let (mut source, header) = ExportReader::begin(from)?;
        let time = StoreTime::begin(config.base.clock.clone());
        let metadata = header.metadata.unwrap_or_else(|| StoreMetadata {
            epoch: epoch_from_wall_time(config.base.clock.wall()),
            batch: 0,
            mark: time.mark(),
        });
        let new_store = NewStore::begin(config, |name| name == "lost+found")?;
        let mut importer = Importer::new(&*new_store.disk, metadata.mark.store_time);
        let summary = loop {
            match source.next()? {
                Ok(frame) => importer.take(frame)?,
                Err(summary) => break summary,
            }
        };
        let Importer { ref counted, .. } = importer;
        let same = |a: &ExportSummary| (a.records, a.user_entries, a.appended, a.notes);
        if same(counted) != same(&summary) {
            return Err(damaged("does not hold what its end says"));
        }
        if incomplete == Incomplete::Refuse && !summary.missing.is_empty() {
            let detail = format!(
                "the export is not whole and was not accepted: {} is missing",
                summary.missing.join("; ")
            );
            return Err(config.base.error(StoreErrorKind::Misuse, &detail));
        }
        let (notes, mut missing) = (importer.end()?, summary.missing);
        if !missing.is_empty() {
            // With counts that are off, a queue would look for rows that are not there.
            let mut batch = Batch::new();
            let removed = ordered::recount(&mut BatchOverlay(&*new_store.disk, &mut batch))?;
            new_store.disk.write_durably(changes(&batch), &[])?;
            missing.extend(
                (removed > 0).then(|| format!("{removed} entries of queues, of which parts were left")),
            );
        }
        new_store.finish(&metadata, &notes)?;
        Ok(Imported { records: summary.records, user_entries: summary.user_entries, missing })
    }
}

/// Entries on their way into the database, and what is made anew of them.
struct Importer<'a> {
    disk: &'a dyn Database,
    /// When a record that can't be decoded is looked at: as soon as can be, like in any other store.
    undecodable_at: Timestamp,
    batch: Batch,
    bytes: usize,
    due: Vec<(Timestamp, DedupKey)>,
    lists: u64,
    scopes: HashMap<Scope, u64>,
    notes: Vec<(DedupKey, Record)>,
    counted: ExportSummary,
}

impl<'a> Importer<'a> {
    fn new(disk: &'a dyn Database, undecodable_at: Timestamp) -> Self {
        Self {
            disk,
            undecodable_at,
            batch: Batch::new(),
            bytes: 0,
            due: Vec::new(),
            lists: 0,
            scopes: HashMap::new(),
            notes: Vec::new(),
            counted: ExportSummary::default(),
        }
    }

    fn take(&mut self, frame: format::Frame) -> Result<(), StoreError> {
        let format::Frame { tag, key, value } = frame;
        match tag {
            format::RECORD => {
                let key = DedupKey::decode(&key).ok_or_else(|| damaged("has a key that is none"))?;
                let ends = chunks::decode(&value).map(|(record, _)| record.expires_at);
                self.due.push((ends.unwrap_or(self.undecodable_at), key.clone()));
                *self.scopes.entry(key.scope().clone()).or_default() += 1;
                self.counted.records += 1;
                self.put(encoding::record_key(&key), value)
            }
            format::CHUNK => self.put(encoding::chunk_key_from_suffix(&key), value),
            format::QUEUE => self.put(encoding::queue_key_from_suffix(&key), value),
            format::USER => {
                self.counted.user_entries += 1;
                self.put(encoding::user_key_from_suffix(&key), value)
            }
            format::APPENDED => {
                self.counted.appended += 1;
                self.put(encoding::appended_key_from_suffix(&key), value)
            }
            format::START_MARKER => {
                let note = DedupKey::decode(&key).zip(encoding::decode(&value));
                self.notes.push(note.ok_or_else(|| damaged("has a note that is none"))?);
                self.counted.notes += 1;
                Ok(())
            }
            _ => Err(damaged("has a part that is not known here")),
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

    fn apply(&mut self) -> Result<(), StoreError> {
        let due = std::mem::take(&mut self.due);
        for (at, list) in encoding::expiry_lists(due.iter().map(|(at, key)| (*at, key)).collect()) {
            self.lists += 1;
            self.batch.insert(encoding::expiry_key(at, self.lists), Some(list));
        }
        self.bytes = 0;
        self.disk.write_durably(changes(&std::mem::take(&mut self.batch)), &[])
    }

    fn end(mut self) -> Result<Vec<(DedupKey, Record)>, StoreError> {
        for (scope, count) in std::mem::take(&mut self.scopes) {
            self.put(encoding::count_key(scope.as_str()), encoding::encode(&count)?)?;
        }
        self.apply()?;
        Ok(self.notes)
    }
}
