//! The queue of a connection under durable retries. Its calls take time, and its writes can arrive very late.
//!
//! An inbox has its records in the model of the database, and its entries in the plain store. A write changes both
//! without yielding, which makes it atomic.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use einmal::claim::{Fence, Phase, SettleAnswer, SettleRequest, Token};
use einmal::store::queue::{
    AcceptAnswer, AcceptRequest, AmendRequest, BlockedKeysPage, Counts, EndDelayRequest, Entry, EntryId,
    EntryLocation, FirstEntry, Handover, HandoverKind, HandoverResponse, History, InOrderQueue, ListKind,
    Listed, NoteRequest, Page, Progress, QueueChanges, QueueName, QueueStore, ShardAssignment, Take,
    TakenBatch, Verdict, Wake,
};
use einmal::{DedupKey, DedupStore, StoreError};

use crate::checks;
use crate::database::now_or_panic;
use crate::store::Connection;
use crate::world::World;

type Result<T> = std::result::Result<T, StoreError>;

impl World {
    pub(crate) fn queue(&self) -> &dyn QueueStore {
        self.store.queue().unwrap()
    }

    pub(crate) fn has_entry(&self, id: EntryId) -> bool {
        now_or_panic(self.queue().note(id, NoteRequest::Read)).unwrap().is_some()
    }

    fn hand_over_to_inbox(&self, handover: &Handover) -> HandoverResponse {
        let entry = &handover.request.entry;
        if self.has_entry(entry.id) {
            return HandoverResponse::Known;
        }
        if handover.kind == HandoverKind::Placeholder {
            return now_or_panic(self.queue().hand_over(vec![handover.clone()])).unwrap()[0];
        }
        let blocked = now_or_panic(self.queue().blocked_keys(&entry.queue, None, 1000)).unwrap();
        if handover.kind == HandoverKind::Follower && !blocked.orders.contains(&entry.order) {
            return HandoverResponse::NotBlocked;
        }
        match self.database.accept(&handover.request) {
            Some(AcceptAnswer::Accepted(_)) => {
                let entry_only = Handover { kind: HandoverKind::Placeholder, ..handover.clone() };
                now_or_panic(self.queue().hand_over(vec![entry_only])).unwrap()[0]
            }
            Some(AcceptAnswer::Known(record))
                if matches!(record.phase, Phase::Completed(_) | Phase::Failed(_)) =>
            {
                HandoverResponse::Finished
            }
            _ => HandoverResponse::Busy,
        }
    }

    fn hand_over(&self, requests: &[Handover]) -> Vec<HandoverResponse> {
        if self.scenario.inbox.is_none() {
            return now_or_panic(self.queue().hand_over(requests.to_vec())).unwrap();
        }
        let mut stopped = BTreeSet::new();
        let respond = |handover: &Handover| {
            let order = handover.request.entry.order;
            if stopped.contains(&order) {
                return HandoverResponse::Behind;
            }
            let response = self.hand_over_to_inbox(handover);
            if matches!(response, HandoverResponse::NotBlocked | HandoverResponse::Busy) {
                stopped.insert(order);
            }
            response
        };
        requests.iter().map(respond).collect()
    }
}

impl Connection {
    async fn call<T: Send>(&self, call: impl Future<Output = T> + Send) -> T {
        self.latency().await;
        let response = call.await;
        self.latency().await;
        response
    }

    /// `apply` also gets the name of the sender.
    async fn write<T: Send>(&self, apply: impl FnOnce(&World, &str) -> T + Clone + Send + 'static) -> T {
        let (world, delayed) = (Arc::clone(&self.world), apply.clone());
        self.maybe_delay(async move { drop(delayed(&world, "a delayed request")) }).await;
        let sender = self.process.upgrade().map(|process| process.to_string()).unwrap_or_default();
        self.call(async move { apply(&self.world, &sender) }).await
    }
}

#[async_trait]
impl InOrderQueue for Connection {
    async fn hand_over(&self, requests: Vec<Handover>) -> Result<Vec<HandoverResponse>> {
        self.write(move |world, sender| {
            let responses = world.hand_over(&requests);
            for (Handover { request, kind, .. }, response) in requests.iter().zip(&responses) {
                world.log(format_args!("{sender} hands over {} as {kind:?}: {response:?}", request.key.id()));
                if *response == HandoverResponse::Stored
                    && request.key.scope().as_str() == crate::process::SCOPE
                {
                    world.history.lock().unwrap().stored_at.insert(checks::id_of(&request.key), world.now());
                }
            }
            Ok(responses)
        })
        .await
    }

    async fn take_in_order(&self, worker: Token, take: Take) -> Result<TakenBatch> {
        self.call(self.world.queue().take_in_order(worker, take)).await
    }

    async fn blocked_keys(
        &self,
        queue: &QueueName,
        after: Option<u64>,
        limit: usize,
    ) -> Result<BlockedKeysPage> {
        self.call(self.world.queue().blocked_keys(queue, after, limit)).await
    }

    async fn count_blocked_keys(&self, queue: &QueueName) -> Result<u64> {
        self.call(self.world.queue().count_blocked_keys(queue)).await
    }

    async fn first_entries(&self, queue: &QueueName, orders: Vec<u64>) -> Result<Vec<Option<FirstEntry>>> {
        self.call(self.world.queue().first_entries(queue, orders)).await
    }

    async fn __private_next_due(&self, queues: &[QueueName]) -> Result<Vec<Duration>> {
        self.call(self.world.queue().__private_next_due(queues)).await
    }

    async fn __private_next_with_id(
        &self,
        queue: &QueueName,
        id: EntryId,
        after: u64,
    ) -> Result<Option<(Listed, Duration)>> {
        self.call(self.world.queue().__private_next_with_id(queue, id, after)).await
    }

    async fn prioritize(&self, queue: &QueueName, orders: Vec<u64>) -> Result<()> {
        self.call(self.world.queue().prioritize(queue, orders)).await
    }

    async fn wake(&self, queue: &QueueName, keys: Wake) -> Result<u64> {
        self.call(self.world.queue().wake(queue, keys)).await
    }
}

#[async_trait]
impl QueueStore for Connection {
    async fn settle_with(&self, requests: Vec<(SettleRequest, QueueChanges)>) -> Vec<Result<SettleAnswer>> {
        self.write(move |world, _| {
            let responses = match world.scenario.inbox {
                Some(_) => world.database.settle_with(&requests),
                None => now_or_panic(world.queue().settle_with(requests.clone())),
            };
            // The consumers of `catch_up` have no broker, and check the order themselves.
            let has_broker = !world.broker.lock().unwrap().messages.is_empty();
            for (request, _) in requests.iter().filter(|_| has_broker) {
                checks::check_outcome_order(world, checks::id_of(&request.claim.key));
            }
            responses
        })
        .await
    }

    async fn push(&self, entries: Vec<Entry>) -> Result<()> {
        self.world.queue().push(entries).await
    }

    async fn accept(&self, requests: Vec<AcceptRequest>) -> Result<Vec<AcceptAnswer>> {
        self.world.queue().accept(requests).await
    }

    async fn hold(&self, holder: Token, queues: Vec<(QueueName, Duration)>) -> Result<Vec<ShardAssignment>> {
        self.world.queue().hold(holder, queues).await
    }

    async fn release(&self, holder: Token, queue: &QueueName, shards: Option<Vec<u32>>) -> Result<()> {
        self.world.queue().release(holder, queue, shards).await
    }

    async fn take(&self, take: Take) -> Result<TakenBatch> {
        self.world.queue().take(take).await
    }

    async fn finish(&self, queue: &QueueName, verdicts: Vec<(EntryLocation, Verdict)>) -> Result<Vec<bool>> {
        self.world.queue().finish(queue, verdicts).await
    }

    async fn note(&self, id: EntryId, request: NoteRequest) -> Result<Option<Progress>> {
        self.call(self.world.queue().note(id, request)).await
    }

    async fn bury(&self, entry: Entry, reason: String, history: History) -> Result<()> {
        self.world.queue().bury(entry, reason, history).await
    }

    async fn look(&self) -> Result<Vec<Counts>> {
        self.world.queue().look().await
    }

    async fn list(
        &self,
        queue: &QueueName,
        kind: ListKind,
        after: Option<Bytes>,
        limit: usize,
    ) -> Result<Page> {
        self.world.queue().list(queue, kind, after, limit).await
    }

    async fn list_waiting(
        &self,
        queue: &QueueName,
        after: Option<Bytes>,
        limit: usize,
    ) -> Result<(Page, Vec<Duration>)> {
        self.world.queue().list_waiting(queue, after, limit).await
    }

    async fn dead_letter_numbers(&self, queue: &QueueName, from: u64) -> Result<Vec<u64>> {
        self.world.queue().dead_letter_numbers(queue, from).await
    }

    async fn read_dead_letters(&self, queue: &QueueName, numbers: Vec<u64>) -> Result<Vec<Option<Listed>>> {
        self.world.queue().read_dead_letters(queue, numbers).await
    }

    async fn end_delay(&self, request: EndDelayRequest) -> Result<bool> {
        self.world.queue().end_delay(request).await
    }

    async fn amend(&self, request: AmendRequest) -> Result<bool> {
        self.world.queue().amend(request).await
    }

    async fn erase_outcome(&self, key: &DedupKey, generation: Fence) -> Result<bool> {
        self.world.queue().erase_outcome(key, generation).await
    }

    async fn resend(&self, queue: &QueueName, numbers: Vec<u64>) -> Result<u64> {
        self.world.queue().resend(queue, numbers).await
    }

    async fn discard(&self, queue: &QueueName, numbers: Vec<u64>) -> Result<u64> {
        self.world.queue().discard(queue, numbers).await
    }

    async fn join_pool(&self, worker: Token, queue: &QueueName, lease: Duration) -> Result<Counts> {
        self.call(self.world.queue().join_pool(worker, queue, lease)).await
    }

    async fn finish_pooled(&self, queue: &QueueName, verdicts: Vec<(EntryLocation, Verdict)>) -> Result<()> {
        let queue = queue.clone();
        self.write(move |world, _| now_or_panic(world.queue().finish_pooled(&queue, verdicts))).await
    }
}
