//! Opens the fjall database of a store. fjall silently deletes data that it finds incomplete, so the files are
//! checked first.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::Arc;

use fjall::CompressionType;
use fjall::compaction::filter::Factory;
use fjall::config::{CompressionPolicy, PartitioningPolicy, PinningPolicy};

use super::compactor::Compactor;
use super::disk::{FjallDisk, to_store_error};
use super::garbage::ExpiryFilter;
use super::integrity;
use crate::error::{StoreError, StoreErrorKind};
use crate::store::embedded::BaseConfig;
use crate::store::embedded::disk::{catch_panic, io_cause};
use crate::store::embedded::open::{CREATING_MARKER, sync_directory};

/// The subdirectory of the store that fjall uses.
const DIRECTORY: &str = "db";

/// The name of the store's only keyspace identifies the key format. Stores with the legacy name have no hash
/// prefixes.
const KEYSPACE: &str = "einmal.2";
const LEGACY_KEYSPACE: &str = "einmal";
/// The folders of fjall's internal keyspace (0) and of the store's keyspace (1).
const FOLDERS: [&str; 2] = ["keyspaces/0", "keyspaces/1"];

/// The lock file that is held while the store is open. fjall has its own lock, but takes it only after inspecting the
/// directory, and the leftovers of an interrupted creation must be deleted before that.
const LOCK: &str = "einmal.lock";

/// The size of fjall's file descriptor cache. A table has up to 64 MiB, so this covers 16 GiB. fjall's default of 900
/// would use almost all of a typical process limit.
const OPEN_FILES: usize = 256;

/// Whether the filters and indexes of each level are split into blocks that go through the cache. Otherwise they are
/// pinned in memory. Every new ID is looked up in one filter per level, so the first levels' filters are pinned. Those
/// levels hold about 3 GiB at most, which bounds the memory.
const PARTITIONED_FILTERS: [bool; 4] = [false, false, false, true];
const PARTITIONED_INDEXES: [bool; 3] = [false, false, true];

/// Returns whether fjall's version file and the root of each tree exist. If one is missing, fjall silently recreates
/// it or deletes the rest of the tree.
///
/// fjall's journal is not required, because it holds none of the store's data. The trees' integrity is checked later,
/// under the lock, because a process that has them open modifies them.
pub(super) fn exists(path: &Path) -> bool {
    let database = path.join(DIRECTORY);
    database.join("version").is_file()
        && FOLDERS.iter().all(|folder| database.join(folder).join("current").is_file())
}

pub(super) fn open(base: &BaseConfig) -> Result<FjallDisk, StoreError> {
    let lock = lock(base)?;
    let database = base.path.join(DIRECTORY);
    let io = |error: io::Error| {
        let detail = format!("its directory cannot be created or read ({error})");
        base.error(StoreErrorKind::Unavailable, &detail).with_source(error)
    };
    let creating = base.path.join(CREATING_MARKER).try_exists().map_err(io)?;
    if creating && database.try_exists().map_err(io)? {
        // Creation was interrupted before any data was durable, and fjall cannot open its own partial files.
        fs::remove_dir_all(&database).map_err(io)?;
    }
    let filter = ExpiryFilter::default();
    let factory: Arc<dyn Factory> = Arc::new(filter.clone());
    let opened = catch_panic("fjall", || {
        if !creating {
            FOLDERS
                .iter()
                .try_for_each(|folder| integrity::check_tree(&database.join(folder)))
                .map_err(|error| to_store_error(error.into()))?;
        }
        let db = fjall::Database::builder(&database)
            .cache_size(base.cache_bytes)
            .max_cached_files(Some(OPEN_FILES))
            // The store writes tables directly, and `Compactor` compacts them.
            .worker_threads_unchecked(0)
            .with_compaction_filter_factories(Arc::new(move |_| Some(Arc::clone(&factory))))
            .journal_compression(CompressionType::None)
            .open()
            .map_err(to_store_error)?;
        let has_hash_prefixes = creating || db.keyspace_exists(KEYSPACE);
        if !has_hash_prefixes && !db.keyspace_exists(LEGACY_KEYSPACE) {
            let detail = "the store's keyspace is missing from the fjall database";
            return Err(StoreError::new(StoreErrorKind::Corrupt, detail));
        }
        // Disable compression even if another crate enables it through fjall's features. A build without those
        // features could not read the files.
        let options = || {
            fjall::KeyspaceCreateOptions::default()
                .data_block_compression_policy(CompressionPolicy::disabled())
                .filter_block_partitioning_policy(PartitioningPolicy::new(PARTITIONED_FILTERS))
                .index_block_partitioning_policy(PartitioningPolicy::new(PARTITIONED_INDEXES))
                .filter_block_pinning_policy(PinningPolicy::all(true))
                .index_block_pinning_policy(PinningPolicy::all(true))
        };
        let keyspace = db
            .keyspace(if has_hash_prefixes { KEYSPACE } else { LEGACY_KEYSPACE }, options)
            .map_err(to_store_error)?;
        Ok((db, keyspace, has_hash_prefixes))
    });
    let (db, keyspace, has_hash_prefixes) = opened.map_err(|error| {
        // A missing or truncated file means corruption, not a temporary failure.
        let kind = match error.kind() {
            StoreErrorKind::Unavailable if is_damage(&error) => StoreErrorKind::Corrupt,
            kind => kind,
        };
        let detail = match kind {
            StoreErrorKind::Locked => "it is open elsewhere".to_owned(),
            _ => format!("fjall cannot open its files{}", io_cause(&error)),
        };
        base.error(kind, &detail).with_source(error)
    })?;
    if creating {
        // fjall syncs its directories, but does not sync `keyspaces` after adding the last entry to it.
        sync_directory(&database.join("keyspaces")).map_err(io)?;
    }
    let compactor = Compactor::start(keyspace.clone(), filter, base.log_bytes).map_err(|error| {
        base.error(StoreErrorKind::Unavailable, "a thread could not be started").with_source(error)
    })?;
    Ok(FjallDisk { compactor, _db: db, keyspace, has_hash_prefixes, path: database, _lock: lock })
}

fn lock(base: &BaseConfig) -> Result<File, StoreError> {
    let locked = || -> io::Result<File> {
        let file = File::options().create(true).truncate(false).write(true).open(base.path.join(LOCK))?;
        file.try_lock()?;
        Ok(file)
    };
    locked().map_err(|error| {
        if error.kind() == io::ErrorKind::WouldBlock {
            return base.error(StoreErrorKind::Locked, "it is open elsewhere");
        }
        let detail = format!("it cannot be locked ({error})");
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
