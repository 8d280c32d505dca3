//! Opening: what is there is ours and whole, or the store is not opened. No data is ever deleted.

use std::collections::HashMap;
use std::ffi::OsString;
use std::fs::{self, File, TryLockError};
use std::io;
use std::path::Path;
use std::sync::{Arc, OnceLock, RwLock};
use std::time::Duration;

use super::config::{Base, EmbeddedConfig};
use super::disk::{Batch, Database, Disk, Log, changes};
use super::engine::Engine;
use super::fences::{Fences, MAX_EPOCH};
use super::journal::{self, Journal, Noted};
use super::queue::Drafted;
use super::record::{self, State};
use super::shared::Shared;
use super::space::Space;
use super::table::{Entry, Table};
use super::wal::{self, WriteAhead};
use super::writer::Writer;
use crate::claim::{Fence, Phase};
use crate::error::{StoreError, StoreErrorKind};
use crate::message::id::{DedupKey, Scope};
use crate::store::StoreTime;
use crate::store::counts::Counts;
use crate::store::queue::ordered::Queues;

/// There from before the database makes its first file until the store's own first batch is durable: a store
/// whose making was cut off holds nothing yet and may be made again; any other one without a format is
/// damaged.
pub(crate) const BEING_MADE: &str = "einmal.creating";

/// There while a store is filled by an import or made by a reset: one that was cut off is not opened.
pub(super) const UNFINISHED: &str = "einmal.unfinished";

/// Where an open store listens, and the directory in which that socket is made.
pub(super) const SOCKET: &str = "einmal.sock";
pub(super) const SOCKET_BEING_MADE: &str = "einmal.sock.d";

/// How often, and how long apart, a lock is tried: another handle of this process may just be closing.
const LOCK_TRIES: u32 = 40;
const LOCK_PAUSE: Duration = Duration::from_millis(50);

/// Opens the store and makes its writer. Blocks; a database may panic on damaged files, and on a thread of
/// its own nothing else is harmed by that.
pub(super) fn open<E: Engine>(
    config: EmbeddedConfig<E>,
    wrap: impl FnOnce(Arc<dyn Log>) -> Arc<dyn Log>,
) -> Result<Writer, StoreError> {
    let EmbeddedConfig { base, .. } = config;
    let io = |what: &'static str| {
        let base = &base;
        move |error: io::Error| {
            base.error(StoreErrorKind::Unavailable, &format!("{what} ({error})")).with_source(error)
        }
    };
    let failed =
        |what: &str, e: StoreError| base.error(e.kind(), &format!("{what}: {}", e.message())).with_source(e);
    if base.path.join(UNFINISHED).exists() {
        let what = "an import or a reset was cut off here: empty the directory and begin it again";
        return Err(base.error(StoreErrorKind::Corrupt, what));
    }
    fs::create_dir_all(&base.path).map_err(io("its directory can't be made or read"))?;
    let alone = lock_making(&base)?;
    let being_made = prepare::<E>(&base.path).map_err(io("its directory can't be made or read"))?;
    let Some(being_made) = being_made else {
        let what = format!("the directory has files but no whole {} database", E::NAME);
        return Err(base.error(StoreErrorKind::Corrupt, &what));
    };
    let making = if being_made { alone } else { None };
    let disk = open_database::<E>(&base)?;
    wal::recover(&base.path, &*disk).map_err(|e| base.error(e.kind(), e.message()).with_source(e))?;

    let found = read_state(&*disk).map_err(|e| failed("can't be read", e))?;
    let mut state = match found {
        Found::Ours(state) => state,
        Found::Nothing if being_made => State::default(),
        Found::Nothing => {
            return Err(base.error(StoreErrorKind::Corrupt, "the database has no format of ours"));
        }
        Found::Other => {
            let what = "the database has a format that is not known here";
            return Err(base.error(StoreErrorKind::Corrupt, what));
        }
    };
    let counts = read_counts(&*disk)?
        .ok_or_else(|| base.error(StoreErrorKind::Corrupt, "the number of its keys can't be read"))?;
    let (journal, noted) = Journal::open(&base.path, being_made)?;
    // Notes of a making that was cut off say nothing: fjall's files are begun anew then, and nobody had an answer.
    if !being_made && noted.batch > state.batch {
        let what = format!("batch {} was durable, and the last one is {}", noted.batch, state.batch);
        return Err(base.error(StoreErrorKind::Corrupt, &what));
    }
    if state.epoch >= MAX_EPOCH {
        return Err(base.error(StoreErrorKind::Misuse, "opened 2^24 times: its fences are used up"));
    }

    let time = if state.epoch == 0 {
        StoreTime::begin(Arc::clone(&base.clock))
    } else {
        StoreTime::resume(Arc::clone(&base.clock), state.mark)
    };
    state = State { epoch: state.epoch + 1, batch: state.batch + 1, mark: time.mark() };
    let first = Batch::from([
        (record::FORMAT_KEY.to_vec(), Some(vec![record::FORMAT])),
        (record::STATE_KEY.to_vec(), Some(record::encode(&state)?)),
    ]);
    // Fences must not come back.
    disk.fill(changes(&first), record::STATE_KEY)
        .map_err(|e| failed("its first batch can't be written", e))?;
    journal
        .note_batch(state.batch)
        .and_then(|()| journal.note_epoch(state.epoch))
        .and_then(|()| journal.sync())
        .map_err(io("its notes can't be written"))?;
    if being_made {
        finish(&base.path).map_err(io("its directory can't be synced"))?;
    }
    drop(making);

    let keys = counts.iter().map(|(scope, count)| (scope.clone(), usize::try_from(*count).unwrap_or(0)));
    let in_memory = Counts::new(base.max_keys, base.max_keys_per_scope, keys.collect());
    let queues = Queues::open(&Drafted(&*disk, &mut Batch::new()), Fence::new(state.epoch << 40))
        .map_err(|e| base.error(e.kind(), e.message()).with_source(e))?;
    let ahead = WriteAhead::start(&base, disk).map_err(io("its log can't be begun"))?;
    let disk = wrap(Arc::new(ahead));
    let shared = Shared {
        engine: E::NAME,
        space: Space::new(base.max_bytes, &*disk, in_memory.keys()),
        counts: in_memory,
        table: Table::new(),
        journal,
        time,
        fences: Fences::of(state.epoch),
        disk: RwLock::new(Some(Arc::clone(&disk))),
        ended: OnceLock::new(),
        base,
    };
    take_over(&shared, noted)?;
    let lists = state.epoch << 40;
    Ok(Writer { shared: Arc::new(shared), disk, state, counts, appended: HashMap::new(), lists, queues })
}

pub(super) fn open_database<E: Engine>(base: &Base) -> Result<Arc<dyn Database>, StoreError> {
    let mut tries = 0;
    loop {
        match E::open(base) {
            Err(error) if error.kind() == StoreErrorKind::Locked && tries < LOCK_TRIES => {
                tries += 1;
                std::thread::sleep(LOCK_PAUSE);
            }
            opened => return opened,
        }
    }
}

/// Who makes a store holds the directory until it is made, so that nobody else takes it for one in the making, whose
/// files are begun anew. `None` where a directory can't be locked, as on some file systems of a network.
fn lock_making(base: &Base) -> Result<Option<File>, StoreError> {
    let Ok(directory) = File::open(&base.path) else { return Ok(None) };
    for _ in 0..LOCK_TRIES {
        match directory.try_lock() {
            Ok(()) => return Ok(Some(directory)),
            Err(TryLockError::WouldBlock) => std::thread::sleep(LOCK_PAUSE),
            Err(TryLockError::Error(_)) => return Ok(None),
        }
    }
    Err(base.error(StoreErrorKind::Locked, "is being made elsewhere"))
}

/// What is in a store's directory, but for its socket: a kill leaves that behind, and it holds nothing.
pub(super) fn names(path: &Path) -> io::Result<Vec<OsString>> {
    let mut names =
        fs::read_dir(path)?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>()?;
    names.retain(|name| name != SOCKET && name != SOCKET_BEING_MADE);
    Ok(names)
}

/// `Some(true)` when the store is to be made in it, `None` when something
/// else is there.
fn prepare<E: Engine>(path: &Path) -> io::Result<Option<bool>> {
    let mut others = false;
    for name in names(path)? {
        // The last one is what a new volume has at its root.
        others |= name != BEING_MADE && name != journal::FILE_NAME && name != "lost+found";
    }
    if path.join(BEING_MADE).try_exists()? {
        return Ok(Some(true));
    }
    if others || path.join(journal::FILE_NAME).try_exists()? {
        return Ok(E::is_there(path).then_some(false));
    }
    File::create_new(path.join(BEING_MADE))?.sync_all()?;
    sync_directory(path)?;
    Ok(Some(true))
}

/// The store's first batch is durable: so are the files' names from now on.
pub(super) fn finish(path: &Path) -> io::Result<()> {
    sync_directory(path)?;
    if let Some(parent) = path.canonicalize()?.parent() {
        sync_directory(parent)?;
    }
    fs::remove_file(path.join(BEING_MADE))?;
    sync_directory(path)
}

#[cfg(unix)]
pub(crate) fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Other systems have no handle of a directory to sync.
#[cfg(not(unix))]
pub(crate) fn sync_directory(_: &Path) -> io::Result<()> {
    Ok(())
}

pub(super) enum Found {
    Nothing,
    Ours(State),
    Other,
}

pub(super) fn read_state(disk: &dyn Disk) -> Result<Found, StoreError> {
    let format = disk.get(record::FORMAT_KEY)?;
    let state = disk.get(record::STATE_KEY)?;
    Ok(match (format.as_deref(), state) {
        (Some([record::FORMAT]), Some(state)) => record::decode(&state).map_or(Found::Other, Found::Ours),
        // Cut off in its making.
        (Some([record::FORMAT]), None) => Found::Nothing,
        (None, None) if disk.scan(&[], &[], 1)?.is_empty() => Found::Nothing,
        _ => Found::Other,
    })
}

/// How many records each scope has; `None` when that can't be decoded.
fn read_counts(disk: &dyn Disk) -> Result<Option<HashMap<Scope, u64>>, StoreError> {
    const PAGE: usize = 1000;
    let (mut counts, mut after) = (HashMap::new(), Vec::new());
    loop {
        let page = disk.scan(&[record::COUNT], &after, PAGE)?;
        let Some((last, _)) = page.last() else { return Ok(Some(counts)) };
        after = last.to_vec();
        for (key, value) in page {
            let Some(scope) = key.get(1..).and_then(scope_of) else { return Ok(None) };
            let Some(count) = record::decode(&value) else { return Ok(None) };
            counts.insert(scope, count);
        }
    }
}

pub(super) fn scope_of(bytes: &[u8]) -> Option<Scope> {
    Scope::stored(std::str::from_utf8(bytes).ok()?)
}

/// Takes in what the process before left running: its claims have lapsed, since the lock shows it to be gone.
fn take_over(shared: &Shared, noted: Noted) -> Result<(), StoreError> {
    let now = shared.time.now();
    for (slot, key, mut record) in noted.started {
        let on_disk = match shared.head(&key) {
            Ok(on_disk) => on_disk,
            // The record is left alone, and so is the note.
            Err(error) if error.kind() == StoreErrorKind::Undecodable => continue,
            Err(error) => return Err(error),
        };
        let ended = on_disk.as_ref().is_some_and(|(known, _)| known.fence >= record.fence);
        if let Phase::InProgress { lease_until, .. } = &mut record.phase {
            *lease_until = now.min(*lease_until);
        }
        let known = shared.table.lock(&key).get(&key).map(|entry| entry.record.fence);
        if ended || record.is_expired(now) || known.is_some_and(|fence| fence >= record.fence) {
            shared.journal.clear(vec![slot]);
            continue;
        }
        adopt(
            shared,
            key,
            Entry { record, on_disk: on_disk.map(|(_, parts)| parts), slot: Some(slot), write: None },
        );
    }
    Ok(())
}

fn adopt(shared: &Shared, key: DedupKey, entry: Entry) {
    let is_new = entry.on_disk.is_none();
    let before = shared.table.lock(&key).insert(key.clone(), entry);
    match before.and_then(|before| before.slot) {
        Some(older) => shared.journal.clear(vec![older]),
        // Over a bound that was lowered meanwhile it is kept all the same, and not counted.
        None if is_new => {
            let _ = shared.counts.add(key.scope());
        }
        None => {}
    }
}
