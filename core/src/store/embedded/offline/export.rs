//! All that a store holds, as a stream that any engine's store can be made of.

use std::io::Write;
use std::sync::Arc;

use super::stream::{self, Counted, Head, Sink};
use super::walk::Walk;
use crate::error::StoreError;
use crate::message::id::DedupKey;
use crate::store::embedded::config::EmbeddedConfig;
use crate::store::embedded::disk::Disk;
use crate::store::embedded::engine::Engine;
use crate::store::embedded::open::{Found, read_state};
use crate::store::embedded::record::{self, Kind};
use crate::store::embedded::wal::Salvaged;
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
        let mended = E::mend(&config.base.path).unwrap_or(0);
        let (disk, damage) = super::open(config)?;
        let mut counted = Counted::default();
        let disk: Arc<dyn Disk> = match damage.map(|_| Salvaged::read(&config.base.path, Arc::clone(&disk))) {
            None => disk,
            Some(Ok((salvaged, missing))) => {
                missing.into_iter().for_each(|batches| counted.miss(batches));
                Arc::new(salvaged)
            }
            Some(Err(error)) => {
                counted.miss(error.message().to_owned());
                disk
            }
        };
        let state = match read_state(&*disk) {
            Ok(Found::Ours(state)) => Some(state),
            Ok(Found::Nothing | Found::Other) | Err(_) => {
                counted.miss("what the store knew of its fences and its time".to_owned());
                None
            }
        };
        let noted = journal::look(&config.base.path).unwrap_or_else(|error| {
            counted.miss(format!("which handlers were interrupted: {error}"));
            journal::Noted::default()
        });
        if let Some(state) = state.filter(|state| state.batch < noted.batch) {
            counted.miss(format!("batches {} to {}", state.batch.saturating_add(1), noted.batch));
        }
        let mut sink = Sink::begin(to, &Head { engine: E::NAME.to_owned(), state })?;
        let mut walk = Walk::new(&*disk);
        while let Some(page) = walk.page() {
            for (key, value) in page {
                match record::kind(&key) {
                    Kind::Record(key) if DedupKey::decode(key).is_some() => {
                        counted.records += 1;
                        sink.frame(stream::RECORD, key, &value)?;
                    }
                    Kind::Part(part) => sink.frame(stream::PART, part, &value)?,
                    Kind::User(key) => {
                        counted.user_entries += 1;
                        sink.frame(stream::USER, key, &value)?;
                    }
                    Kind::Appended(tree) => {
                        counted.appended += 1;
                        sink.frame(stream::APPENDED, tree, &value)?;
                    }
                    Kind::Queue(key) => sink.frame(stream::QUEUE, key, &value)?,
                    // Made anew of the records.
                    Kind::Count(_) | Kind::Expiry | Kind::Ours => {}
                    Kind::Record(_) | Kind::Unknown => {
                        counted.miss("an entry that is not known here".to_owned());
                    }
                }
            }
        }
        let gaps =
            walk.gaps.iter().map(|error| format!("what lies where the database can't be read: {error}"));
        counted.missing.extend(gaps);
        for (_, key, record) in &noted.started {
            counted.notes += 1;
            sink.frame(stream::NOTE, &key.encode(), &record::encode(record)?)?;
        }
        sink.end(&counted)?;
        let Counted { records, user_entries, missing, .. } = counted;
        Ok(Exported { records, user_entries, missing, mended })
    }
}
