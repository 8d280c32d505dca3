//! Implements `QueueStore::accept` and `amend` for the embedded store. Either all keys are accepted, or none.
//!
//! The keys are reserved one by one. If a key is busy or refused, all reservations are undone before the call waits
//! or fails, so it never waits while it holds a key.

use tokio::sync::{mpsc, oneshot};

use super::handle::StoreHandle;
use super::key_table::{Shard, TableEntry};
use super::queue::QueueWrite;
use super::shared_state::{SharedState, Write};
use super::writer::WriterJob;
use crate::claim::Record;
use crate::claim::state::Change;
use crate::clock::Timestamp;
use crate::error::{StoreError, StoreErrorKind};
use crate::message::id::DedupKey;
use crate::store::key_counts::purge_batch_sizes;
use crate::store::queue::{AcceptAnswer, AcceptRequest, AmendRequest, accept, amend};

/// An accepted key, which is reserved until its write finishes or is undone.
#[derive(Debug)]
pub(super) struct AcceptedKey {
    pub(super) write: Write,
    record: Record,
    /// Whether the key had no record before, so that undoing the reservation must remove the key.
    is_new: bool,
}

enum AcceptFailure {
    /// A key has a write in flight. Retry when the receiver completes.
    Wait(oneshot::Receiver<()>),
    Error(StoreError),
}

impl From<StoreError> for AcceptFailure {
    fn from(error: StoreError) -> Self {
        Self::Error(error)
    }
}

impl StoreHandle {
    pub(super) async fn accept(&self, requests: &[AcceptRequest]) -> Result<Vec<AcceptAnswer>, StoreError> {
        let bytes = requests.iter().map(|request| request.entry.body.len()).sum();
        let _incoming = self.shared.disk_usage.incoming(bytes);
        let (permit, responses, accepted) = self.reserve(requests).await?;
        if accepted.is_empty() {
            return Ok(responses);
        }
        let (done, write_status) = oneshot::channel();
        permit.send(WriterJob::Write { writes: accepted.into_iter().map(|key| key.write).collect(), done });
        self.write_status(write_status).await.map(|_| responses)
    }

    /// Decides the requests, and reserves the accepted keys. The caller must send those to the writer before it awaits
    /// anything, or a cancellation would leave them reserved forever.
    pub(super) async fn reserve(
        &self,
        requests: &[AcceptRequest],
    ) -> Result<(mpsc::Permit<'_, WriterJob>, Vec<AcceptAnswer>, Vec<AcceptedKey>), StoreError> {
        let mut batch_sizes = purge_batch_sizes();
        let mut more_expired = true;
        loop {
            let permit = self.permit().await?;
            let now = self.shared.time.now();
            let mut accepted = Vec::new();
            let responses = requests.iter().map(|request| self.shared.accept(request, now, &mut accepted));
            let failure = match responses.collect() {
                Ok(responses) => return Ok((permit, responses, accepted)),
                Err(failure) => failure,
            };
            drop(permit);
            accepted.into_iter().for_each(|key| self.shared.undo_accept(&key));
            match failure {
                AcceptFailure::Wait(write_finished) => drop(write_finished.await),
                AcceptFailure::Error(error) => {
                    // A full store purges expired records and tries again. Any other error is returned.
                    let batch_size =
                        batch_sizes.next().filter(|_| more_expired && error.kind() == StoreErrorKind::Full);
                    more_expired = self.purge(batch_size.ok_or(error)?).await?.more;
                    self.watch_disk()?;
                }
            }
        }
    }

    pub(super) async fn amend(&self, request: &AmendRequest) -> Result<bool, StoreError> {
        loop {
            let permit = self.permit().await?;
            match self.shared.amend(request) {
                Ok(None) => return Ok(false),
                Ok(Some(write)) => {
                    let (done, write_status) = oneshot::channel();
                    permit.send(WriterJob::Write { writes: vec![write], done });
                    return self.write_status(write_status).await.map(|_| true);
                }
                Err(AcceptFailure::Wait(write_finished)) => {
                    drop(permit);
                    drop(write_finished.await);
                }
                Err(AcceptFailure::Error(error)) => return Err(error),
            }
        }
    }
}

impl SharedState {
    fn record_unless_busy(&self, shard: &mut Shard, key: &DedupKey) -> Result<Option<Record>, AcceptFailure> {
        match shard.get_mut(key) {
            Some(TableEntry { write: Some(waiters), .. }) => Err(AcceptFailure::Wait(waiters.join())),
            Some(entry) => Ok(Some(entry.record.clone())),
            None => Ok(self.read(key)?.map(|(record, _)| record)),
        }
    }

    fn amend(&self, request: &AmendRequest) -> Result<Option<Write>, AcceptFailure> {
        self.check_usable()?;
        let now = self.time.now();
        let mut shard = self.table.lock(&request.key);
        let old = self.record_unless_busy(&mut shard, &request.key)?;
        let Some(record) = amend(old.as_ref(), request.amendment, now) else { return Ok(None) };
        let mut write = self.begin_write(&mut shard, &request.key, Change::Put(record))?;
        write.queue_write = Some(QueueWrite::Amended(Box::new(request.clone())));
        Ok(Some(write))
    }

    fn accept(
        &self,
        request: &AcceptRequest,
        now: Timestamp,
        accepted: &mut Vec<AcceptedKey>,
    ) -> Result<AcceptAnswer, AcceptFailure> {
        self.check_usable()?;
        let key = &request.key;
        let fence = self.fences.next()?;
        if let Some(earlier) = accepted.iter().find(|earlier| earlier.write.key == *key) {
            return Ok(accept(Some(&earlier.record), request, now, fence).1);
        }
        let mut shard = self.table.lock(key);
        let old = self.record_unless_busy(&mut shard, key)?;
        let (record, response) = match accept(old.as_ref(), request, now, fence) {
            (Change::Put(record), response) => (record, response),
            (_, response) => return Ok(response),
        };
        let is_new = old.is_none();
        if old.as_ref().is_none_or(|old| old.is_expired(now)) {
            self.disk_usage
                .check_incoming(&self.counts)
                .map_err(|error| self.disk_usage.with_max_write(error).with_scope(key.scope()))?;
        }
        if is_new {
            self.counts.add(key.scope())?;
            // Insert an expired placeholder: readers treat the key as absent, and claims wait for the write.
            let record = Record { expires_at: Timestamp::MIN, ..record.clone() };
            shard.insert(key.clone(), TableEntry { record, on_disk: None, slot: None, write: None });
        }
        let mut write = self.begin_write(&mut shard, key, Change::Put(record.clone()))?;
        write.queue_write = Some(QueueWrite::Accepted(Box::new(request.entry.clone())));
        accepted.push(AcceptedKey { write, record, is_new });
        Ok(response)
    }

    pub(super) fn undo_accept(&self, AcceptedKey { write, is_new, .. }: &AcceptedKey) {
        if *is_new {
            self.table.lock(&write.key).remove(&write.key);
            self.counts.subtract(write.key.scope());
        } else {
            self.abort_write(&write.key);
        }
    }
}
