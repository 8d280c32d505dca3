//! Opens the sled database of a store, and repairs its file for an export. No data is deleted, but unfinished
//! snapshots are renamed; see [`quarantine_snapshots`].

use std::fs::{self, File};
use std::io;
use std::path::Path;

use super::disk::{SledDisk, catch_panic};
use super::repair;
use super::watchdog::FlushWatchdog;
use crate::error::{StoreError, StoreErrorKind};
use crate::logs::early::log_early;
use crate::store::embedded::BaseConfig;
use crate::store::embedded::disk::io_cause;
use crate::store::embedded::journal::write_at;
use crate::store::embedded::open::CREATING_MARKER;

/// The prefix for the names of quarantined files. sled ignores files with this prefix.
const QUARANTINE_PREFIX: &str = "einmal.aside.";

/// sled's segment size. sled stores a page that exceeds a quarter of a segment in a separate file, which it never
/// syncs. A page has at most 17 entries, and Einmal's entries have at most 9 KiB each, so this size keeps every page
/// in the main file.
pub(super) const SEGMENT: usize = 1 << 20;

pub(super) fn open(base: &BaseConfig) -> Result<SledDisk, StoreError> {
    // Ignore I/O errors here. sled creates a missing file, and reports an unreadable file itself.
    let find_damage = || repair::find(&File::open(base.path.join("db"))?, repair::replay_start(&base.path)?);
    if let Some((at, _)) = find_damage().unwrap_or_default().first() {
        let detail = format!("byte {at} of its file `db` is damaged; `einmal export` can repair it");
        return Err(base.error(StoreErrorKind::Corrupt, &detail));
    }
    // sled writes its settings in two steps, and can never open the database if it was interrupted between them. It
    // writes them again if the file is missing. An empty file would also work, but makes sled log a warning.
    let is_creating = base.path.join(CREATING_MARKER).exists();
    let settings = base.path.join("conf");
    let settings_error = |error: io::Error| {
        let detail = format!("sled's file `conf` cannot be written ({error})");
        base.error(StoreErrorKind::Unavailable, &detail).with_source(error)
    };
    if is_creating
        && let Err(error) = fs::remove_file(&settings)
        && error.kind() != io::ErrorKind::NotFound
    {
        return Err(settings_error(error));
    }
    let db = match open_sled(base) {
        Err(error) if error.kind() == StoreErrorKind::Corrupt => match quarantine_snapshots(&base.path) {
            Ok(true) => open_sled(base)?,
            Ok(false) => return Err(error),
            // Another process has opened the store in the meantime.
            Err(held) if is_contended(&held) => return Err(locked_error(base)),
            Err(failed) => {
                let path = base.path.display();
                log_early!(WARN, path = path, error = failed; "unfinished sled snapshots could not be renamed");
                return Err(error);
            }
        },
        opened => opened?,
    };
    if is_creating {
        // sled never syncs this file. Its directory is synced before the creation marker is removed.
        File::options()
            .write(true)
            .open(&settings)
            .and_then(|file| file.sync_all())
            .map_err(settings_error)?;
    }
    let file = File::options().read(true).write(true).open(base.path.join("db")).map_err(|error| {
        let detail = format!("sled's file `db` cannot be opened for syncing ({error})");
        base.error(StoreErrorKind::Unavailable, &detail).with_source(error)
    })?;
    let watchdog = FlushWatchdog::start().map_err(|error| {
        let detail = format!("a thread could not be started ({error})");
        base.error(StoreErrorKind::Unavailable, &detail).with_source(error)
    })?;
    Ok(SledDisk::new(db, file, base.path.clone(), watchdog))
}

/// Repairs single damaged bytes in sled's file, and returns their number.
pub(super) fn repair(directory: &Path) -> io::Result<u64> {
    let file = File::options().read(true).write(true).open(directory.join("db"))?;
    if repair::find(&file, 0)?.is_empty() {
        return Ok(0);
    }
    // Repeat the search under sled's lock, because a process that holds the lock may be writing to the file.
    file.try_lock()?;
    let found = repair::find(&file, 0)?;
    found.iter().try_for_each(|(at, byte)| write_at(&file, &[*byte], *at))?;
    file.sync_data()?;
    Ok(found.len() as u64)
}

fn open_sled(base: &BaseConfig) -> Result<sled::Db, StoreError> {
    // Disable sled's background flusher, which only logs a failure and then stops permanently.
    let settings = sled::Config::new()
        .path(&base.path)
        .cache_capacity(base.cache_bytes)
        .segment_size(SEGMENT)
        .flush_every_ms(None);
    let mut is_locked = false;
    let opened = catch_panic(|| {
        Ok(settings.open().inspect_err(|error| {
            is_locked = matches!(error, sled::Error::Io(io) if io.to_string().contains("acquire lock"));
        })?)
    });
    opened.map_err(|error| {
        if is_locked {
            // Omit sled's error, because it reads like a disk failure.
            return locked_error(base);
        }
        let kind =
            if is_disk_failure(&error) { StoreErrorKind::Unavailable } else { StoreErrorKind::Corrupt };
        let detail = format!("sled cannot open its files{}", io_cause(&error));
        base.error(kind, &detail).with_source(error)
    })
}

/// Renames unfinished snapshots so that sled ignores them, and returns whether there were any.
///
/// On opening, sled writes a snapshot to a temporary file, and renames it once it is synced. sled mistakes a
/// truncated temporary file for a real snapshot, and then fails to open every time. Snapshots are safe to remove,
/// because all of their data is also in the log.
fn quarantine_snapshots(path: &Path) -> io::Result<bool> {
    // Take sled's lock. sled has released it, or failed before taking it, so another process could be writing a
    // snapshot right now.
    let lock = File::options().read(true).write(true).open(path.join("db"))?;
    lock.try_lock()?;
    let mut moved = false;
    for entry in fs::read_dir(path)? {
        let name = entry?.file_name();
        let text = name.to_string_lossy();
        if !text.starts_with("snap.") || !text.ends_with(".generating") {
            continue;
        }
        // This replaces an older file of the same name, which was an attempt to write the same snapshot.
        let new_name = format!("{QUARANTINE_PREFIX}{text}");
        fs::rename(path.join(&name), path.join(&new_name))?;
        log_early!(WARN, path = path.display(), aside = new_name; "renamed an unfinished sled snapshot so that sled ignores it");
        moved = true;
    }
    Ok(moved)
}

fn locked_error(base: &BaseConfig) -> StoreError {
    base.error(StoreErrorKind::Locked, "it is open elsewhere")
}

fn is_contended(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::WouldBlock
}

/// Returns whether the error is a disk failure, as opposed to damaged files. A truncated file counts as damage.
fn is_disk_failure(error: &StoreError) -> bool {
    let source = std::error::Error::source(error).and_then(|source| source.downcast_ref::<io::Error>());
    source.is_some_and(|io| io.kind() != io::ErrorKind::UnexpectedEof)
}
