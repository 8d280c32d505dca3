//! Exports the contents of a store as a stream that can be imported into a store on any engine.

use std::io::Write;
use std::sync::Arc;

use super::format::{self, ExportHeader, ExportSummary, ExportWriter};
use super::scanner::Scanner;
use crate::clock::Timestamp;
use crate::error::StoreError;
use crate::store::embedded::config::EmbeddedConfig;
use crate::store::embedded::disk::Disk;
use crate::store::embedded::encoding::{self, KeyKind};
use crate::store::embedded::engine::Engine;
use crate::store::embedded::open::{MetadataLookup, read_metadata};
use crate::store::embedded::wal::SalvagedDisk;
use crate::store::embedded::{EmbeddedStore, compact, journal, periods};

const UNKNOWN_ENTRY: &str = "an entry of an unknown kind";

/// The summary of an export.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Exported {
    /// The number of exported message records.
    pub records: u64,
    /// The number of exported entries from the trees that handlers write to.
    pub user_entries: u64,
    /// A description of each part of the store that could not be read and is missing from the export. This is empty
    /// if the export is complete.
    pub missing: Vec<String>,
    /// The number of damaged bytes that were repaired ("mended") in the store's own files, using their checksums.
    #[doc(alias = "repaired")]
    pub mended: u64,
}

impl<E: Engine> EmbeddedStore<E> {
    /// Writes the contents of the store at `config` to `to`: records, the handlers' trees, queues, the state of its
    /// fencing tokens and its clock, and the handlers that were running when its process died. The export takes one
    /// pass and needs little memory.
    ///
    /// Unreadable data is skipped and listed in [`Exported::missing`]. Messages whose records are missing would run
    /// again. The store must not be open; for an open store, use [`backup`](Self::backup). This function blocks.
    ///
    /// | Damage | What the export loses |
    /// |---|---|
    /// | A batch in Einmal's log | That batch, including its handlers' writes |
    /// | Single bytes in sled's file | Nothing; they are repaired in place |
    /// | Wider damage in sled's file | Everything from the damage onwards, which sled truncates |
    /// | A block in a fjall table | That block, about 4 KiB |
    /// | A fjall table's index, or fjall's internal files | Everything |
    ///
    /// # Errors
    /// Returns an error if the directory has no store of this engine, if the store is open elsewhere or cannot be
    /// opened, or if writing to `to` fails.
    pub fn export(config: &EmbeddedConfig<E>, mut to: impl Write) -> Result<Exported, StoreError> {
        // The error is ignored, because opening the store next fails for the same reason and reports it.
        let mended = E::repair(&config.base.path).unwrap_or(0);
        let (disk, log_error) = super::open(config)?;
        let mut totals = ExportSummary::default();
        let disk: Arc<dyn Disk> =
            match log_error.map(|_| SalvagedDisk::read(&config.base.path, Arc::clone(&disk))) {
                None => disk,
                Some(Ok((salvaged, missing))) => {
                    missing.into_iter().for_each(|batches| totals.add_missing(batches));
                    Arc::new(salvaged)
                }
                Some(Err(error)) => {
                    totals.add_missing(error.message().to_owned());
                    disk
                }
            };
        let metadata = match read_metadata(&*disk) {
            Ok(MetadataLookup::Valid(_, metadata)) => Some(metadata),
            Ok(MetadataLookup::Empty | MetadataLookup::UnknownFormat) | Err(_) => {
                totals.add_missing("the state of the store's fencing tokens and clock".to_owned());
                None
            }
        };
        let journaled = journal::read_only(&config.base.path).unwrap_or_else(|error| {
            totals.add_missing(format!("the list of interrupted handlers: {error}"));
            journal::JournalContents::default()
        });
        if let Some(metadata) = metadata.filter(|metadata| metadata.batch < journaled.batch) {
            totals.add_missing(format!(
                "batches {} to {}",
                metadata.batch.saturating_add(1),
                journaled.batch
            ));
        }
        let header = ExportHeader::new(E::NAME, metadata);
        // If the horizon is unreadable, purged records are exported too. They have expired, so that does no harm.
        let horizon = periods::read_horizon(&*disk).ok();
        let mut exporter = Exporter::begin(&mut to, &header, horizon, totals)?;
        let mut scanner = Scanner::new(&*disk);
        while let Some(page) = scanner.page() {
            page.iter().try_for_each(|(key, value)| exporter.add(key, value))?;
        }
        let gaps = scanner
            .gaps
            .iter()
            .map(|error| format!("the entries in an unreadable range of the database: {error}"));
        exporter.totals.missing.extend(gaps);
        Ok(Exported { mended, ..exporter.end(&journaled)? })
    }
}

/// Turns the entries of a database, in any order, into an export.
pub(in crate::store::embedded) struct Exporter<'a> {
    writer: ExportWriter<&'a mut dyn Write>,
    horizon: Option<Timestamp>,
    totals: ExportSummary,
}

impl<'a> Exporter<'a> {
    pub(in crate::store::embedded) fn begin(
        to: &'a mut dyn Write,
        header: &ExportHeader,
        horizon: Option<Timestamp>,
        totals: ExportSummary,
    ) -> Result<Self, StoreError> {
        Ok(Self { writer: ExportWriter::begin(to, header)?, horizon, totals })
    }

    pub(in crate::store::embedded) fn add(&mut self, key: &[u8], value: &[u8]) -> Result<(), StoreError> {
        let Self { writer, horizon, totals } = self;
        match encoding::kind(key) {
            KeyKind::Record(_) if periods::of(value).is_some_and(|period| Some(period) <= *horizon) => {}
            KeyKind::Record(key) => {
                let Some(key) = encoding::decode_key(key) else {
                    totals.add_missing(UNKNOWN_ENTRY.to_owned());
                    return Ok(());
                };
                let original =
                    compact::decode_value(value).as_ref().map(encoding::encode_record).transpose()?;
                totals.records += 1;
                writer.frame(format::RECORD, &key.encode(), original.as_deref().unwrap_or(value))?;
            }
            KeyKind::Chunk(chunk) => writer.frame(format::CHUNK, chunk, value)?,
            KeyKind::User(key) => {
                totals.user_entries += 1;
                writer.frame(format::USER, key, value)?;
            }
            KeyKind::Appended(tree) => {
                totals.appended += 1;
                writer.frame(format::APPENDED, tree, value)?;
            }
            KeyKind::Queue(key) => writer.frame(format::QUEUE, key, value)?,
            // The import rebuilds these from the records and the header.
            KeyKind::Count(_) | KeyKind::Expiry | KeyKind::Period | KeyKind::Metadata => {}
            KeyKind::Unknown => totals.add_missing(UNKNOWN_ENTRY.to_owned()),
        }
        Ok(())
    }

    pub(in crate::store::embedded) fn end(
        self,
        journaled: &journal::JournalContents,
    ) -> Result<Exported, StoreError> {
        let Self { mut writer, mut totals, .. } = self;
        for (_, key, record) in &journaled.started {
            totals.start_markers += 1;
            writer.frame(format::START_MARKER, &key.encode(), &encoding::encode(record)?)?;
        }
        writer.end(&totals)?;
        let ExportSummary { records, user_entries, missing, .. } = totals;
        Ok(Exported { records, user_entries, missing, mended: 0 })
    }
}
