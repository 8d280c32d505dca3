//! Exports a store while it is open, from a [`Snapshot`].

use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};

use super::file_system::{directory_bytes, free_bytes};
use super::handle::StoreHandle;
use super::offline::{ExportHeader, ExportSummary, Exported, Exporter};
use super::open::sync_directory;
use super::queue::QueueCall;
use super::shared_state::{SharedState, closed_error};
use super::wal::Snapshot;
use super::writer::WriterJob;
use super::{EmbeddedStore, Engine, journal, spawn_thread};
use crate::error::{StoreError, StoreErrorKind};

const START_POLL_INTERVAL: Duration = Duration::from_millis(10);
const BYTES_PER_SPACE_CHECK: u64 = 256 << 10;

impl<E: Engine> EmbeddedStore<E> {
    /// Writes a consistent backup to the file `path` while the store keeps working. Restore it with
    /// [`import`](Self::import).
    ///
    /// The backup is the state at one moment, and has every write that was confirmed before this call. It is written
    /// to `path` with the suffix `.partial`, and replaces an existing file only once it is complete and synced. On
    /// Unix, only its owner can read it. Dropping the future does not stop the backup.
    ///
    /// # Errors
    /// Returns an error if the store cannot be read, the file cannot be written or is about to fill the store's disk,
    /// or another backup is running. Entries that change before they are copied are held in memory, and the backup
    /// also fails if they exceed [`cache_bytes`](super::EmbeddedConfigBuilder::cache_bytes). The store is unaffected.
    pub async fn backup(&self, path: impl AsRef<Path>) -> Result<Exported, StoreError> {
        let backup = Backup::request(&self.handle)?;
        let path = path.as_ref().to_owned();
        let (sender, result) = oneshot::channel();
        spawn_thread("einmal-backup", move || drop(sender.send(backup.write_file(&path))))?;
        result.await.map_err(|_| closed_error())?
    }

    /// Writes a backup like [`backup`](Self::backup), but to `to`, which should be buffered. This function blocks.
    ///
    /// # Errors
    /// Fails like [`backup`](Self::backup). An import refuses the output of a failed backup.
    pub fn backup_to_writer(&self, mut to: impl Write) -> Result<Exported, StoreError> {
        Backup::request(&self.handle)?.write(&mut to)
    }
}

/// The only running backup of a store. It does not keep the store open, even if its destination hangs.
pub(super) struct Backup {
    shared: Arc<SharedState>,
    jobs: mpsc::WeakSender<WriterJob>,
    snapshot: Arc<Snapshot>,
}

impl Drop for Backup {
    fn drop(&mut self) {
        self.snapshot.release();
    }
}

impl Backup {
    pub(super) fn request(handle: &StoreHandle) -> Result<Self, StoreError> {
        let shared = Arc::clone(&handle.shared);
        shared.check_usable()?;
        let snapshot =
            Arc::new(Snapshot::new(usize::try_from(shared.base.cache_bytes).unwrap_or(usize::MAX)));
        if !shared.disk()?.request_snapshot(&snapshot) {
            let detail = "another backup is running; try again when it has finished";
            return Err(shared.base.error(StoreErrorKind::Unavailable, detail).without_advice());
        }
        Ok(Self { shared, jobs: handle.jobs.downgrade(), snapshot })
    }

    pub(super) fn write(&self, to: &mut dyn Write) -> Result<Exported, StoreError> {
        let Self { shared, snapshot, .. } = self;
        // As after a crash, the restored store ignores the markers of handlers whose outcome it has.
        let journaled = journal::read_only(&shared.base.path)?;
        let (metadata, horizon) = loop {
            if let Some(start) = snapshot.start()? {
                break start;
            }
            self.ask_for_flush()?;
            std::thread::sleep(START_POLL_INTERVAL);
        };
        let header = ExportHeader::new(shared.engine, Some(metadata));
        let space_at_start = free_bytes(&shared.base.path)
            .filter(|_| shared.base.watch_free_space)
            .map(|free| (free, directory_bytes(&shared.base.path)));
        let mut exporter = Exporter::begin(to, &header, Some(horizon), ExportSummary::default())?;
        let mut copied = 0;
        let mut next_check = BYTES_PER_SPACE_CHECK;
        loop {
            shared.check_usable()?;
            // This is a statement of its own, so that the database is not held during a write to the destination.
            let Some(entries) = shared.disk()?.read_snapshot(snapshot)? else { break };
            for (key, value) in entries {
                exporter.add(&key, &value)?;
                copied += (key.len() + value.len()) as u64;
                if let Some(space_at_start) = space_at_start.filter(|_| copied >= next_check) {
                    next_check = copied + BYTES_PER_SPACE_CHECK;
                    self.check_space(space_at_start, copied)?;
                }
            }
        }
        exporter.end(&journaled)
    }

    fn ask_for_flush(&self) -> Result<(), StoreError> {
        self.shared.check_usable()?;
        let shared = Arc::clone(&self.shared);
        let call = QueueCall(Box::new(move |_| shared.disk()?.flush_for_snapshot()), 0);
        let jobs = self.jobs.upgrade().ok_or_else(closed_error)?;
        // If the writer's queue is full, the caller asks again.
        let _ = jobs.try_send(WriterJob::Queue { call, done: oneshot::channel().0 });
        Ok(())
    }

    /// Stops a backup that takes the space that the store needs. Its destination can be behind a pipe, so the only
    /// evidence is that the free space shrinks as the backup grows.
    fn check_space(&self, (old_free, old_size): (u64, u64), copied: u64) -> Result<(), StoreError> {
        let SharedState { base, disk_usage, .. } = &*self.shared;
        let free = free_bytes(&base.path).unwrap_or(u64::MAX);
        // The store's own growth is no evidence. It has a limit, because the backup can be in the store's directory.
        let growth = || directory_bytes(&base.path).saturating_sub(old_size).min(disk_usage.headroom() / 4);
        if free < disk_usage.headroom() && old_free.saturating_sub(free) > copied / 4 + growth() {
            let detail =
                "the backup was stopped because the store's disk is filling up; write it to another disk";
            return Err(base.error(StoreErrorKind::Full, detail).without_advice());
        }
        Ok(())
    }

    fn write_file(self, path: &Path) -> Result<Exported, StoreError> {
        let file_error = |error: io::Error| {
            let message = format!("the backup {} cannot be written ({error})", path.display());
            StoreError::new(StoreErrorKind::Unavailable, message).with_source(error).without_advice()
        };
        // The name is fixed, so that crashes leave at most one such file.
        let mut partial = std::path::absolute(path).map_err(file_error)?;
        partial.as_mut_os_string().push(".partial");
        let _ = fs::remove_file(&partial);
        let mut options = File::options();
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        let file = options.write(true).create_new(true).open(&partial).map_err(file_error)?;
        let _cleanup = scopeguard::guard((), |()| drop(fs::remove_file(&partial)));
        let exported = self.write(&mut BufWriter::new(&file))?;
        file.sync_all().and_then(|()| fs::rename(&partial, path)).map_err(file_error)?;
        partial.parent().map_or(Ok(()), sync_directory).map_err(file_error)?;
        Ok(exported)
    }
}
