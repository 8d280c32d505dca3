//! A store wrapper with only the required queue methods, so that its worker uses shards.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use einmal::claim::{SettleAnswer, SettleRequest, Token};
use einmal::store::LocalState;
use einmal::store::queue::{
    AcceptAnswer, AcceptRequest, Counts, Entry, EntryId, EntryLocation, History, ListKind, NoteRequest, Page,
    Progress, QueueChanges, QueueName, QueueStore, ShardAssignment, Take, TakenBatch, Verdict,
};
use einmal::{DedupStore, StoreError};

use crate::hooks::Hooks;

type Result<T> = std::result::Result<T, StoreError>;

#[derive(Debug)]
pub struct ShardOnly(pub Arc<dyn DedupStore>);

impl Hooks for ShardOnly {
    fn wrapped(&self) -> &dyn DedupStore {
        &self.0
    }

    fn local_state(&self) -> Option<&LocalState> {
        self.0.local_state()
    }

    fn queue(&self) -> Option<&dyn QueueStore> {
        Some(self)
    }
}

/// Implements `QueueStore` with only the listed methods.
macro_rules! forward {
    ($($method:ident($($arg:ident: $kind:ty),*) -> $result:ty;)+) => {
        #[async_trait::async_trait]
        impl QueueStore for ShardOnly {
            $(async fn $method(&self, $($arg: $kind),*) -> $result {
                self.0.queue().unwrap().$method($($arg),*).await
            })+
        }
    };
}

forward! {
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
