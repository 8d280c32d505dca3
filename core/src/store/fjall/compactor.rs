//! The thread that compacts the store's tree, in place of fjall's own threads.
//!
//! fjall runs only one compaction per flush, keeps the replaced tables until a later compaction, and never compacts an
//! idle tree. Its levels also have fixed sizes, so a tree can hold more expired records than live ones. This thread
//! sizes the levels by the tree, and rewrites the whole tree when that frees enough space.

#![expect(clippy::disallowed_methods, reason = "the pauses limit real work, whatever the store's clock says")]

use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use fjall::compaction::Leveled;
use fjall::{AbstractTree, Keyspace, SeqNo};

use super::disk::catch_panic;
use super::garbage::ExpiryFilter;
use crate::error::StoreError;
use crate::store::embedded::file_system::free_bytes;

/// The number of flushed tables at which they are merged, and the numbers at which a further flush waits.
const L0_TABLES: u8 = 4;
const MAX_L0_TABLES: usize = 16;
const MAX_L0_TABLES_IN_REWRITE: usize = 64;
/// Compaction waits for free disk space only up to this many flushed tables, because fjall cannot record more than 255.
const MAX_L0_TABLES_WITHOUT_SPACE: usize = 200;
/// About the most that one compaction copies, besides the flushed tables.
const MAX_COPY_BYTES: u64 = 1 << 30;

const MIN_TABLE_BYTES: u64 = 16 << 20;
const MAX_TABLE_BYTES: u64 = 64 << 20;
/// The tree gets another level when each level is this many times larger than the level above it.
const MAX_LEVEL_RATIO: f32 = 10.0;

/// The tree is rewritten if that frees one part in this many, normally and while the store is short of space.
const GARBAGE_PARTS: u64 = 2;
const URGENT_GARBAGE_PARTS: u64 = 16;
const MIN_GARBAGE_BYTES: u64 = 64 << 10;
/// The pause after looking for garbage, as a multiple of the time that this took, and its minimum.
const PAUSE_FACTOR: u32 = 20;
const MIN_PAUSE: Duration = Duration::from_secs(1);

/// The store reads no snapshots, and a scan keeps its own tables alive, so no old version needs to be kept.
const KEEP_NO_VERSIONS: SeqNo = SeqNo::MAX;

/// The handle of the thread. Dropping it stops the thread.
pub(super) struct Compactor {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

struct Shared {
    keyspace: Keyspace,
    filter: ExpiryFilter,
    /// The disk space that a compaction leaves for a full write-ahead log and a flush in progress.
    margin_bytes: u64,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// Whether the tree has changed since a compaction last found nothing to do.
    needs_compaction: bool,
    /// If the tree should be checked for garbage, the share that is worth a rewrite. See [`GARBAGE_PARTS`].
    garbage_parts: Option<u64>,
    last_flush: Option<Instant>,
    /// The size of the tree from which a flush would take the disk space that the running compaction needs.
    max_tree_bytes: Option<u64>,
    is_rewriting: bool,
    is_closing: bool,
    failed: Option<StoreError>,
}

impl Compactor {
    /// Starts the thread, which leaves the tree unchanged until the first flush.
    pub(super) fn start(keyspace: Keyspace, filter: ExpiryFilter, log_bytes: u64) -> io::Result<Self> {
        let shared = Arc::new(Shared {
            keyspace,
            filter,
            margin_bytes: 8 * log_bytes,
            state: Mutex::default(),
            changed: Condvar::new(),
        });
        let own = Arc::clone(&shared);
        let thread = thread::Builder::new().name("einmal-compact".to_owned()).spawn(move || {
            let failed = catch_panic(|| own.run()).err();
            own.update(|state| state.failed = failed);
        })?;
        Ok(Self { shared, thread: Some(thread) })
    }

    /// Waits until the tree can take another flush. Returns an error if a compaction has failed.
    pub(super) fn wait_for_capacity(&self) -> Result<(), StoreError> {
        // Each opening adds a table, and earlier processes may have ended before they could merge theirs.
        if self.shared.keyspace.l0_table_count() >= MAX_L0_TABLES {
            self.shared.update(|state| state.needs_compaction = true);
        }
        let is_behind = |state: &mut State| {
            let max = if state.is_rewriting { MAX_L0_TABLES_IN_REWRITE } else { MAX_L0_TABLES };
            let keyspace = &self.shared.keyspace;
            let lacks_space = state.max_tree_bytes.is_some_and(|bytes| keyspace.disk_space() >= bytes);
            state.failed.is_none()
                && (lacks_space || state.needs_compaction && keyspace.l0_table_count() >= max)
        };
        let state = self.shared.changed.wait_while(self.shared.state(), is_behind);
        state.unwrap_or_else(PoisonError::into_inner).failed.clone().map_or(Ok(()), Err)
    }

    pub(super) fn notify_flushed(&self) {
        self.shared.update(|state| {
            state.needs_compaction = true;
            state.last_flush = Some(Instant::now());
            state.garbage_parts.get_or_insert(GARBAGE_PARTS);
        });
    }

    /// Spaces out optional flushes, because even the smallest cause compactions. They become rarer as the tree grows, and
    /// exponentially rarer while flushed tables pile up, as they do on a full disk.
    pub(super) fn accepts_early_flush(&self) -> bool {
        let keyspace = &self.shared.keyspace;
        let for_size = (keyspace.disk_space() / MIN_TABLE_BYTES).min(60);
        let excess = keyspace.l0_table_count().checked_sub(MAX_L0_TABLES);
        let pause = Duration::from_secs(for_size + excess.map_or(0, |excess| 1 << (excess / 4).min(32)));
        self.shared.state().last_flush.is_none_or(|at| at.elapsed() >= pause)
    }

    /// Asks for a rewrite even if it frees little space.
    pub(super) fn reclaim(&self) {
        self.shared.update(|state| {
            state.needs_compaction = true;
            state.garbage_parts = Some(URGENT_GARBAGE_PARTS);
        });
    }
}

impl Drop for Compactor {
    fn drop(&mut self) {
        self.shared.update(|state| {
            state.is_closing = true;
            // A rewrite can take minutes. fjall deletes its unfinished tables when it is next opened.
            if state.is_rewriting {
                self.shared.filter.cancel();
            }
        });
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

impl Shared {
    fn run(&self) -> fjall::Result<()> {
        let mut next_check = Instant::now() + MIN_PAUSE;
        let mut underestimate = 0;
        loop {
            let mut state = self.state();
            let now = Instant::now();
            if state.is_closing {
                return Ok(());
            } else if state.needs_compaction {
                drop(state);
                self.compact()?;
            } else if let Some(parts) = state.garbage_parts.take_if(|_| now >= next_check) {
                drop(state);
                self.rewrite_if_worthwhile(parts, &mut underestimate)?;
                next_check = Instant::now() + MIN_PAUSE.max(now.elapsed() * PAUSE_FACTOR);
            } else if state.garbage_parts.is_some() {
                drop(self.changed.wait_timeout(state, next_check.saturating_duration_since(now)));
            } else {
                drop(self.changed.wait(state));
            }
        }
    }

    /// Runs one compaction, if one is needed and the disk has room for it.
    fn compact(&self) -> fjall::Result<()> {
        let tree = &self.keyspace.tree;
        // While this is held, the replaced tables are not deleted under fjall's locks, which would block reads.
        let before = tree.current_version();
        let levels = before.iter_levels().skip(1).skip_while(|level| level.is_empty()).count();
        let Some(last) = before.iter_levels().last() else { return Ok(()) };
        self.filter.refresh(&self.keyspace)?;
        let copy_bytes = tree.disk_space().min(before.l0().size() + MAX_COPY_BYTES);
        if free_bytes(self.keyspace.path()).is_none_or(|free| free > copy_bytes + self.margin_bytes)
            || before.l0().table_count() >= MAX_L0_TABLES_WITHOUT_SPACE
        {
            self.reserve_space(copy_bytes);
            tree.compact(Arc::new(strategy(levels, last.size())), KEEP_NO_VERSIONS)?;
        }
        let old_version = before.id();
        drop(before);
        self.update(|state| {
            state.needs_compaction = tree.current_version().id() != old_version;
            state.max_tree_bytes = None;
        });
        Ok(())
    }

    /// Keeps flushes from taking the disk space for a copy. A store in the original format admits work without
    /// leaving that space free.
    fn reserve_space(&self, copy_bytes: u64) {
        let size = self.keyspace.disk_space();
        let spare =
            free_bytes(self.keyspace.path()).map(|free| free.saturating_sub(copy_bytes + self.margin_bytes));
        self.state().max_tree_bytes = spare.map(|spare| size.saturating_add(spare));
    }

    /// Rewrites the tree if one of `parts` parts is garbage and the disk has room for a copy of the rest.
    /// `underestimate` is the error of the last estimate, without which a tree might be rewritten again and again.
    fn rewrite_if_worthwhile(&self, parts: u64, underestimate: &mut u64) -> fjall::Result<()> {
        let size = self.keyspace.disk_space();
        let Some(max_live) = size.checked_sub(MIN_GARBAGE_BYTES.max(size / parts)) else { return Ok(()) };
        // Leave a quarter of the free space for the writes that arrive meanwhile.
        let max_live = free_bytes(self.keyspace.path()).map_or(max_live, |free| max_live.min(free / 4 * 3));
        let max_l0_tables = self.keyspace.l0_table_count() + usize::from(L0_TABLES);
        let give_up = |live: u64| {
            live + live.min(*underestimate) > max_live
                || self.keyspace.l0_table_count() >= max_l0_tables
                || self.state().is_closing
        };
        // A damaged block is reported by the first call that needs it.
        let Ok(Some(live)) = self.filter.live_bytes(&self.keyspace, give_up) else { return Ok(()) };
        if !self.update(|state| {
            state.is_rewriting = !state.is_closing;
            state.is_rewriting
        }) {
            return Ok(());
        }
        let tree = &self.keyspace.tree;
        let before = tree.current_version();
        self.reserve_space(live);
        tree.major_compact(table_bytes(live), KEEP_NO_VERSIONS)?;
        drop(before);
        if let Some(last) = tree.current_version().iter_levels().last() {
            *underestimate = last.size().saturating_sub(live);
        }
        self.update(|state| (state.is_rewriting, state.max_tree_bytes) = (false, None));
        Ok(())
    }

    fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let result = change(&mut self.state());
        self.changed.notify_all();
        result
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // A poisoned lock is safe to reuse, because no code can panic in the middle of an update.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the table size at which the first level, which has [`L0_TABLES`] tables, is an eighth of the last level.
fn table_bytes(last_level_bytes: u64) -> u64 {
    (last_level_bytes / 8 / u64::from(L0_TABLES)).clamp(MIN_TABLE_BYTES, MAX_TABLE_BYTES)
}

/// Returns a strategy with the same ratio between all `levels` levels. The last level holds about as many expired
/// records as the others hold new ones, so they must stay small in relation to it.
#[expect(clippy::cast_precision_loss, reason = "the sizes of the levels are approximate")]
fn strategy(levels: usize, last_level_bytes: u64) -> Leveled {
    let table_bytes = if levels > 1 { table_bytes(last_level_bytes) } else { MAX_TABLE_BYTES };
    let total_ratio = (last_level_bytes / table_bytes) as f32 / f32::from(L0_TABLES);
    let ratio = total_ratio.powf(1.0 / (levels.max(2) - 1) as f32).max(1.0);
    let mut ratios = vec![ratio; levels.saturating_sub(2)];
    ratios.push(MAX_LEVEL_RATIO);
    Leveled::default()
        .with_l0_threshold(L0_TABLES)
        .with_table_target_size(table_bytes)
        .with_level_ratio_policy(ratios)
}
