//! Opens or creates an embedded store. A directory is opened only if it contains an intact Einmal store, and no
//! confirmed data is ever deleted.

use std::collections::HashMap;
use std::ffi::OsString;
use std::fs::{self, File, TryLockError};
use std::io;
use std::path::Path;
use std::sync::{Arc, OnceLock, RwLock};
use std::time::Duration;

use super::config::{BaseConfig, EmbeddedConfig};
use super::disk::{Batch, Database, Disk, Log, changes};
use super::disk_usage::{self, DiskUsage};
use super::downtime::Downtime;
use super::encoding::{self, StoreMetadata};
use super::engine::Engine;
use super::fences::{FenceAllocator, MAX_EPOCH};
use super::format::StoreFormat;
use super::journal::{self, Journal, JournalContents};
use super::key_table::{KeyTable, TableEntry};
use super::periods::{self, Periods};
use super::permissions;
use super::purge::PurgeState;
use super::queue::BatchOverlay;
use super::shared_state::SharedState;
use super::swap;
use super::wal::{self, WriteAheadLog};
use super::writer::Writer;
use crate::check::{Severity, log_finding};
use crate::claim::{Fence, Phase};
use crate::error::{StoreError, StoreErrorKind};
use crate::logs::early::log_early;
use crate::message::id::{DedupKey, Scope};
use crate::store::StoreTime;
use crate::store::key_counts::KeyCounts;
use crate::store::queue::ordered::Queues;

/// A marker file that exists from before the database creates its first file until the store's first batch is
/// durable. If creation is interrupted, the store holds no data yet and can be created again. Without this marker, a
/// database that has no format version is damaged.
pub(crate) const CREATING_MARKER: &str = "einmal.creating";

/// A marker file that exists during an import or a reset, so that the result of an interrupted run is not opened.
pub(super) const UNFINISHED_MARKER: &str = "einmal.unfinished";

/// The socket that an open store listens on, and the private directory in which the socket is created.
pub(super) const SOCKET: &str = "einmal.sock";
pub(super) const SOCKET_STAGING_DIR: &str = "einmal.sock.d";

/// How many times locking is tried, and the delay between tries. Another handle in this process may still be closing.
const LOCK_TRIES: u32 = 40;
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Opens the store and returns its writer. Tests use `wrap` to inject disk faults.
///
/// This function blocks. Call it on a dedicated thread, because a database may panic on damaged files.
pub(super) fn open<E: Engine>(
    config: EmbeddedConfig<E>,
    wrap: impl FnOnce(Arc<dyn Log>) -> Arc<dyn Log>,
) -> Result<Writer, StoreError> {
    let EmbeddedConfig { base, .. } = config;
    let io = |detail: &'static str| {
        let base = &base;
        move |error: io::Error| {
            base.error(StoreErrorKind::Unavailable, &format!("{detail} ({error})")).with_source(error)
        }
    };
    let with_context = |detail: &str, e: StoreError| {
        base.error(e.kind(), &format!("{detail}: {}", e.message())).with_source(e)
    };
    if base.path.join(UNFINISHED_MARKER).exists() {
        let detail = "an import or a reset was interrupted: empty the directory and run it again";
        return Err(base.error(StoreErrorKind::Corrupt, detail));
    }
    if base.path.is_file() {
        let detail = "its path is a file; give the path of a directory";
        return Err(base.error(StoreErrorKind::Unavailable, detail).without_advice());
    }
    if is_being_swapped(&base.path) {
        let detail = "its directory is missing, but stores with the suffixes `.old` and `.new` are beside it: rename \
                      one of them, or create the directory to start with an empty store";
        return Err(base.error(StoreErrorKind::Unavailable, detail).without_advice());
    }
    permissions::create_directory(&base.path).map_err(io("its directory cannot be created or read"))?;
    let directory_lock = lock_directory(&base)?;
    let creating =
        prepare_directory::<E>(&base.path).map_err(io("its directory cannot be created or read"))?;
    let Some(creating) = creating else {
        if let Some(other) = detect_engine(&base.path).filter(|name| *name != E::NAME) {
            let detail =
                format!("it is a {other} store, but was opened as a {} store; open it with {other}", E::NAME);
            return Err(base.error(StoreErrorKind::Corrupt, &detail).without_advice());
        }
        let detail = format!("its directory is not empty but has no complete {} database", E::NAME);
        return Err(base.error(StoreErrorKind::Corrupt, &detail));
    };
    let base = BaseConfig { log_bytes: disk_usage::prepare(&base, creating)?, ..base.clone() };
    let creation_lock = if creating { directory_lock } else { None };
    let disk = open_database::<E>(&base)?;
    refuse_newer_format(&base, &*disk)?;
    wal::recover(&base.path, &*disk).map_err(|e| base.error(e.kind(), e.message()).with_source(e))?;

    let found = read_metadata(&*disk).map_err(|e| with_context("its metadata cannot be read", e))?;
    let (format, mut metadata) = match found {
        MetadataLookup::Valid(format, metadata) => (format, metadata),
        MetadataLookup::Empty if creating => (base.new_format, StoreMetadata::default()),
        MetadataLookup::Empty => {
            return Err(base.error(StoreErrorKind::Corrupt, "its database contains no Einmal metadata"));
        }
        MetadataLookup::UnknownFormat => {
            let detail = "its database has a format that this version of Einmal cannot read";
            return Err(base.error(StoreErrorKind::Corrupt, detail));
        }
    };
    let counts = read_counts(&*disk)?
        .ok_or_else(|| base.error(StoreErrorKind::Corrupt, "its key counts cannot be decoded"))?;
    let periods = periods::applies::<E>(format).then(|| Periods::open(&*disk)).transpose();
    let periods = periods.map_err(|e| with_context("its metadata cannot be read", e))?;
    let (journal, journaled) = Journal::open(&base.path, creating)?;
    // Ignore the journal of an interrupted creation. The database's files may have just been recreated, and no write
    // was ever confirmed.
    if !creating && journaled.batch > metadata.batch {
        let detail = format!(
            "writes have been lost: batch {} was durable, but the database ends at batch {}. Its files were copied while \
             the store was running, or the disk has lost them; nothing was deleted: recover the intact data with \
             `einmal export`, and then `einmal import --accept-incomplete` into an empty directory",
            journaled.batch, metadata.batch
        );
        return Err(base.error(StoreErrorKind::Corrupt, &detail).without_advice());
    }
    if metadata.epoch >= MAX_EPOCH {
        return Err(
            base.error(StoreErrorKind::Misuse, "it was opened 2^24 times and has run out of fencing tokens")
        );
    }

    let time = if metadata.epoch == 0 {
        StoreTime::begin(Arc::clone(&base.clock))
    } else {
        StoreTime::resume(Arc::clone(&base.clock), metadata.mark)
    };
    let closed_at = (metadata.epoch > 0).then_some(metadata.mark.store_time);
    metadata = StoreMetadata { epoch: metadata.epoch + 1, batch: metadata.batch + 1, mark: time.mark() };
    let mut first = Batch::from([
        (encoding::FORMAT_KEY.to_vec(), Some(vec![format.version()])),
        (encoding::METADATA_KEY.to_vec(), Some(encoding::encode(&metadata)?)),
    ]);
    let downtime = Downtime::open(&*disk, &time, closed_at, base.count_downtime, &mut first)
        .map_err(|e| with_context("its metadata cannot be read", e))?;
    // The new epoch must be durable before it is used, so that fencing tokens never repeat.
    disk.write_durably(changes(&first), encoding::METADATA_KEY)
        .map_err(|e| with_context("its first batch cannot be written", e))?;
    journal
        .record_batch(metadata.batch)
        .and_then(|()| journal.record_epoch(metadata.epoch))
        .and_then(|()| journal.sync())
        .map_err(io("its journal einmal.started cannot be written"))?;
    if creating {
        finish_creation(&base.path).map_err(io("its directory cannot be synced"))?;
        let path = std::path::absolute(&base.path).unwrap_or_else(|_| base.path.clone());
        log_early!(INFO, path = path.display(); "created a new, empty store; keep its directory on a persistent volume");
    }
    drop(creation_lock);
    let file_system = super::check_file_system(&base.path);
    if file_system.severity == Severity::Warning {
        log_finding!(file_system, path = %base.path.display());
    }

    let keys = counts.iter().map(|(scope, count)| (scope.clone(), usize::try_from(*count).unwrap_or(0)));
    let key_counts = KeyCounts::new(base.max_keys, base.max_keys_per_scope, keys.collect());
    // Like the fencing tokens of claims, those of queue leases have the epoch in their upper 24 bits.
    let queues = Queues::open(&BatchOverlay(&*disk, &mut Batch::new()), Fence::new(metadata.epoch << 40))
        .map_err(|e| base.error(e.kind(), e.message()).with_source(e))?;
    let log = WriteAheadLog::start(&base, disk).map_err(io("its write-ahead log cannot be created"))?;
    let disk = wrap(Arc::new(log));
    let shared = SharedState {
        steps: super::steps::PendingSteps::default(),
        engine: E::NAME,
        format,
        disk_usage: DiskUsage::new(&base, format, &*disk, &journal),
        counts: key_counts,
        periods,
        purge: PurgeState::default(),
        table: KeyTable::new(),
        journal,
        time,
        downtime,
        fences: FenceAllocator::new(metadata.epoch),
        disk: RwLock::new(Some(Arc::clone(&disk))),
        fatal_error: OnceLock::new(),
        base,
    };
    restore_interrupted_claims(&shared, journaled)?;
    // Starting from the epoch keeps the keys of expiry lists unique across restarts.
    let last_list_id = metadata.epoch << 40;
    Ok(Writer {
        deferred: Batch::new(),
        shared: Arc::new(shared),
        disk,
        metadata,
        counts,
        appended: HashMap::new(),
        last_list_id,
        queues,
    })
}

pub(super) fn open_database<E: Engine>(base: &BaseConfig) -> Result<Arc<dyn Database>, StoreError> {
    let mut tries = 0;
    loop {
        match E::open(base) {
            Err(error) if error.kind() == StoreErrorKind::Locked && tries < LOCK_TRIES => {
                tries += 1;
                std::thread::sleep(LOCK_RETRY_DELAY);
            }
            // Only now is the directory known to be a store's, and the database's files exist.
            opened => return opened.inspect(|_| permissions::restrict(&base.path)),
        }
    }
}

/// Locks the directory while a store is being created. Otherwise another process would take it for an interrupted
/// creation and recreate its files. Returns `None` if directories cannot be locked, as on some network file systems.
///
/// A conversion holds the lock too, so this also finishes or discards one that was interrupted.
pub(super) fn lock_directory(base: &BaseConfig) -> Result<Option<File>, StoreError> {
    let lock = wait_for_lock(base)?;
    swap::resume(&base.path).map_err(|error| swap::error(base, error))?;
    if lock.is_some()
        && let Err(error) = swap::clean_up(&base.path)
    {
        log_early!(WARN, path = base.path.display(), error = error; "the files that a conversion left cannot be deleted");
    }
    Ok(lock)
}

fn wait_for_lock(base: &BaseConfig) -> Result<Option<File>, StoreError> {
    let Ok(directory) = File::open(&base.path) else { return Ok(None) };
    for _ in 0..LOCK_TRIES {
        match directory.try_lock() {
            Ok(()) => return Ok(Some(directory)),
            Err(TryLockError::WouldBlock) => std::thread::sleep(LOCK_RETRY_DELAY),
            Err(TryLockError::Error(_)) => return Ok(None),
        }
    }
    Err(base.error(StoreErrorKind::Locked, "is being created elsewhere, or converted"))
}

/// Lists the store's directory, except for the socket files, which a crash leaves behind and which hold no data.
pub(super) fn file_names(path: &Path) -> io::Result<Vec<OsString>> {
    let mut file_names =
        fs::read_dir(path)?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>()?;
    file_names.retain(|name| name != SOCKET && name != SOCKET_STAGING_DIR);
    Ok(file_names)
}

/// Inspects the directory, and writes the creation marker if it is empty. Returns `Some(true)` if the store must be
/// created, `Some(false)` if it exists, and `None` if the directory contains something else.
fn prepare_directory<E: Engine>(path: &Path) -> io::Result<Option<bool>> {
    let mut has_other_files = false;
    for name in file_names(path)? {
        // A newly formatted volume has `lost+found` at its root.
        has_other_files |= name != CREATING_MARKER && name != journal::FILE_NAME && name != "lost+found";
    }
    if path.join(CREATING_MARKER).try_exists()? {
        return Ok(Some(true));
    }
    if has_other_files || path.join(journal::FILE_NAME).try_exists()? {
        return Ok(E::exists(path).then_some(false));
    }
    File::create_new(path.join(CREATING_MARKER))?.sync_all()?;
    sync_directory(path)?;
    Ok(Some(true))
}

/// Returns whether a restore is between its two renames. An empty store would run every duplicate again, and the second
/// `mv` would move the restored store into it.
fn is_being_swapped(path: &Path) -> bool {
    let has_store = |suffix: &str| {
        let mut name = path.file_name().unwrap_or_default().to_owned();
        name.push(suffix);
        detect_engine(&path.with_file_name(name)).is_some()
    };
    !path.exists() && has_store(".old") && has_store(".new")
}

/// Returns the name of the engine whose files are in `path`. It works even if that engine's feature is off.
fn detect_engine(path: &Path) -> Option<&'static str> {
    let is_sled = path.join("db").is_file() && path.join("conf").is_file();
    let is_fjall = path.join("db/version").is_file();
    is_sled.then_some("sled").or(is_fjall.then_some("fjall"))
}

/// Syncs the directory entries and removes the creation marker. Call this once the first batch is durable.
pub(super) fn finish_creation(path: &Path) -> io::Result<()> {
    sync_directory(path)?;
    if let Some(parent) = path.canonicalize()?.parent() {
        sync_directory(parent)?;
    }
    fs::remove_file(path.join(CREATING_MARKER))?;
    sync_directory(path)
}

#[cfg(unix)]
pub(crate) fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Does nothing, because only Unix can sync a directory.
#[cfg(not(unix))]
pub(crate) fn sync_directory(_: &Path) -> io::Result<()> {
    Ok(())
}

/// Refuses the store of a newer version. Call this before the log is replayed, which would write to the store.
pub(super) fn refuse_newer_format(base: &BaseConfig, disk: &dyn Disk) -> Result<(), StoreError> {
    match disk.get(encoding::FORMAT_KEY).unwrap_or_default().as_deref() {
        Some(stored @ [version]) if StoreFormat::from_version(stored).is_none() => {
            let detail = format!(
                "its database has a format that this version of Einmal cannot read (number {version}); use the \
                 version that wrote it"
            );
            Err(base.error(StoreErrorKind::Corrupt, &detail).without_advice())
        }
        _ => Ok(()),
    }
}

pub(super) enum MetadataLookup {
    Empty,
    Valid(StoreFormat, StoreMetadata),
    UnknownFormat,
}

pub(super) fn read_metadata(disk: &dyn Disk) -> Result<MetadataLookup, StoreError> {
    let format = disk.get(encoding::FORMAT_KEY)?;
    let metadata = disk.get(encoding::METADATA_KEY)?;
    Ok(match (format.as_deref().map(StoreFormat::from_version), metadata) {
        (Some(Some(format)), Some(metadata)) => encoding::decode(&metadata)
            .map_or(MetadataLookup::UnknownFormat, |metadata| MetadataLookup::Valid(format, metadata)),
        // Creation was interrupted between the two writes.
        (Some(Some(_)), None) => MetadataLookup::Empty,
        (None, None) if disk.scan(&[], &[], 1)?.is_empty() => MetadataLookup::Empty,
        _ => MetadataLookup::UnknownFormat,
    })
}

/// Reads the number of records in each scope. Returns `None` if the counts cannot be decoded.
fn read_counts(disk: &dyn Disk) -> Result<Option<HashMap<Scope, u64>>, StoreError> {
    const PAGE_SIZE: usize = 1000;
    let mut counts = HashMap::new();
    let mut after = Vec::new();
    loop {
        let page = disk.scan(&[encoding::COUNT], &after, PAGE_SIZE)?;
        let Some((last, _)) = page.last() else { return Ok(Some(counts)) };
        after = last.to_vec();
        for (key, value) in page {
            let Some(scope) = key.get(1..).and_then(decode_scope) else { return Ok(None) };
            let Some(count) = encoding::decode(&value) else { return Ok(None) };
            counts.insert(scope, count);
        }
    }
}

pub(super) fn decode_scope(bytes: &[u8]) -> Option<Scope> {
    Scope::stored(std::str::from_utf8(bytes).ok()?)
}

/// Restores the claims that the previous process had started. Their leases expire immediately, because holding the
/// directory lock proves that the process is gone.
fn restore_interrupted_claims(shared: &SharedState, journaled: JournalContents) -> Result<(), StoreError> {
    let now = shared.time.now();
    for (slot, key, mut record) in journaled.started {
        let on_disk = match shared.read_without_chunks(&key) {
            Ok(on_disk) => on_disk,
            // Leave both the record and its start marker unchanged.
            Err(error) if error.kind() == StoreErrorKind::Undecodable => continue,
            Err(error) => return Err(error),
        };
        shared.downtime.timeline.extend(&mut record);
        let is_superseded = on_disk.as_ref().is_some_and(|(known, _)| known.fence >= record.fence);
        if let Phase::InProgress { lease_until, .. } = &mut record.phase {
            *lease_until = now.min(*lease_until);
        }
        let known = shared.table.lock(&key).get(&key).map(|entry| entry.record.fence);
        if is_superseded || record.is_expired(now) || known.is_some_and(|fence| fence >= record.fence) {
            shared.journal.clear(vec![slot]);
            continue;
        }
        restore_claim(
            shared,
            key,
            TableEntry { record, on_disk: on_disk.map(|(_, stored)| stored), slot: Some(slot), write: None },
        );
    }
    Ok(())
}

fn restore_claim(shared: &SharedState, key: DedupKey, entry: TableEntry) {
    let is_new = entry.on_disk.is_none();
    let before = shared.table.lock(&key).insert(key.clone(), entry);
    match before.and_then(|before| before.slot) {
        Some(older) => shared.journal.clear(vec![older]),
        None if is_new => shared.counts.add_admitted(key.scope()),
        None => {}
    }
}
