//! The [`InOrderQueue`] implementation of the embedded store.
//!
//! A handover depends on records, which callers decide, and on the queue, which only the writer thread can read. The
//! caller therefore reserves every key that could be accepted, and the writer releases those that it does not store.

use std::time::Duration;

use async_trait::async_trait;
use tokio::sync::oneshot;

use super::EmbeddedStore;
use super::accept::AcceptedKey;
use super::engine::Engine;
use super::shared_state::closed_error;
use super::writer::{MAX_WRITES, PendingBatch, Writer, WriterJob};
use crate::claim::Token;
use crate::error::StoreError;
use crate::store::queue::{
    AcceptAnswer, BlockedKeysPage, EntryId, FirstEntry, Handover, HandoverResponse, InOrderQueue, Listed,
    QueueName, Take, TakenBatch, Wake,
};

type Result<T> = std::result::Result<T, StoreError>;

/// The requests of one `hand_over` call, whose keys are reserved.
#[derive(Debug)]
pub(super) struct ReservedHandovers {
    requests: Vec<Handover>,
    decisions: Vec<AcceptAnswer>,
    /// The reserved keys, in the order of their requests.
    reserved: Vec<AcceptedKey>,
    responses: oneshot::Sender<Vec<HandoverResponse>>,
}

impl ReservedHandovers {
    /// Returns the number of entries and their total size.
    pub(super) fn size(&self) -> (usize, usize) {
        (self.requests.len(), self.requests.iter().map(|handover| handover.request.entry.body.len()).sum())
    }

    pub(super) fn stage(self, writer: &mut Writer, pending: &mut PendingBatch) {
        let mut responses = Vec::new();
        writer.with_queues(pending, |access| {
            responses = access.decide_handovers(&self.requests, self.decisions)?;
            access.store_handovers(&self.requests, &responses)
        });
        let mut reserved = self.reserved.into_iter().peekable();
        let mut writes = Vec::new();
        for (handover, response) in self.requests.iter().zip(&responses) {
            match reserved.next_if(|key| handover.accepts_key() && key.write.key == handover.request.key) {
                Some(mut key) if *response == HandoverResponse::Stored => {
                    // The entry is among the blocked entries already.
                    key.write.queue_write = None;
                    writes.push(key.write);
                }
                Some(key) => writer.shared.undo_accept(&key),
                None => {}
            }
        }
        writer.stage(pending, writes);
        let _ = self.responses.send(responses);
    }
}

#[async_trait]
impl<E: Engine> InOrderQueue for EmbeddedStore<E> {
    async fn hand_over(&self, requests: Vec<Handover>) -> Result<Vec<HandoverResponse>> {
        let to_accept: Vec<_> = requests
            .iter()
            .filter(|handover| handover.accepts_key())
            .map(|handover| handover.request.clone())
            .collect();
        let bytes = to_accept.iter().map(|request| request.entry.body.len()).sum();
        let _incoming = self.handle.shared.disk_usage.incoming(bytes);
        let (permit, decisions, reserved) = self.handle.reserve(&to_accept).await?;
        let (done, write_status) = oneshot::channel();
        let (responses, receiver) = oneshot::channel();
        let handovers = ReservedHandovers { requests, decisions, reserved, responses };
        permit.send(WriterJob::HandOver { handovers, done });
        self.handle.write_status(write_status).await?;
        receiver.await.map_err(|_| closed_error())
    }

    async fn take_in_order(&self, worker: Token, take: Take) -> Result<TakenBatch> {
        self.access(0, move |access| access.take_in_order(worker, take)).await
    }

    async fn blocked_keys(
        &self,
        queue: &QueueName,
        after: Option<u64>,
        limit: usize,
    ) -> Result<BlockedKeysPage> {
        let queue = queue.clone();
        self.access(0, move |access| Ok(access.blocked_keys(&queue, after, limit))).await
    }

    async fn first_entries(&self, queue: &QueueName, orders: Vec<u64>) -> Result<Vec<Option<FirstEntry>>> {
        let queue = queue.clone();
        self.access(0, move |access| access.first_entries(&queue, orders)).await
    }

    async fn count_blocked_keys(&self, queue: &QueueName) -> Result<u64> {
        let queue = queue.clone();
        self.access(0, move |access| Ok(access.count_blocked_keys(&queue))).await
    }

    async fn __private_next_due(&self, queues: &[QueueName]) -> Result<Vec<Duration>> {
        let queues = queues.to_vec();
        self.access(0, move |access| Ok(access.next_due(&queues))).await
    }

    async fn __private_next_with_id(
        &self,
        queue: &QueueName,
        id: EntryId,
        after: u64,
    ) -> Result<Option<(Listed, Duration)>> {
        let queue = queue.clone();
        self.access(0, move |access| access.next_with_id(&queue, id, after)).await
    }

    async fn prioritize(&self, queue: &QueueName, orders: Vec<u64>) -> Result<()> {
        let queue = queue.clone();
        self.access(0, move |access| {
            access.prioritize(&queue, &orders);
            Ok(())
        })
        .await
    }

    /// Wakes many keys in several batches, so that other writes do not wait for all of them.
    async fn wake(&self, queue: &QueueName, keys: Wake) -> Result<u64> {
        let steps: Vec<_> = match keys {
            Wake::Soonest(limit) if limit > MAX_WRITES => {
                let limit =
                    limit.min(usize::try_from(self.count_blocked_keys(queue).await?).unwrap_or(limit));
                (0..limit)
                    .step_by(MAX_WRITES)
                    .map(|done| Wake::Soonest(MAX_WRITES.min(limit - done)))
                    .collect()
            }
            Wake::Soonest(_) => vec![keys],
            Wake::Failed(orders) => {
                orders.chunks(MAX_WRITES).map(|orders| Wake::Failed(orders.to_vec())).collect()
            }
            Wake::Keys(orders) => {
                orders.chunks(MAX_WRITES).map(|orders| Wake::Keys(orders.to_vec())).collect()
            }
        };
        let mut woken = 0;
        for step in steps {
            let queue = queue.clone();
            woken += self.access(0, move |access| access.wake(&queue, &step)).await?;
        }
        Ok(woken)
    }
}
