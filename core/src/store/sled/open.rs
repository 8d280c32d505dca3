//! Opening sled's files. Nothing is deleted; a snapshot that sled has not finished is moved, see
//! [`quarantine_snapshots`].

use std::fs::{self, File};
use std::io;
use std::path::Path;

use super::disk::{SledDisk, catch_panic};
use super::repair;
use super::watchdog::FlushWatchdog;
use crate::error::{StoreError, StoreErrorKind};
use crate::store::embedded::BaseConfig;
use crate::store::embedded::disk::io_cause;
use crate::store::embedded::journal::write_at;

/// What the names of files begin with that are set aside: sled looks at none of them.
const QUARANTINE_PREFIX: &str = "einmal.aside.";

/// sled keeps a page of more than a quarter of a segment in a file of its own, which it never syncs. A page
/// has at most 17 entries; with ours, of at most 9 KiB, this keeps every page in the one file that we sync.
pub(super) const SEGMENT: usize = 1 << 20;

pub(super) fn open(base: &BaseConfig) -> Result<SledDisk, StoreError> {
    // What is not there, or can't be read, is sled's to make or to complain of.
    let find_damage = || repair::find(&File::open(base.path.join("db"))?, repair::replay_start(&base.path)?);
    if let Some((at, _)) = find_damage().unwrap_or_default().first() {
        let detail = format!("byte {at} of its file `db` is damaged, and an export can mend it");
        return Err(base.error(StoreErrorKind::Corrupt, &detail));
    }
    let db = match open_sled(base) {
        Err(error) if error.kind() == StoreErrorKind::Corrupt => match quarantine_snapshots(&base.path) {
            Ok(true) => open_sled(base)?,
            Ok(false) => return Err(error),
            // Somebody has opened it meanwhile.
            Err(held) if is_contended(&held) => return Err(locked(base).with_source(error)),
            Err(failed) => {
                let path = base.path.display();
                tracing::warn!(%path, error = %failed, "nothing could be set aside");
                return Err(error);
            }
        },
        opened => opened?,
    };
    let file = File::options().read(true).write(true).open(base.path.join("db")).map_err(|error| {
        let detail = format!("sled's file is not where it should be ({error})");
        base.error(StoreErrorKind::Unavailable, &detail).with_source(error)
    })?;
    let watchdog = FlushWatchdog::start().map_err(|error| {
        let detail = format!("a thread can't be started ({error})");
        base.error(StoreErrorKind::Unavailable, &detail).with_source(error)
    })?;
    Ok(SledDisk { db, file, watchdog })
}

/// Sets right the single bytes that are damaged; how many.
pub(super) fn repair(directory: &Path) -> io::Result<u64> {
    let file = File::options().read(true).write(true).open(directory.join("db"))?;
    if repair::find(&file, 0)?.is_empty() {
        return Ok(0);
    }
    // Again under sled's lock: who has it writes there.
    file.try_lock()?;
    let found = repair::find(&file, 0)?;
    found.iter().try_for_each(|(at, byte)| write_at(&file, &[*byte], *at))?;
    file.sync_data()?;
    Ok(found.len() as u64)
}

fn open_sled(base: &BaseConfig) -> Result<sled::Db, StoreError> {
    // sled's own flusher only logs its failures, and then stops for good.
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
            // Without sled's own words, which are those of a disk that failed.
            return locked(base);
        }
        let kind = if is_io(&error) { StoreErrorKind::Unavailable } else { StoreErrorKind::Corrupt };
        let detail = format!("sled can't open its files{}", io_cause(&error));
        base.error(kind, &detail).with_source(error)
    })
}

/// Takes snapshots that sled has not finished out of its sight, and says whether there was one.
///
/// sled makes a snapshot when it opens, in a file that it gives its real name once it is synced. One that was
/// cut short counts as a snapshot all the same, so that sled never opens again, though it needs none of them:
/// all that they say is in its log.
fn quarantine_snapshots(path: &Path) -> io::Result<bool> {
    // sled has let go of its lock by now, and may have failed before it had it. Whoever has it may be
    // writing just such a file.
    let lock = File::options().read(true).write(true).open(path.join("db"))?;
    lock.try_lock()?;
    let mut moved = false;
    for entry in fs::read_dir(path)? {
        let name = entry?.file_name();
        let text = name.to_string_lossy();
        if !text.starts_with("snap.") || !text.ends_with(".generating") {
            continue;
        }
        // An older one of that name is replaced: sled tried to write the same thing.
        let new_name = format!("{QUARANTINE_PREFIX}{text}");
        fs::rename(path.join(&name), path.join(&new_name))?;
        tracing::warn!(path = %path.display(), aside = %new_name, "set aside a snapshot that sled has not finished");
        moved = true;
    }
    Ok(moved)
}

fn locked(base: &BaseConfig) -> StoreError {
    base.error(StoreErrorKind::Locked, "is open elsewhere")
}

fn is_contended(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::WouldBlock
}

/// The disk failed, rather than what is on it. A file that ends too early is damaged.
fn is_io(error: &StoreError) -> bool {
    let source = std::error::Error::source(error).and_then(|source| source.downcast_ref::<io::Error>());
    source.is_some_and(|io| io.kind() != io::ErrorKind::UnexpectedEof)
}
