//! Decides whether new work fits within `max_bytes` and the free space of the disk.
//!
//! The database decides when to write and when to free space, so the files are measured instead of calculated. That
//! covers records, queues and handlers' trees alike. New work is refused while there is still *headroom*, because
//! running handlers must finish, and because even a deletion is a write. In the original format, `max_bytes` is a
//! [`SoftLimit`].
//!
//! sled rarely shrinks its file, but reuses it. The bytes that were deleted from it therefore count as free, and so
//! does a cleaned [`Surplus`]. If new data does not fit there after all, the file grows, which is counted as usual.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::config::BaseConfig;
use super::disk::{Disk, Space, Surplus};
use super::file_system::{directory_bytes, free_bytes};
use super::format::StoreFormat;
use super::journal::{self, Journal};
use super::reserve::Reserve;
use super::soft_limit::SoftLimit;
use crate::error::{StoreError, StoreErrorKind};
use crate::store::key_counts::KeyCounts;

pub(super) const MIB: u64 = 1 << 20;
/// The free space that a new store needs: its headroom, its reserve, and a few of sled's segments.
pub(super) const MIN_FREE_BYTES: u64 = 14 * MIB;
const MAX_RESERVE_BYTES: u64 = 64 * MIB;
/// With this much free space, a store that is smaller than the largest reserve does not hold one yet.
const AMPLE_FREE_BYTES: u64 = 1 << 30;
/// The most temporary space that is kept free for a store in the original format. Its disk was not sized for a
/// complete rewrite, so it gets only what an ordinary compaction needs.
const ORIGINAL_SCRATCH_BYTES: u64 = 1 << 30;
/// sled reuses a segment only after it has written a few more. On a full disk, the reserve covers that.
const REUSE_LAG_BYTES: u64 = 2 * MIB;
/// A queued message is written to the log and to the database, which may copy it once more.
const COPIES: u64 = 3;

/// The limit that leaves less room.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Limit {
    #[default]
    MaxBytes = 1,
    FreeSpace = 2,
}

impl Limit {
    pub(super) const fn problem(self) -> &'static str {
        match self {
            Self::MaxBytes => "max_bytes is reached",
            Self::FreeSpace => "the disk is almost full",
        }
    }

    pub(super) const fn fix(self) -> &'static str {
        match self {
            Self::MaxBytes => "raise `max_bytes`, or wait for queues to drain and IDs to expire",
            Self::FreeSpace => "free space on the disk, or wait for queues to drain and IDs to expire",
        }
    }
}

/// What the journal keeps for the next process and for `einmal doctor`. It is only a hint, so it is not synced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct SavedUsage {
    /// The bytes that were deleted from the database's file, and have not been reused or returned since.
    pub(super) reusable_bytes: u64,
    /// The limit at which the store is. It stays set while every freed byte is taken again at once.
    pub(super) reached: Option<Limit>,
}

impl SavedUsage {
    pub(super) fn read(directory: &Path) -> Self {
        let [limit, reusable @ ..] = journal::read_disk_usage(directory).unwrap_or_default();
        let reached = [Limit::MaxBytes, Limit::FreeSpace].into_iter().find(|known| *known as u8 == limit);
        Self { reusable_bytes: u64::from_be_bytes(reusable), reached }
    }

    fn encode(self) -> [u8; 9] {
        let mut bytes = [self.reached.map_or(0, |limit| limit as u8); 9];
        let [_, reusable @ ..] = &mut bytes;
        *reusable = self.reusable_bytes.to_be_bytes();
        bytes
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Measurement {
    pub(super) file_bytes: Option<u64>,
    /// The size of the files, less what is reusable or temporary.
    pub(super) used_bytes: u64,
    pub(super) free_bytes: Option<u64>,
    pub(super) saved: SavedUsage,
    limit: Limit,
    net_bytes: i64,
    /// How much more the disk can take, whatever `max_bytes` is.
    left_on_disk: u64,
    /// Whether the disk will soon have no room for the copy by which the database frees space.
    is_short_of_copy_space: bool,
}

#[derive(Debug)]
pub(super) struct DiskUsage {
    path: PathBuf,
    max_bytes: u64,
    soft_limit: Option<SoftLimit>,
    watches_free_space: bool,
    headroom: u64,
    max_scratch_bytes: u64,
    measure_every_bytes: u64,
    pub(super) reserve: Reserve,
    last: Mutex<Measurement>,
    bytes_left: AtomicU64,
    unmeasured_bytes: AtomicU64,
    /// The size of the new messages that are on their way to the writer.
    incoming_bytes: AtomicU64,
}

/// Makes room to open the store, and returns a `log_bytes` that suits the space that it has.
pub(super) fn prepare(base: &BaseConfig, creating: bool) -> Result<u64, StoreError> {
    Reserve::new(&base.path).discard_if_sparse();
    let mut capacity = base.max_bytes;
    if let Some(free) = free_bytes(&base.path).filter(|_| base.watch_free_space) {
        let available = free.saturating_add(directory_bytes(&base.path));
        // An existing store always opens, because it may have messages to forward.
        if creating && available < MIN_FREE_BYTES {
            let free = free / MIB;
            let min = MIN_FREE_BYTES / MIB;
            let detail = format!(
                "its disk has {free} MiB free, but a new store needs {min} MiB; free some space, or use a larger disk"
            );
            return Err(base.error(StoreErrorKind::Unavailable, &detail).without_advice());
        }
        if free < AMPLE_FREE_BYTES {
            // Recovery may need the space. The first measurement takes it back.
            Reserve::new(&base.path).release();
        }
        capacity = capacity.min(available);
    }
    Ok(base.log_bytes.min((capacity / 128).max(64 << 10)))
}

impl DiskUsage {
    pub(super) fn new(base: &BaseConfig, format: StoreFormat, disk: &dyn Disk, journal: &Journal) -> Self {
        // The log can hold six times `log_bytes`, which then take more than that in the database.
        let headroom = 2 * MIB + 16 * base.log_bytes;
        let usage = Self {
            path: base.path.clone(),
            max_bytes: base.max_bytes,
            watches_free_space: base.watch_free_space,
            headroom,
            soft_limit: (format == StoreFormat::Original).then(|| SoftLimit::new(base.max_bytes, headroom)),
            max_scratch_bytes: if format == StoreFormat::Original {
                ORIGINAL_SCRATCH_BYTES
            } else {
                u64::MAX
            },
            measure_every_bytes: base.log_bytes.min(MIB),
            reserve: Reserve::new(&base.path),
            last: Mutex::new(Measurement {
                saved: SavedUsage::read(&base.path),
                left_on_disk: u64::MAX,
                ..Measurement::default()
            }),
            bytes_left: AtomicU64::new(base.max_bytes),
            unmeasured_bytes: AtomicU64::new(0),
            incoming_bytes: AtomicU64::new(0),
        };
        let measured = usage.measure(disk, journal);
        if let Some(soft_limit) = &usage.soft_limit {
            // Growth towards the ceiling must not raise the ceiling of the next process.
            soft_limit
                .allow(measured.used_bytes.min(journal::read_allowed_bytes(&base.path).unwrap_or(u64::MAX)));
            soft_limit.save(journal);
        }
        usage
    }

    pub(super) fn last(&self) -> MutexGuard<'_, Measurement> {
        self.last.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) const fn headroom(&self) -> u64 {
        self.headroom
    }

    pub(super) fn bytes_left(&self) -> u64 {
        self.bytes_left.load(Relaxed)
    }

    /// Returns whether it is time to get space back. That takes a while, so it starts before anything is refused.
    pub(super) fn is_short(&self) -> bool {
        let last = self.last();
        last.saved.reached.is_some()
            || last.is_short_of_copy_space
            || self.bytes_left() < (last.used_bytes / 2).min(self.headroom)
    }

    /// Measures the files and the disk. If the size is unavailable, the previous measurement stays in effect.
    pub(super) fn measure(&self, disk: &dyn Disk, journal: &Journal) -> Measurement {
        let mut last = self.last();
        self.unmeasured_bytes.store(0, Relaxed);
        let Some(files) = disk.size() else { return *last };
        let before = *last;
        let space = disk.space();
        last.file_bytes = Some(files);
        match space {
            Space::Reused { net_bytes, surplus } => {
                let returned = before.file_bytes.unwrap_or(files).saturating_sub(files);
                let reusable =
                    before.saved.reusable_bytes.saturating_add_signed(before.net_bytes - net_bytes);
                last.saved.reusable_bytes = reusable.saturating_sub(returned).min(files);
                (last.used_bytes, last.net_bytes) = (files - last.saved.reusable_bytes, net_bytes);
                if let Some(Surplus::Free { needed_bytes }) = surplus {
                    // The surplus is an estimate, so it never admits more than the files may still grow.
                    let at_least = files.saturating_sub(self.headroom + REUSE_LAG_BYTES);
                    last.used_bytes = last.used_bytes.min(needed_bytes.max(at_least));
                }
            }
            Space::Rewritten { current_bytes } => last.used_bytes = current_bytes.min(files),
        }
        last.free_bytes = self.watches_free_space.then(|| free_bytes(&self.path)).flatten();
        let below_max = match &self.soft_limit {
            Some(soft_limit) => soft_limit.record_size(last.used_bytes),
            None => self.max_bytes.saturating_sub(last.used_bytes + self.headroom + REUSE_LAG_BYTES),
        };
        let on_disk =
            last.free_bytes.map_or(u64::MAX, |free| self.left_on_disk(free, files, last.used_bytes, space));
        last.left_on_disk = on_disk;
        let copy_bytes = last.used_bytes.min(self.max_scratch_bytes);
        last.is_short_of_copy_space = matches!(space, Space::Rewritten { .. })
            && last.free_bytes.is_some_and(|free| free < copy_bytes + self.headroom);
        last.limit = if on_disk == 0 || on_disk < below_max { Limit::FreeSpace } else { Limit::MaxBytes };
        let left = below_max.min(on_disk);
        self.bytes_left.store(left, Relaxed);
        let is_at_limit = left == 0 || before.saved.reached.is_some() && left < self.headroom / 16;
        last.saved.reached = is_at_limit.then_some(last.limit);
        if last.saved != before.saved {
            // A failing disk is reported by the next write that matters.
            let _ = journal.record_disk_usage(last.saved.encode());
        }
        *last
    }

    /// Returns how much more the disk can take, and holds or releases the reserve.
    fn left_on_disk(&self, free: u64, files: u64, used: u64, space: Space) -> u64 {
        let is_reused = matches!(space, Space::Reused { .. });
        // sled writes a snapshot when it opens, and grows during a mass deletion. fjall copies what is live.
        let for_deletions = |used: u64| (used.saturating_sub(8 * MIB) / 4).min(self.max_scratch_bytes);
        let scratch =
            |used: u64| if is_reused { for_deletions(used) } else { used.min(self.max_scratch_bytes) };
        let reserve = self.headroom.min(MAX_RESERVE_BYTES);
        let held = self.reserve.measure();
        let spare =
            if is_reused { free } else { free.saturating_sub(scratch(used).saturating_sub(files - used)) };
        if spare < self.headroom / 2 {
            self.reserve.release();
        } else if held < reserve
            && spare >= reserve - held + self.headroom * 3 / 4
            && (free < AMPLE_FREE_BYTES || files >= MAX_RESERVE_BYTES)
        {
            self.reserve.hold(reserve);
        }
        // The disk of an original store was not sized for a copy, so only the room for deletions is kept, of which the
        // reserve is a part. fjall then copies once enough has been deleted.
        let is_original = self.soft_limit.is_some();
        let scratch =
            |used| if is_original { for_deletions(used).saturating_sub(reserve) } else { scratch(used) };
        let spare = if is_original { free } else { spare };
        if spare.saturating_add(held) < self.headroom {
            // Reusable bytes are an estimate, on which the last free bytes must not depend.
            return 0;
        }
        let available = free.saturating_add(held + files - used).saturating_sub(reserve + self.headroom);
        let left = available.saturating_sub(scratch(used));
        // The temporary space grows with the store.
        available.saturating_sub(scratch(used.saturating_add(left))).max(left / 2)
    }

    /// Releases the reserve if another program has taken the space for a batch of `bytes` since the last measurement.
    pub(super) fn before_write(&self, bytes: usize) {
        let needed = self.headroom / 2 + COPIES * bytes as u64;
        if self.reserve.is_held() && free_bytes(&self.path).is_some_and(|free| free < needed) {
            self.reserve.release();
            self.unmeasured_bytes.store(self.measure_every_bytes, Relaxed);
        }
    }

    /// Takes back what is left of a released reserve, so that the store can open again.
    pub(super) fn after_close(&self) {
        if self.last().saved.reached == Some(Limit::FreeSpace)
            && !self.reserve.is_held()
            && let Some(free) = free_bytes(&self.path).filter(|free| *free >= MIB)
        {
            self.reserve.hold(self.headroom.min(MAX_RESERVE_BYTES).min(free - free / 8));
        }
    }

    /// Counts `bytes` as written, and measures the files if a measurement is due.
    pub(super) fn count_written(&self, bytes: usize, disk: &dyn Disk, journal: &Journal) {
        if let Some(soft_limit) = &self.soft_limit {
            soft_limit.count_written(bytes as u64);
            soft_limit.save(journal);
        }
        if self.unmeasured_bytes.fetch_add(bytes as u64, Relaxed) + bytes as u64 >= self.measure_every_bytes {
            self.measure(disk, journal);
        }
    }

    /// Adds to a refusal of the incoming messages which size would fit, unless the store is full.
    pub(super) fn with_max_write(&self, refusal: StoreError) -> StoreError {
        let left @ 1.. = self.bytes_left() else { return refusal };
        // A dead letter is never refused, so it must not overflow the disk. Its copies may fill the store.
        let bytes = self.incoming_bytes.load(Relaxed);
        let free = self.last().free_bytes;
        let fits = bytes < left && free.is_none_or(|free| free > COPIES * bytes + self.headroom);
        refusal.with_max_write(self.left_for_messages().saturating_add(self.headroom / 4) / COPIES, fits)
    }

    /// Counts new messages of this size for [`check_incoming`](Self::check_incoming) while the guard lives.
    pub(super) fn incoming(&self, bytes: usize) -> impl Send + '_ {
        self.incoming_bytes.fetch_add(bytes as u64, Relaxed);
        scopeguard::guard((), move |()| {
            self.incoming_bytes.fetch_sub(bytes as u64, Relaxed);
        })
    }

    /// Returns a `Full` error if there is no space for a new ID.
    pub(super) fn check_capacity(&self, counts: &KeyCounts) -> Result<(), StoreError> {
        let replaces_an_id = |soft_limit: &SoftLimit| {
            let Measurement { used_bytes, left_on_disk, .. } = *self.last();
            left_on_disk > 0 && used_bytes < soft_limit.ceiling() && counts.is_below_peak()
        };
        if self.bytes_left() > 0 || self.soft_limit.as_ref().is_some_and(replaces_an_id) {
            Ok(())
        } else {
            Err(self.full_error("new work"))
        }
    }

    /// Returns a `Full` error if there is no space to run a queued job that has no record yet. Such jobs may use the
    /// headroom, because only running them frees their space. They get no more, because each can send further jobs.
    pub(super) fn check_queued(&self) -> Result<(), StoreError> {
        let has_headroom = || {
            let Measurement { used_bytes, free_bytes, .. } = *self.last();
            let mut ceiling = self.max_bytes;
            if let Some(soft_limit) = &self.soft_limit {
                soft_limit.is_draining_jobs.store(true, Relaxed);
                ceiling = soft_limit.ceiling();
            }
            used_bytes < ceiling && free_bytes.is_none_or(|free| free >= self.headroom / 4)
        };
        if self.bytes_left() > 0 || has_headroom() { Ok(()) } else { Err(self.full_error("queued jobs")) }
    }

    /// Returns a `Full` error if there is no space for the incoming messages and their IDs.
    pub(super) fn check_incoming(&self, counts: &KeyCounts) -> Result<(), StoreError> {
        self.check_capacity(counts)?;
        self.check_size()
    }

    /// Returns a `Full` error if there is no space for incoming messages that get no ID yet.
    pub(super) fn check_pushed(&self, counts: &KeyCounts) -> Result<(), StoreError> {
        let Some(soft_limit) = &self.soft_limit else { return self.check_incoming(counts) };
        if self.bytes_left() > 0 {
            soft_limit.is_draining_jobs.store(false, Relaxed);
        } else if soft_limit.is_draining_jobs.load(Relaxed) {
            return self.check_incoming(counts);
        }
        self.check_size()?;
        // If the messages are jobs, they must be able to run.
        soft_limit.allow(self.last().used_bytes + COPIES * self.incoming_bytes.load(Relaxed));
        Ok(())
    }

    /// Returns the space with which the size of incoming messages is compared.
    fn left_for_messages(&self) -> u64 {
        if self.soft_limit.is_some() { self.last().left_on_disk } else { self.bytes_left() }
    }

    fn check_size(&self) -> Result<(), StoreError> {
        let left = self.left_for_messages();
        let bytes = self.incoming_bytes.load(Relaxed);
        if left > 0 && COPIES * bytes <= left.saturating_add(self.headroom / 4) {
            return Ok(());
        }
        let limit = self.soft_limit.is_some().then_some(Limit::FreeSpace);
        let message = self.describe(limit, &format!("{bytes} bytes of new messages"));
        Err(StoreError::new(StoreErrorKind::Full, message).without_advice())
    }

    fn full_error(&self, refused: &str) -> StoreError {
        StoreError::new(StoreErrorKind::Full, self.describe(None, refused)).without_advice()
    }

    /// Explains a refusal by `limit`, or else by the limit that leaves less room.
    pub(super) fn describe(&self, limit: Option<Limit>, refused: &str) -> String {
        let Measurement { limit: nearest, used_bytes, free_bytes, .. } = *self.last();
        let limit = limit.unwrap_or(nearest);
        let rest = match limit {
            Limit::MaxBytes if used_bytes >= self.max_bytes => {
                format!("of {} MiB, and may grow further", self.max_bytes / MIB)
            }
            Limit::MaxBytes => format!("of {} MiB, and keeps the rest", self.max_bytes / MIB),
            Limit::FreeSpace => {
                format!("MiB, and keeps the last {} MiB", free_bytes.unwrap_or_default() / MIB)
            }
        };
        let problem = limit.problem();
        let used = used_bytes / MIB;
        let fix = limit.fix();
        format!("{problem}, so the store refuses {refused}: it uses {used} {rest} to finish its work; {fix}")
    }
}

#[cfg(test)]
mod tests {
    use super::super::EmbeddedConfig;
    use super::super::disk::Entry;
    use super::super::tests::Any;
    use super::*;

    #[derive(Debug)]
    struct ReusedFile(u64, Surplus);

    impl Disk for ReusedFile {
        fn get(&self, _: &[u8]) -> Result<Option<bytes::Bytes>, StoreError> {
            Ok(None)
        }

        fn scan(&self, _: &[u8], _: &[u8], _: usize) -> Result<Vec<Entry>, StoreError> {
            Ok(Vec::new())
        }

        fn size(&self) -> Option<u64> {
            Some(self.0)
        }

        fn space(&self) -> Space {
            Space::Reused { net_bytes: 0, surplus: Some(self.1) }
        }
    }

    #[test]
    fn original_store_takes_its_late_writes_once_however_much_its_file_grows() {
        let directory = tempfile::tempdir().unwrap();
        let config = EmbeddedConfig::<Any>::builder(directory.path()).max_bytes(16 * MIB).log_bytes(MIB / 8);
        let base = config.watch_free_space(false).build().unwrap().base;
        let (journal, _) = Journal::open(directory.path(), true).unwrap();
        let file = |mib| ReusedFile(mib * MIB, Surplus::Garbage);
        let open = |mib| DiskUsage::new(&base, StoreFormat::Original, &file(mib), &journal);
        let usage = open(15);
        for (file_mib, left_mib) in [(22, 1), (28, 0)] {
            usage.count_written(1 << 20, &file(file_mib), &journal);
            assert_eq!(usage.bytes_left(), left_mib * MIB);
            usage.check_queued().unwrap();
        }
        assert_eq!(open(28).bytes_left(), 0);
    }

    #[test]
    fn cleaned_surplus_admits_work_but_no_more_than_the_files_may_grow() {
        let directory = tempfile::tempdir().unwrap();
        let config = EmbeddedConfig::<Any>::builder(directory.path()).max_bytes(16 * MIB).log_bytes(MIB / 8);
        let base = config.watch_free_space(false).build().unwrap().base;
        let (journal, _) = Journal::open(directory.path(), true).unwrap();
        let free = Surplus::Free { needed_bytes: 7 * MIB };
        for (file_mib, surplus, left_mib) in
            [(11, Surplus::Garbage, 0), (11, free, 3), (15, free, 1), (16, free, 0)]
        {
            let file = ReusedFile(file_mib * MIB, surplus);
            let usage = DiskUsage::new(&base, StoreFormat::Compact, &file, &journal);
            assert_eq!(usage.bytes_left(), left_mib * MIB, "{file:?}");
        }
    }
}
