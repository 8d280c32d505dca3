//! A store in the making that is not made by opening it. Until it is whole, nobody can open it.

use std::fs::{self, File};
use std::io;
use std::sync::Arc;

use crate::claim::Record;
use crate::error::{StoreError, StoreErrorKind};
use crate::message::id::DedupKey;
use crate::store::embedded::config::EmbeddedConfig;
use crate::store::embedded::disk::{Batch, Database, changes};
use crate::store::embedded::engine::Engine;
use crate::store::embedded::journal::Journal;
use crate::store::embedded::open::{BEING_MADE, UNFINISHED, finish, names, open_database, sync_directory};
use crate::store::embedded::record::{self, State};

pub(super) struct Making<'a, E: Engine> {
    config: &'a EmbeddedConfig<E>,
    pub(super) disk: Arc<dyn Database>,
}

impl<'a, E: Engine> Making<'a, E> {
    /// Begins in a directory that has nothing but what `may_be_there`.
    pub(super) fn begin(
        config: &'a EmbeddedConfig<E>,
        may_be_there: impl Fn(&str) -> bool,
    ) -> Result<Self, StoreError> {
        let path = &config.base.path;
        let prepared = || -> io::Result<bool> {
            fs::create_dir_all(path)?;
            for name in names(path)? {
                if !may_be_there(&name.to_string_lossy()) {
                    return Ok(false);
                }
            }
            // In this order: whoever finds only the second refuses the directory.
            for mark in [UNFINISHED, BEING_MADE] {
                File::create_new(path.join(mark))?.sync_all()?;
                sync_directory(path)?;
            }
            Ok(true)
        };
        match prepared() {
            Ok(true) => {}
            Ok(false) => {
                let what = match path.join(UNFINISHED).exists() {
                    true => {
                        "its directory is not empty: an import or a reset was not finished there. Move it away first"
                    }
                    false => "its directory is not empty",
                };
                return Err(config.base.error(StoreErrorKind::Misuse, what));
            }
            Err(error) => return Err(unmade(config, error)),
        }
        Ok(Self { config, disk: open_database::<E>(&config.base)? })
    }

    /// Makes it whole, as durable as the disk is.
    pub(super) fn finish(self, state: &State, notes: &[(DedupKey, Record)]) -> Result<(), StoreError> {
        let Self { config, disk } = self;
        let path = &config.base.path;
        let last = Batch::from([
            (record::FORMAT_KEY.to_vec(), Some(vec![record::FORMAT])),
            (record::STATE_KEY.to_vec(), Some(record::encode(state)?)),
        ]);
        disk.fill(changes(&last), record::STATE_KEY)?;
        let (journal, _) = Journal::open(path, true)?;
        for (key, record) in notes {
            journal.note(None, key, record)?;
        }
        let noted = journal.note_batch(state.batch).and_then(|()| journal.note_epoch(state.epoch));
        noted.and_then(|()| journal.sync()).map_err(|error| unmade(config, error))?;
        // What the database writes when it ends is in place before the marks go.
        drop(disk);
        let unmark = || {
            finish(path)?;
            fs::remove_file(path.join(UNFINISHED))?;
            sync_directory(path)
        };
        unmark().map_err(|error| unmade(config, error))
    }
}

pub(super) fn unmade<E: Engine>(config: &EmbeddedConfig<E>, error: io::Error) -> StoreError {
    let what = format!("its files can't be made ({error})");
    config.base.error(StoreErrorKind::Unavailable, &what).with_source(error)
}
