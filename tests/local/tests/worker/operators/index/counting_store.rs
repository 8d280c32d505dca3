//! A store that counts the dead letters that are read from it. It can act as a read-only or a custom store.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use einmal::claim::*;
use einmal::store::queue::{
    AcceptAnswer, AcceptRequest, Counts, Entry, EntryId, EntryLocation, History, ListKind, Listed,
    NoteRequest, Page, Progress, QueueChanges, QueueName, QueueStore, ShardAssignment, Take, TakenBatch,
    Verdict,
};
use einmal::{DedupStore, MemoryStore, StoreError, StoreErrorKind};
use einmal_test_support::hooks::Hooks;

type Result<T> = std::result::Result<T, StoreError>;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Access {
    Full,
    ReadOnly,
    /// The store has only the required methods.
    Custom,
}

#[derive(Clone, Debug)]
pub(super) struct CountingStore {
    pub(super) inner: MemoryStore,
    pub(super) access: Access,
    pub(super) reads: Arc<AtomicUsize>,
}

impl CountingStore {
    fn writable(&self) -> Result<&MemoryStore> {
        let refusal = StoreError::new(StoreErrorKind::Misuse, "read-only");
        if self.access == Access::ReadOnly { Err(refusal) } else { Ok(&self.inner) }
    }
}

/// Implements a trait with the given methods, and forwards those that have no body.
macro_rules! forward {
    ($trait:ident { $($own:tt)* } $($name:ident($($argument:ident: $type:ty),*) -> $output:ty;)*) => {
        #[async_trait]
        impl $trait for CountingStore {
            $($own)*
            $(async fn $name(&self, $($argument: $type),*) -> $output {
                $trait::$name(&self.inner, $($argument),*).await
            })*
        }
    };
}

impl Hooks for CountingStore {
    fn wrapped(&self) -> &dyn DedupStore {
        &self.inner
    }

    fn queue(&self) -> Option<&dyn QueueStore> {
        Some(self)
    }
}

forward! {
    QueueStore {
        async fn bury(&self, entry: Entry, reason: String, history: History) -> Result<()> {
            self.writable()?.bury(entry, reason, history).await
        }

        async fn discard(&self, queue: &QueueName, numbers: Vec<u64>) -> Result<u64> {
            self.writable()?.discard(queue, numbers).await
        }

        async fn list(&self, queue: &QueueName, kind: ListKind, after: Option<Bytes>, limit: usize) -> Result<Page> {
            let page = self.inner.list(queue, kind, after, limit).await?;
            self.reads.fetch_add(page.entries.len(), Ordering::SeqCst);
            Ok(page)
        }

        async fn dead_letter_numbers(&self, queue: &QueueName, from: u64) -> Result<Option<Vec<u64>>> {
            Ok(self.inner.dead_letter_numbers(queue, from).await?.filter(|_| self.access != Access::Custom))
        }

        async fn read_dead_letters(
            &self,
            queue: &QueueName,
            mut numbers: Vec<u64>,
        ) -> Result<Option<Vec<Option<Listed>>>> {
            if self.access == Access::Custom {
                return Ok(None);
            }
            // A response ends early like this when the messages are large.
            numbers.truncate(200);
            self.reads.fetch_add(numbers.len(), Ordering::SeqCst);
            self.inner.read_dead_letters(queue, numbers).await
        }
    }
    settle_with(requests: Vec<(SettleRequest, QueueChanges)>) -> Vec<Result<SettleAnswer>>;
    push(entries: Vec<Entry>) -> Result<()>;
    accept(requests: Vec<AcceptRequest>) -> Result<Vec<AcceptAnswer>>;
    hold(holder: Token, queues: Vec<(QueueName, Duration)>) -> Result<Vec<ShardAssignment>>;
    release(holder: Token, queue: &QueueName, shards: Option<Vec<u32>>) -> Result<()>;
    take(take: Take) -> Result<TakenBatch>;
    finish(queue: &QueueName, verdicts: Vec<(EntryLocation, Verdict)>) -> Result<Vec<bool>>;
    note(id: EntryId, request: NoteRequest) -> Result<Option<Progress>>;
    look() -> Result<Vec<Counts>>;
    resend(queue: &QueueName, numbers: Vec<u64>) -> Result<u64>;
}
