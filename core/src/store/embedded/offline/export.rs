//! All that a store holds, as a stream that any engine's store can be made of.

use std::io::Write;
use std::sync::Arc;

use super::format::{self, ExportSummary, ExportHeader, ExportWriter};
use super::scanner::Scanner;
use crate::error::StoreError;
use crate::message::id::DedupKey;
use crate::store::embedded::config::EmbeddedConfig;
use crate::store::embedded::disk::Disk;
use crate::store::embedded::engine::Engine;
use crate::store::embedded::open::{MetadataLookup, read_metadata};
use crate::store::embedded::encoding::{self, KeyKind};
use crate::store::embedded::wal::SalvagedDisk;
use crate::store::embedded::{EmbeddedStore, journal};

/// What an export holds.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Exported {
    /// Records of message ids.
    pub records: u64,
    /// Entries of the user's trees.
    pub user_entries: u64,
    /// What of the store is not in it, since it could not be read; a sentence each. Empty when the export is
    /// whole.
    pub missing: Vec<String>,
    /// Damaged bytes that were set right in the store's own files, by their checksums.
    pub mended: u64,
}

impl<E: Engine> EmbeddedStore<E> {
    /// Writes all that the store of `config` holds to `to`: records, the user's trees, queues, fences, its time, and
    /// which handlers ran when its process died. It is written in one pass, and needs little memory.
    ///
    /// What can't be read is left out, and [said](Exported::missing): whatever is forgotten that way would run
    /// again. Nobody may have the store open. Blocks.
    ///
    /// # Errors
    /// When there is no store of this engine, it is open elsewhere or can't be opened at all, or when `to`
    /// fails.
    pub fn export(config: &EmbeddedConfig<E>, to: impl Write) -> Result<Exported, StoreError> {
        // What keeps it from that keeps the store from being opened too, which says why.
        let mended = E::repair(&config.base.path).unwrap_or(0);
        let (disk, damage) = super::open(config)?;
        let mut counted = ExportSummary::default();
        let disk: Arc<dyn Disk> = match damage.map(|_| SalvagedDisk::read(&config.base.path, Arc::clone(&disk))) {
            None => disk,
            Some(Ok((salvaged, missing))) => {
                missing.into_iter().for_each(|batches| counted.add_missing(batches));
                Arc::new(salvaged)
            }
            Some(Err(error)) => {
                counted.add_missing(error.message().to_owned());
                disk
            }
        };
        let metadata = match read_metadata(&*disk) {
            Ok(MetadataLookup::Valid(metadata)) => Some(metadata),
            Ok(MetadataLookup::Empty | MetadataLookup::UnknownFormat) | Err(_) => {
                counted.add_missing("what the store knew of its fences and its time".to_owned());
                None
            }
        };
        let journaled = journal::read_only(&config.base.path).unwrap_or_else(|error| {
            counted.add_missing(format!("which handlers were interrupted: {error}"));
            journal::JournalContents::default()
        });
        if let Some(metadata) = metadata.filter(|metadata| metadata.batch < journaled.batch) {
            counted.add_missing(format!("batches {} to {}", metadata.batch.saturating_add(1), journaled.batch));
        }
        let mut writer = ExportWriter::begin(to, &ExportHeader { engine: E::NAME.to_owned(), metadata })?;
        let mut scanner = Scanner::new(&*disk);
        while let Some(page) = scanner.page() {
            for (key, value) in page {
                match encoding::kind(&key) {
                    KeyKind::Record(key) if DedupKey::decode(key).is_some() => {
                        counted.records += 1;
                        writer.frame(format::RECORD, key, &value)?;
                    }
                    KeyKind::Chunk(chunk) => writer.frame(format::CHUNK, chunk, &value)?,
                    KeyKind::User(key) => {
                        counted.user_entries += 1;
                        writer.frame(format::USER, key, &value)?;
                    }
                    KeyKind::Appended(tree) => {
                        counted.appended += 1;
                        writer.frame(format::APPENDED, tree, &value)?;
                    }
                    KeyKind::Queue(key) => writer.frame(format::QUEUE, key, &value)?,
                    // Made anew of the records.
                    KeyKind::Count(_) | KeyKind::Expiry | KeyKind::Metadata => {}
                    KeyKind::Record(_) | KeyKind::Unknown => {
                        counted.add_missing("an entry that is not known here".to_owned());
                    }
                }
            }
        }
        let gaps =
            scanner.gaps.iter().map(|error| format!("what lies where the database can't be read: {error}"));
        counted.missing.extend(gaps);
        for (_, key, record) in &journaled.started {
            counted.notes += 1;
            writer.frame(format::START_MARKER, &key.encode(), &encoding::encode(record)?)?;
        }
        writer.end(&counted)?;
        let ExportSummary { records, user_entries, missing, .. } = counted;
        Ok(Exported { records, user_entries, missing, mended })
    }
}
