//! A store wrapper with only the queue methods of version 0.1.1, so that its worker uses shards as that version does.

use std::time::Duration;

use bytes::Bytes;
use einmal::claim::{
    ClaimAnswer, ClaimRequest, ForceAnswer, ForgetAnswer, Record, SettleAnswer, SettleRequest, Token,
};
use einmal::store::LocalState;
use einmal::store::queue::{
    AcceptAnswer, AcceptRequest, Counts, Entry, EntryId, EntryLocation, History, ListKind, NoteRequest, Page,
    Progress, QueueChanges, QueueName, QueueStore, ShardAssignment, Take, TakenBatch, Verdict,
};
use einmal::{Capabilities, DedupKey, DedupStore, Purged, Stats, StoreError};

type Result<T> = std::result::Result<T, StoreError>;

#[derive(Debug)]
pub(super) struct ShardOnly(pub(super) super::Store);

/// Implements a trait with the given items, and forwards the listed methods to `target`.
macro_rules! forward {
    ($name:ident { $($items:tt)* } |$store:ident| $target:expr; $($method:ident($($arg:ident: $kind:ty),*) -> $result:ty;)+) => {
        #[async_trait::async_trait]
        impl $name for ShardOnly {
            $($items)*
            $(async fn $method(&self, $($arg: $kind),*) -> $result {
                let $store = &self.0;
                $target.$method($($arg),*).await
            })+
        }
    };
}

forward! {
    DedupStore {
        fn capabilities(&self) -> Capabilities {
            self.0.capabilities()
        }

        fn local_state(&self) -> Option<&LocalState> {
            self.0.local_state()
        }

        fn queue(&self) -> Option<&dyn QueueStore> {
            Some(self)
        }
    }
    |store| store;
    claim_many(requests: Vec<ClaimRequest>) -> Vec<Result<ClaimAnswer>>;
    settle_many(requests: Vec<SettleRequest>) -> Vec<Result<SettleAnswer>>;
    get(key: &DedupKey) -> Result<Option<Record>>;
    forget(key: &DedupKey) -> Result<ForgetAnswer>;
    force(key: &DedupKey, retention: Duration) -> Result<ForceAnswer>;
    expired_claims(limit: usize) -> Result<Vec<(DedupKey, Record)>>;
    purge_expired(limit: usize) -> Result<Purged>;
    stats() -> Result<Stats>;
}

forward! {
    QueueStore {}
    |store| store.queue().unwrap();
    settle_with(requests: Vec<(SettleRequest, QueueChanges)>) -> Vec<Result<SettleAnswer>>;
    push(entries: Vec<Entry>) -> Result<()>;
    accept(requests: Vec<AcceptRequest>) -> Result<Vec<AcceptAnswer>>;
    hold(holder: Token, queues: Vec<(QueueName, Duration)>) -> Result<Vec<ShardAssignment>>;
    release(holder: Token, queue: &QueueName, shards: Option<Vec<u32>>) -> Result<()>;
    take(take: Take) -> Result<TakenBatch>;
    finish(queue: &QueueName, verdicts: Vec<(EntryLocation, Verdict)>) -> Result<Vec<bool>>;
    note(id: EntryId, request: NoteRequest) -> Result<Option<Progress>>;
    bury(entry: Entry, reason: String, history: History) -> Result<()>;
    look() -> Result<Vec<Counts>>;
    list(queue: &QueueName, kind: ListKind, after: Option<Bytes>, limit: usize) -> Result<Page>;
    resend(queue: &QueueName, numbers: Vec<u64>) -> Result<u64>;
    discard(queue: &QueueName, numbers: Vec<u64>) -> Result<u64>;
}
