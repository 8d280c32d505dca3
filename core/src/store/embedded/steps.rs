//! The [`StepStore`] implementation of the embedded store.
//!
//! Calls run on the writer thread and return once their batch is durable, so no read sees a step that a crash could
//! undo. There are two shortcuts. A read of a key without steps stays on the caller's thread. And `remove_steps` does
//! not wait: the writer carries its removals over to the next batch that needs a sync, or the next purge.

mod layout;

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use async_trait::async_trait;
use bytes::Bytes;
use tokio::sync::oneshot;

use super::disk::Batch;
use super::encoding::STEPS_PREFIX;
use super::handle::StoreHandle;
use super::queue::QueueCall;
use super::shared_state::{SharedState, closed_error};
use super::writer::{MAX_WRITES, REMOVAL_BYTES, WriterJob};
use crate::claim::{Claim, Fence, Refusal};
use crate::error::{StoreError, StoreErrorKind};
use crate::message::id::DedupKey;
use crate::store::pagination::invalid_cursor;
use crate::store::queue::ordered::QueueAccess;
use crate::store::steps::{StepPage, StepStore, StepWrite, StoredStep, check_claim};

pub(super) use layout::StepVerifier;

type Result<T, E = StoreError> = std::result::Result<T, E>;

/// What callers must know about the changes to steps that are not on disk yet.
#[derive(Debug, Default)]
pub(super) struct PendingSteps {
    /// The keys for which the current batch may write a step. A key is added before its claim is checked, so a later
    /// owner finds either the key here or the step on disk.
    writing: Mutex<HashSet<DedupKey>>,
    has_removals: AtomicBool,
}

impl PendingSteps {
    fn writing(&self) -> MutexGuard<'_, HashSet<DedupKey>> {
        self.writing.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn has_removals(&self) -> bool {
        self.has_removals.load(Relaxed)
    }

    /// The writer calls this after each successful batch, with the removals that it carries over.
    pub(super) fn end_batch(&self, deferred: &Batch) {
        self.writing().clear();
        self.has_removals.store(!deferred.is_empty(), Relaxed);
    }
}

/// Returns whether `batch` changes only steps, and is small enough to be carried over.
pub(super) fn can_defer(batch: &Batch) -> bool {
    let mut ends = batch.first_key_value().into_iter().chain(batch.last_key_value());
    batch.len() < MAX_WRITES && ends.all(|(row, _)| row.starts_with(STEPS_PREFIX))
}

impl SharedState {
    fn check_step_claim(&self, claim: &Claim) -> Result<Result<(), Refusal>> {
        let now = self.time.now();
        let shard = self.table.lock(&claim.key);
        if let Some(entry) = shard.get(&claim.key) {
            return Ok(check_claim(Some(&entry.record), claim, now));
        }
        let record = self.read_without_chunks(&claim.key)?.map(|(record, _)| record);
        Ok(check_claim(record.as_ref(), claim, now))
    }
}

impl StoreHandle {
    /// Runs `call` on the writer thread, and waits until its changes and all earlier removals are durable. `bytes` is
    /// about how much it writes. An error from `call` poisons the store.
    async fn access_steps<T: Send + 'static>(
        &self,
        bytes: usize,
        call: impl FnOnce(&mut QueueAccess<'_>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (done, write_status) = oneshot::channel();
        let (response, receiver) = oneshot::channel();
        let call =
            QueueCall(Box::new(move |access| call(access).map(|value| drop(response.send(value)))), bytes);
        self.permit().await?.send(WriterJob::Steps { call, done });
        self.write_status(write_status).await?;
        receiver.await.map_err(|_| closed_error())
    }
}

#[async_trait]
impl StepStore for StoreHandle {
    async fn read_steps(&self, key: &DedupKey) -> Result<Vec<StoredStep>> {
        self.shared.check_usable()?;
        let prefix = layout::key_prefix(key);
        let is_writing = self.shared.steps.writing().contains(key);
        if !is_writing && self.shared.read_disk(|disk| disk.scan(&prefix, &[], 1))?.is_empty() {
            return Ok(Vec::new());
        }
        let rows = self.access_steps(0, move |access| layout::scan_all(access.rows, &prefix)).await?;
        let undecodable = || StoreError::new(StoreErrorKind::Undecodable, "a stored step cannot be decoded");
        layout::decode(&rows).ok_or_else(|| undecodable().with_key(key))
    }

    async fn write_step(&self, claim: &Claim, step: StepWrite) -> Result<Result<(), Refusal>> {
        let shared = Arc::clone(&self.shared);
        let claim = claim.clone();
        let bytes = claim.key.encoded_len() + step.name.len() + step.value.len();
        let write = move |access: &mut QueueAccess<'_>| {
            shared.steps.writing().insert(claim.key.clone());
            let checked = shared.check_step_claim(&claim);
            if matches!(checked, Ok(Ok(()))) {
                layout::put(access.rows, &claim.key, &step.into_stored(&claim, access.now))?;
            }
            Ok(checked)
        };
        self.access_steps(bytes, write).await?
    }

    async fn remove_steps(&self, keys: Vec<(DedupKey, Fence)>) -> Result<()> {
        self.shared.check_usable()?;
        let remove = move |access: &mut QueueAccess<'_>| {
            keys.iter()
                .try_for_each(|(key, up_to)| layout::remove(access.rows, &layout::key_prefix(key), *up_to))
        };
        // With a size of zero, the job is not held for the commit interval, so no later read overtakes it.
        let call = QueueCall(Box::new(remove), 0);
        self.permit().await?.send(WriterJob::Queue { call, done: oneshot::channel().0 });
        Ok(())
    }

    async fn remove_step(&self, key: &DedupKey, name: &str, up_to: Fence) -> Result<()> {
        let prefix = layout::step_prefix(key, name);
        self.access_steps(REMOVAL_BYTES, move |access| layout::remove(access.rows, &prefix, up_to)).await
    }

    async fn keys_with_steps(&self, after: Option<Bytes>, limit: usize) -> Result<StepPage> {
        if after.as_ref().is_some_and(|after| !after.starts_with(STEPS_PREFIX)) {
            return Err(invalid_cursor());
        }
        // The scan can be slow, so it bypasses the writer, which must first write the removals that it carries.
        self.access_steps(0, |_| Ok(())).await?;
        let shared = Arc::clone(&self.shared);
        let list = move || shared.read_disk(|disk| layout::list(disk, after.unwrap_or_default(), limit));
        tokio::task::spawn_blocking(list).await.map_err(|error| {
            StoreError::new(StoreErrorKind::Unavailable, "the steps could not be listed").with_source(error)
        })?
    }
}
