//! The [`InOrderQueue`] implementation.

use std::time::Duration;

use async_trait::async_trait;
use einmal::claim::{Fence, Token};
use einmal::store::queue::{
    BlockedKeysPage, Entry, EntryId, FirstEntry, Handover, HandoverKind, HandoverResponse, InOrderQueue,
    Listed, MAX_BYTES, QueueName, Shard, Take, TakenBatch, Wake,
};

use super::reply::ReplyReader;
use super::{accept_argument, bytes, encode_history, entry_arguments, number, take_arguments, text};
use crate::batch::StoreResult;
use crate::client::error::CallError;
use crate::scripts::{
    BLOCKED_KEYS, COUNT_BLOCKED_KEYS, FIRST_ENTRIES, HAND_OVER, HAND_OVER_WHEN_FULL, NEXT_DUE, NEXT_WITH_ID,
    TAKE_IN_ORDER, WAKE,
};
use crate::store::RedisStore;

/// The most keys that one script wakes, because the server does nothing else meanwhile.
const MAX_WOKEN: usize = 1000;
/// The most keys that one script lists.
const MAX_LISTED: usize = 4096;

impl RedisStore {
    async fn wake_keys(&self, queue: &QueueName, mode: &str, orders: &[u64]) -> StoreResult<u64> {
        let mut woken = 0;
        for orders in orders.chunks(MAX_WOKEN) {
            let orders = orders.iter().copied().flat_map(u64::to_be_bytes).collect();
            let arguments = vec![text(queue), text(mode), orders];
            woken += self.run_script(&WAKE, arguments, true, |mut reader| reader.count()).await?;
        }
        Ok(woken)
    }

    async fn wake_soonest(&self, queue: &QueueName, limit: u64) -> StoreResult<u64> {
        let mut woken = 0;
        let mut earliest = 1;
        while woken < limit && earliest > 0 {
            let count = (limit - woken).min(MAX_WOKEN as u64);
            let arguments = vec![text(queue), text("soonest"), text(earliest), text(count)];
            let (count, resume) = self
                .run_script(&WAKE, arguments, true, |mut reader| reader.count().zip(reader.count()))
                .await?;
            (woken, earliest) = (woken + count, resume);
        }
        Ok(woken)
    }
}

#[async_trait]
impl InOrderQueue for RedisStore {
    async fn hand_over(&self, requests: Vec<Handover>) -> StoreResult<Vec<HandoverResponse>> {
        let mut keys = Vec::new();
        let mut arguments = Vec::new();
        for Handover { request, kind, delay, history } in &requests {
            let kind = match kind {
                HandoverKind::Retry => "retry",
                HandoverKind::Follower => "follower",
                HandoverKind::Placeholder => "placeholder",
            };
            keys.push(&request.key);
            arguments.push(accept_argument(request));
            arguments.extend(entry_arguments(&Entry { delay: *delay, ..request.entry.clone() }));
            arguments.extend([text(kind), encode_history(history)]);
        }
        let reply = self.run_accepting([&HAND_OVER, &HAND_OVER_WHEN_FULL], &keys, arguments).await?;
        let mut reader = ReplyReader::new(reply);
        let mut responses = Vec::with_capacity(keys.len());
        for key in keys {
            let (response, generation) =
                reader.handover().ok_or_else(|| CallError::unexpected_reply().error)?;
            if let Some(generation) = generation {
                self.client.remember_acceptance(key, generation);
            }
            responses.push(response);
        }
        Ok(responses)
    }

    async fn take_in_order(&self, worker: Token, take: Take) -> StoreResult<TakenBatch> {
        let arguments = [bytes(worker.as_bytes())].into_iter().chain(take_arguments(&take)).collect();
        let unfenced = |number| Some(Shard { number, fence: Fence::new(0) });
        self.run_script(&TAKE_IN_ORDER, arguments, true, |reader| reader.taken_batch(unfenced)).await
    }

    async fn blocked_keys(
        &self,
        queue: &QueueName,
        after: Option<u64>,
        limit: usize,
    ) -> StoreResult<BlockedKeysPage> {
        // The cursor is the first key of its page.
        let limit = limit.clamp(1, MAX_LISTED);
        let arguments = vec![text(queue), bytes(after.unwrap_or(0).to_be_bytes()), text(limit + 1)];
        let mut keys =
            self.run_script(&BLOCKED_KEYS, arguments, false, ReplyReader::orders).await?.into_iter();
        Ok(BlockedKeysPage { orders: keys.by_ref().take(limit).collect(), next: keys.next() })
    }

    async fn first_entries(
        &self,
        queue: &QueueName,
        orders: Vec<u64>,
    ) -> StoreResult<Vec<Option<FirstEntry>>> {
        let mut arguments = vec![text(queue), text(MAX_BYTES)];
        arguments.extend(orders.into_iter().map(u64::to_be_bytes).map(bytes));
        self.run_script(&FIRST_ENTRIES, arguments, false, ReplyReader::first_entries).await
    }

    async fn count_blocked_keys(&self, queue: &QueueName) -> StoreResult<u64> {
        self.run_script(&COUNT_BLOCKED_KEYS, vec![text(queue)], false, |mut reader| reader.count()).await
    }

    async fn __private_next_due(&self, queues: &[QueueName]) -> StoreResult<Vec<Duration>> {
        self.run_script(&NEXT_DUE, queues.iter().map(text).collect(), false, ReplyReader::due_times).await
    }

    async fn __private_next_with_id(
        &self,
        queue: &QueueName,
        id: EntryId,
        after: u64,
    ) -> StoreResult<Option<(Listed, Duration)>> {
        let arguments = vec![text(queue), bytes(id.as_bytes()), bytes(number(after))];
        self.run_script(&NEXT_WITH_ID, arguments, false, ReplyReader::entries_with_delays)
            .await
            .map(|mut found| found.pop())
    }

    async fn prioritize(&self, queue: &QueueName, orders: Vec<u64>) -> StoreResult<()> {
        self.wake_keys(queue, "prioritize", &orders).await.map(drop)
    }

    async fn wake(&self, queue: &QueueName, keys: Wake) -> StoreResult<u64> {
        match keys {
            Wake::Soonest(limit) => self.wake_soonest(queue, limit as u64).await,
            Wake::Failed(orders) => self.wake_keys(queue, "failed", &orders).await,
            Wake::Keys(orders) => self.wake_keys(queue, "keys", &orders).await,
        }
    }
}
