//! A store that counts the dead letters that are read from it. It can act as a read-only store.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use async_trait::async_trait;
use bytes::Bytes;
use einmal::store::queue::{Entry, History, ListKind, Listed, Page, QueueName, QueueStore};
use einmal::{DedupStore, MemoryStore, StoreError, StoreErrorKind};
use einmal_test_support::hooks::Hooks;

type Result<T> = std::result::Result<T, StoreError>;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Access {
    Full,
    ReadOnly,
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

#[async_trait]
impl Hooks for CountingStore {
    fn wrapped(&self) -> &dyn DedupStore {
        &self.inner
    }

    fn hooks_queue(&self) -> bool {
        true
    }

    async fn bury(&self, entry: Entry, reason: String, history: History) -> Result<()> {
        self.writable()?.bury(entry, reason, history).await
    }

    async fn discard(&self, queue: &QueueName, numbers: Vec<u64>) -> Result<u64> {
        self.writable()?.discard(queue, numbers).await
    }

    async fn list(
        &self,
        queue: &QueueName,
        kind: ListKind,
        after: Option<Bytes>,
        limit: usize,
    ) -> Result<Page> {
        let page = self.inner.list(queue, kind, after, limit).await?;
        self.reads.fetch_add(page.entries.len(), Ordering::SeqCst);
        Ok(page)
    }

    async fn read_dead_letters(
        &self,
        queue: &QueueName,
        mut numbers: Vec<u64>,
    ) -> Result<Vec<Option<Listed>>> {
        // A response ends early like this when the messages are large.
        numbers.truncate(200);
        self.reads.fetch_add(numbers.len(), Ordering::SeqCst);
        self.inner.read_dead_letters(queue, numbers).await
    }
}
