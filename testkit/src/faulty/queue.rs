//! Fault injection for a `FaultyStore`'s queue. Calls that add, finish or remove entries count as
//! [`Method::SettleMany`], and all others as [`Method::Get`].

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use einmal::claim::{Fence, SettleAnswer, SettleRequest, Token};
use einmal::store::queue::{
    AcceptAnswer, AcceptRequest, AmendRequest, BlockedKeysPage, Counts, EndDelayRequest, Entry, EntryId,
    EntryLocation, FirstEntry, Handover, HandoverResponse, History, InOrderQueue, ListKind, Listed,
    NoteRequest, Page, Progress, QueueChanges, QueueName, QueueStore, ShardAssignment, Take, TakenBatch,
    Verdict, Wake,
};
use einmal::{DedupKey, DedupStore, StoreError, StoreErrorKind};

use super::{FaultyStore, Method};

type Result<T> = std::result::Result<T, StoreError>;

impl<S: DedupStore> FaultyStore<S> {
    fn inner_queue(&self) -> Result<&dyn QueueStore> {
        self.inner
            .queue()
            .ok_or_else(|| StoreError::new(StoreErrorKind::Misuse, "the wrapped store has no queue"))
    }
}

#[async_trait]
impl<S: DedupStore> QueueStore for FaultyStore<S> {
    async fn settle_with(&self, requests: Vec<(SettleRequest, QueueChanges)>) -> Vec<Result<SettleAnswer>> {
        match self.inner_queue() {
            Ok(queue) => {
                // `true`: this is a write, so `Faults::settles_down` affects it.
                self.faults
                    .inject_into_batch(Method::SettleMany, true, requests, &|requests| {
                        queue.settle_with(requests)
                    })
                    .await
            }
            Err(error) => vec![Err(error); requests.len()],
        }
    }

    async fn push(&self, entries: Vec<Entry>) -> Result<()> {
        self.faults.inject(Method::SettleMany, self.inner_queue()?.push(entries)).await
    }

    async fn __private_push_to_full_store(&self, entry: Entry) -> Result<()> {
        self.faults.inject(Method::SettleMany, self.inner_queue()?.__private_push_to_full_store(entry)).await
    }

    async fn accept(&self, requests: Vec<AcceptRequest>) -> Result<Vec<AcceptAnswer>> {
        self.faults.inject(Method::SettleMany, self.inner_queue()?.accept(requests)).await
    }

    async fn hold(&self, holder: Token, queues: Vec<(QueueName, Duration)>) -> Result<Vec<ShardAssignment>> {
        self.faults.inject(Method::Get, self.inner_queue()?.hold(holder, queues)).await
    }

    async fn release(&self, holder: Token, queue: &QueueName, shards: Option<Vec<u32>>) -> Result<()> {
        self.faults.inject(Method::Get, self.inner_queue()?.release(holder, queue, shards)).await
    }

    async fn take(&self, take: Take) -> Result<TakenBatch> {
        self.faults.inject(Method::Get, self.inner_queue()?.take(take)).await
    }

    async fn finish(&self, queue: &QueueName, verdicts: Vec<(EntryLocation, Verdict)>) -> Result<Vec<bool>> {
        self.faults.inject(Method::SettleMany, self.inner_queue()?.finish(queue, verdicts)).await
    }

    async fn note(&self, id: EntryId, request: NoteRequest) -> Result<Option<Progress>> {
        self.faults.inject(Method::Get, self.inner_queue()?.note(id, request)).await
    }

    async fn bury(&self, entry: Entry, reason: String, history: History) -> Result<()> {
        self.faults.inject(Method::SettleMany, self.inner_queue()?.bury(entry, reason, history)).await
    }

    async fn look(&self) -> Result<Vec<Counts>> {
        self.faults.inject(Method::Get, self.inner_queue()?.look()).await
    }

    async fn list(
        &self,
        queue: &QueueName,
        kind: ListKind,
        after: Option<Bytes>,
        limit: usize,
    ) -> Result<Page> {
        self.faults.inject(Method::Get, self.inner_queue()?.list(queue, kind, after, limit)).await
    }

    async fn dead_letter_numbers(&self, queue: &QueueName, from: u64) -> Result<Vec<u64>> {
        self.faults.inject(Method::Get, self.inner_queue()?.dead_letter_numbers(queue, from)).await
    }

    async fn read_dead_letters(&self, queue: &QueueName, numbers: Vec<u64>) -> Result<Vec<Option<Listed>>> {
        self.faults.inject(Method::Get, self.inner_queue()?.read_dead_letters(queue, numbers)).await
    }

    async fn list_waiting(
        &self,
        queue: &QueueName,
        after: Option<Bytes>,
        limit: usize,
    ) -> Result<(Page, Vec<Duration>)> {
        self.faults.inject(Method::Get, self.inner_queue()?.list_waiting(queue, after, limit)).await
    }

    async fn resend(&self, queue: &QueueName, numbers: Vec<u64>) -> Result<u64> {
        self.faults.inject(Method::SettleMany, self.inner_queue()?.resend(queue, numbers)).await
    }

    async fn discard(&self, queue: &QueueName, numbers: Vec<u64>) -> Result<u64> {
        self.faults.inject(Method::SettleMany, self.inner_queue()?.discard(queue, numbers)).await
    }

    async fn join_pool(&self, worker: Token, queue: &QueueName, lease: Duration) -> Result<Counts> {
        self.faults.inject(Method::Get, self.inner_queue()?.join_pool(worker, queue, lease)).await
    }

    async fn finish_pooled(&self, queue: &QueueName, verdicts: Vec<(EntryLocation, Verdict)>) -> Result<()> {
        self.faults.inject(Method::SettleMany, self.inner_queue()?.finish_pooled(queue, verdicts)).await
    }

    async fn end_delay(&self, request: EndDelayRequest) -> Result<bool> {
        self.faults.inject(Method::SettleMany, self.inner_queue()?.end_delay(request)).await
    }

    async fn erase_outcome(&self, key: &DedupKey, generation: Fence) -> Result<bool> {
        self.faults.inject(Method::SettleMany, self.inner_queue()?.erase_outcome(key, generation)).await
    }

    async fn amend(&self, request: AmendRequest) -> Result<bool> {
        self.faults.inject(Method::SettleMany, self.inner_queue()?.amend(request)).await
    }
}

#[async_trait]
impl<S: DedupStore> InOrderQueue for FaultyStore<S> {
    async fn hand_over(&self, requests: Vec<Handover>) -> Result<Vec<HandoverResponse>> {
        self.faults.inject(Method::SettleMany, self.inner_queue()?.hand_over(requests)).await
    }

    async fn take_in_order(&self, worker: Token, take: Take) -> Result<TakenBatch> {
        self.faults.inject(Method::Get, self.inner_queue()?.take_in_order(worker, take)).await
    }

    async fn blocked_keys(
        &self,
        queue: &QueueName,
        after: Option<u64>,
        limit: usize,
    ) -> Result<BlockedKeysPage> {
        self.faults.inject(Method::Get, self.inner_queue()?.blocked_keys(queue, after, limit)).await
    }

    async fn first_entries(&self, queue: &QueueName, orders: Vec<u64>) -> Result<Vec<Option<FirstEntry>>> {
        self.faults.inject(Method::Get, self.inner_queue()?.first_entries(queue, orders)).await
    }

    async fn count_blocked_keys(&self, queue: &QueueName) -> Result<u64> {
        self.faults.inject(Method::Get, self.inner_queue()?.count_blocked_keys(queue)).await
    }

    async fn __private_next_due(&self, queues: &[QueueName]) -> Result<Vec<Duration>> {
        self.faults.inject(Method::Get, self.inner_queue()?.__private_next_due(queues)).await
    }

    async fn __private_next_with_id(
        &self,
        queue: &QueueName,
        id: EntryId,
        after: u64,
    ) -> Result<Option<(Listed, Duration)>> {
        self.faults.inject(Method::Get, self.inner_queue()?.__private_next_with_id(queue, id, after)).await
    }

    async fn prioritize(&self, queue: &QueueName, orders: Vec<u64>) -> Result<()> {
        self.faults.inject(Method::Get, self.inner_queue()?.prioritize(queue, orders)).await
    }

    async fn wake(&self, queue: &QueueName, keys: Wake) -> Result<u64> {
        self.faults.inject(Method::Get, self.inner_queue()?.wake(queue, keys)).await
    }
}
