//! Opening fjall's files. fjall takes away what it does not find whole, so that is looked for before.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use fjall::CompressionType;
use fjall::config::CompressionPolicy;

use super::integrity;
use super::disk::{FjallDisk, failed};
use crate::error::{StoreError, StoreErrorKind};
use crate::store::embedded::BaseConfig;
use crate::store::embedded::disk::{catch_panic, io_cause};
use crate::store::embedded::open::{CREATING_MARKER, sync_directory};

/// fjall's own directory in the store's.
const DIRECTORY: &str = "db";

/// The one keyspace: its name says how keys are written. The second is that of stores whose records are not spread.
const KEYSPACE: &str = "einmal.2";
const LEGACY_KEYSPACE: &str = "einmal";
/// The folder that fjall gives to the first one; its own is 0.
const FOLDERS: [&str; 2] = ["keyspaces/0", "keyspaces/1"];

/// Held while the store is open. fjall has a lock of its own, but takes it only after it has looked around,
/// and what is left of a store whose making was cut off must go before that.
const LOCK: &str = "einmal.lock";

/// A table has up to 64 MiB, so this is for 16 GiB. fjall's default, 900, is nearly all that a process may
/// have open as a rule.
const OPEN_FILES: usize = 256;

/// One for tables, one for compaction.
const THREADS: usize = 2;

/// Whether all is there that fjall would make anew, or take away the rest of, without a word: the mark of its
/// version and the root of each tree. Its journal has nothing of ours. Whether the trees are whole can only be told
/// under the lock: who has them open changes them.
pub(super) fn exists(path: &Path) -> bool {
    let database = path.join(DIRECTORY);
    database.join("version").is_file()
        && FOLDERS.iter().all(|folder| database.join(folder).join("current").is_file())
}

pub(super) fn open(base: &BaseConfig) -> Result<FjallDisk, StoreError> {
    let lock = lock(base)?;
    let database = base.path.join(DIRECTORY);
    let io = |error: io::Error| {
        let detail = format!("its directory can't be made or read ({error})");
        base.error(StoreErrorKind::Unavailable, &detail).with_source(error)
    };
    let creating = base.path.join(CREATING_MARKER).try_exists().map_err(io)?;
    if creating && database.try_exists().map_err(io)? {
        // Cut off before anything was durable. fjall would stumble over its own half-made files.
        fs::remove_dir_all(&database).map_err(io)?;
    }
    let opened = catch_panic("fjall", || {
        if !creating {
            FOLDERS
                .iter()
                .try_for_each(|folder| integrity::tree(&database.join(folder)))
                .map_err(|error| failed(error.into()))?;
        }
        let db = fjall::Database::builder(&database)
            .cache_size(base.cache_bytes)
            .max_cached_files(Some(OPEN_FILES))
            .worker_threads(THREADS)
            .journal_compression(CompressionType::None)
            .open()
            .map_err(failed)?;
        let has_hash_prefixes = creating || db.keyspace_exists(KEYSPACE);
        if !has_hash_prefixes && !db.keyspace_exists(LEGACY_KEYSPACE) {
            let detail = "fjall no longer knows the store's keyspace";
            return Err(StoreError::new(StoreErrorKind::Corrupt, detail));
        }
        // Nothing is compressed, whatever features another crate has turned on in fjall: a build without them
        // could not read it.
        let options = || {
            fjall::KeyspaceCreateOptions::default()
                .data_block_compression_policy(CompressionPolicy::disabled())
        };
        let keyspace = db.keyspace(if has_hash_prefixes { KEYSPACE } else { LEGACY_KEYSPACE }, options).map_err(failed)?;
        Ok((db, keyspace, has_hash_prefixes))
    });
    let (db, keyspace, has_hash_prefixes) = opened.map_err(|error| {
        // A file that is missing or ends too early is damage.
        let kind = match error.kind() {
            StoreErrorKind::Unavailable if is_damage(&error) => StoreErrorKind::Corrupt,
            kind => kind,
        };
        let detail = match kind {
            StoreErrorKind::Locked => "is open elsewhere".to_owned(),
            _ => format!("fjall can't open its files{}", io_cause(&error)),
        };
        base.error(kind, &detail).with_source(error)
    })?;
    if creating {
        // The one directory of which fjall does not sync the last entry.
        sync_directory(&database.join("keyspaces")).map_err(io)?;
    }
    Ok(FjallDisk { db, keyspace, has_hash_prefixes, path: database, _lock: lock })
}

fn lock(base: &BaseConfig) -> Result<File, StoreError> {
    let locked = || -> io::Result<File> {
        let file = File::options().create(true).truncate(false).write(true).open(base.path.join(LOCK))?;
        file.try_lock()?;
        Ok(file)
    };
    locked().map_err(|error| {
        if error.kind() == io::ErrorKind::WouldBlock {
            return base.error(StoreErrorKind::Locked, "is open elsewhere").with_source(error);
        }
        let detail = format!("it can't be locked ({error})");
        base.error(StoreErrorKind::Unavailable, &detail).with_source(error)
    })
}

fn is_damage(error: &StoreError) -> bool {
    let mut next = std::error::Error::source(error);
    while let Some(cause) = next {
        if let Some(io) = cause.downcast_ref::<io::Error>() {
            use io::ErrorKind::{InvalidData, InvalidInput, NotFound, UnexpectedEof};
            return matches!(io.kind(), InvalidData | InvalidInput | NotFound | UnexpectedEof);
        }
        next = cause.source();
    }
    false
}
