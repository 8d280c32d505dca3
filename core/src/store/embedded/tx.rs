//! Inbox transactions for the embedded store: a handler's writes go into the same batch as its outcome.
//!
//! Transactions are optimistic. Each read is recorded with the value that it saw. Before the writer applies the
//! writes, it checks that those values are unchanged, and reports a conflict otherwise.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::sync::oneshot;

use super::EmbeddedStore;
use super::disk::Batch;
use super::encoding;
use super::engine::Engine;
use super::handle::StoreHandle;
use super::shared_state::{SharedState, Step};
use super::writer::{PendingBatch, REMOVAL_BYTES, WriteStatus, Writer, WriterJob};
use crate::claim::{Claim, SettleRequest, Token, Transition};
use crate::error::{StoreError, StoreErrorKind};
use crate::message::id::DedupKey;
use crate::store::queue::QueueChanges;
use crate::store::transactional::{TransactionalStore, TxAnswer};

/// The maximum number of reads and writes in one transaction.
const MAX_OPERATIONS: usize = 1024;
/// The maximum number of bytes that one transaction reads and writes.
const MAX_BYTES: usize = 1 << 20;
/// The maximum size of a value, in bytes. Larger values make sled's file grow without limit.
const MAX_VALUE: usize = 8 * 1024;
/// The maximum length of a key, in bytes.
const MAX_KEY: usize = 512;
/// The maximum length of a tree name, in bytes.
const MAX_TREE: usize = 255;

/// An inbox transaction, through which a handler reads and writes its own data in named key-value trees.
///
/// Writes are buffered until [`commit`](TransactionalStore::commit), and dropping the transaction discards them. If a
/// value that the transaction read has changed by then, the commit returns [`TxAnswer::Conflict`] and writes nothing.
///
/// A transaction is limited to 1,024 reads and writes, and to 1 MiB in total. A key can have up to 512 bytes, a value
/// up to 8 KiB, and a tree name 1 to 255 bytes.
pub struct EmbeddedTx {
    shared: Arc<SharedState>,
    key: DedupKey,
    token: Token,
    effects: Effects,
}

/// Shows only sizes, never the data.
impl fmt::Debug for EmbeddedTx {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EmbeddedTx")
            .field("key", &self.key)
            .field("operations", &self.effects.operations)
            .field("bytes", &self.effects.bytes)
            .finish_non_exhaustive()
    }
}

/// The reads and the buffered writes of a transaction.
#[derive(Default)]
pub(super) struct Effects {
    reads: BTreeMap<Vec<u8>, Option<Bytes>>,
    writes: Batch,
    appends: Vec<(String, Vec<u8>)>,
    /// The queue changes. The outbox limits their size, so they do not count towards the transaction's limits.
    pub(super) queue_changes: Vec<QueueChanges>,
    operations: usize,
    bytes: usize,
}

impl fmt::Debug for Effects {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Effects({} operations)", self.operations)
    }
}

impl EmbeddedTx {
    /// Returns the value of `key` in `tree`. Reads are repeatable, and see the transaction's own writes.
    ///
    /// # Errors
    /// Returns an error if the store cannot be read or a limit is exceeded.
    pub fn get(&mut self, tree: &str, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let disk_key = full_key(tree, key)?;
        if let Some(written) = self.effects.writes.get(&disk_key) {
            return Ok(written.as_deref().map(Bytes::copy_from_slice));
        }
        if let Some(read) = self.effects.reads.get(&disk_key) {
            return Ok(read.clone());
        }
        self.shared.check_usable()?;
        let found = self.shared.read_disk(|disk| disk.get(&disk_key))?;
        let found = found.map(|value| Bytes::copy_from_slice(&value));
        self.effects.count_operation(disk_key.len() + found.as_ref().map_or(0, Bytes::len))?;
        self.effects.reads.insert(disk_key, found.clone());
        Ok(found)
    }

    /// Sets `key` in `tree` to `value`.
    ///
    /// # Errors
    /// Returns an error if a limit is exceeded. The transaction is then unchanged.
    pub fn put(&mut self, tree: &str, key: &[u8], value: impl Into<Vec<u8>>) -> Result<(), StoreError> {
        let disk_key = full_key(tree, key)?;
        let value = value.into();
        check_value(&value)?;
        self.effects.count_operation(disk_key.len() + value.len())?;
        self.effects.writes.insert(disk_key, Some(value));
        Ok(())
    }

    /// Removes `key` from `tree`.
    ///
    /// # Errors
    /// Returns an error if a limit is exceeded. The transaction is then unchanged.
    pub fn remove(&mut self, tree: &str, key: &[u8]) -> Result<(), StoreError> {
        let disk_key = full_key(tree, key)?;
        self.effects.count_operation(disk_key.len())?;
        self.effects.writes.insert(disk_key, None);
        Ok(())
    }

    /// Appends `value` to `tree`. Its key is assigned at commit: a big-endian `u64` that is higher than the key of
    /// any earlier append to this tree. Appends from different transactions never conflict. The value is not visible
    /// within this transaction.
    ///
    /// # Errors
    /// Returns an error if a limit is exceeded. The transaction is then unchanged.
    pub fn append(&mut self, tree: &str, value: impl Into<Vec<u8>>) -> Result<(), StoreError> {
        check_tree(tree)?;
        let value = value.into();
        check_value(&value)?;
        self.effects.count_operation(tree.len() + value.len())?;
        self.effects.appends.push((tree.to_owned(), value));
        Ok(())
    }
}

impl Effects {
    /// Returns the effects of removing these keys of the database.
    pub(super) fn removing(keys: Vec<Vec<u8>>) -> Self {
        let operations = keys.len();
        let bytes = keys.len() * REMOVAL_BYTES;
        Self {
            writes: keys.into_iter().map(|key| (key, None)).collect(),
            operations,
            bytes,
            ..Self::default()
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes + self.queue_changes.iter().map(QueueChanges::bytes).sum::<usize>()
    }

    /// Returns whether the transaction stores something and removes nothing.
    fn only_adds(&self) -> bool {
        let removes = self.writes.values().any(Option::is_none)
            || self.queue_changes.iter().any(|changes| changes.done.is_some());
        !removes && self.writes.len() + self.appends.len() + self.queue_changes.len() > 0
    }

    fn count_operation(&mut self, bytes: usize) -> Result<(), StoreError> {
        let operations = self.operations + 1;
        let bytes = self.bytes + bytes;
        if operations > MAX_OPERATIONS {
            return misuse(format!("a transaction can read and write at most {MAX_OPERATIONS} keys"));
        }
        if bytes > MAX_BYTES {
            return misuse(format!("a transaction can read and write at most {MAX_BYTES} bytes"));
        }
        (self.operations, self.bytes) = (operations, bytes);
        Ok(())
    }

    /// Adds the writes to the pending batch if all values that were read are unchanged, taking earlier writes in that
    /// batch into account. On a conflict or an error, the batch is not modified.
    pub(super) fn stage(
        self,
        writer: &Writer,
        pending: &mut PendingBatch,
    ) -> Result<WriteStatus, StoreError> {
        let shared = &*writer.shared;
        for (key, seen) in &self.reads {
            if current_value(shared, &pending.batch, key)?.as_deref() != seen.as_deref() {
                return Ok(WriteStatus::Conflict);
            }
        }
        let mut writes = self.writes;
        let mut appended: BTreeMap<String, u64> = BTreeMap::new();
        for (tree, value) in self.appends {
            let last = appended
                .get(&tree)
                .or_else(|| pending.appended.get(&tree))
                .or_else(|| writer.appended.get(&tree))
                .copied();
            let mut number = match last {
                Some(last) => last,
                None => stored_append_number(shared, &tree)?,
            };
            let key = loop {
                number = number.checked_add(1).ok_or_else(|| appends_exhausted_error(&tree))?;
                let key = encoding::user_key(&tree, &number.to_be_bytes());
                // A `put` may have used this key.
                let taken =
                    writes.contains_key(&key) || current_value(shared, &pending.batch, &key)?.is_some();
                if !taken {
                    break key;
                }
            };
            writes.insert(key, Some(value));
            appended.insert(tree, number);
        }
        for (tree, number) in &appended {
            writes.insert(encoding::appended_key(tree), Some(encoding::encode(number)?));
        }
        pending.batch.extend(writes);
        pending.appended.extend(appended);
        Ok(WriteStatus::Written)
    }
}

/// Returns the value of `key`, taking the writes in the pending `batch` into account.
fn current_value(shared: &SharedState, batch: &Batch, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
    match batch.get(key) {
        Some(value) => Ok(value.clone()),
        None => Ok(shared.read_disk(|disk| disk.get(key))?.map(Into::into)),
    }
}

fn stored_append_number(shared: &SharedState, tree: &str) -> Result<u64, StoreError> {
    let Some(bytes) = shared.read_disk(|disk| disk.get(&encoding::appended_key(tree)))? else { return Ok(0) };
    encoding::decode(&bytes).ok_or_else(|| {
        let message = format!("the append counter of the tree {tree:?} cannot be decoded");
        StoreError::new(StoreErrorKind::Undecodable, message)
    })
}

fn appends_exhausted_error(tree: &str) -> StoreError {
    StoreError::new(StoreErrorKind::Full, format!("the tree {tree:?} has run out of keys after 2^64 appends"))
        .without_advice()
}

fn misuse<T>(message: String) -> Result<T, StoreError> {
    Err(StoreError::new(StoreErrorKind::Misuse, message))
}

pub(super) fn check_tree(tree: &str) -> Result<(), StoreError> {
    if tree.is_empty() || tree.len() > MAX_TREE {
        return misuse(format!("a tree name must have 1 to {MAX_TREE} bytes, not {}", tree.len()));
    }
    Ok(())
}

pub(super) fn full_key(tree: &str, key: &[u8]) -> Result<Vec<u8>, StoreError> {
    check_tree(tree)?;
    if key.len() > MAX_KEY {
        return misuse(format!("a key can have at most {MAX_KEY} bytes, not {}", key.len()));
    }
    Ok(encoding::user_key(tree, key))
}

/// Returns the database's key for a bound of a scan. An overlong bound is cut, which selects the same entries.
pub(super) fn bound_key(tree: &str, key: &[u8]) -> Vec<u8> {
    encoding::user_key(tree, key.get(..=MAX_KEY).unwrap_or(key))
}

fn check_value(value: &[u8]) -> Result<(), StoreError> {
    if value.len() > MAX_VALUE {
        return misuse(format!("a value can have at most {MAX_VALUE} bytes, not {}", value.len()));
    }
    Ok(())
}

#[async_trait]
impl<E: Engine> TransactionalStore for EmbeddedStore<E> {
    type Tx = EmbeddedTx;

    async fn begin(&self, claim: &Claim) -> Result<EmbeddedTx, StoreError> {
        self.handle.shared.check_usable()?;
        let shared = Arc::clone(&self.handle.shared);
        Ok(EmbeddedTx { shared, key: claim.key.clone(), token: claim.token, effects: Effects::default() })
    }

    fn commit<'a, 'b, 'future>(
        &'a self,
        tx: EmbeddedTx,
        claim: &'b Claim,
        result: Option<Bytes>,
    ) -> BoxFuture<'future, Result<TxAnswer, StoreError>>
    where
        'a: 'future,
        'b: 'future,
    {
        self.handle.commit(tx, claim, result)
    }

    async fn commit_alone(&self, tx: EmbeddedTx) -> Result<bool, StoreError> {
        // No claim has admitted this work.
        if tx.effects.only_adds() {
            self.handle.check_incoming().await?;
        }
        self.commit_many(tx, Vec::new()).await
    }

    async fn attach(&self, tx: &mut EmbeddedTx, queue_changes: QueueChanges) -> Result<(), StoreError> {
        tx.effects.queue_changes.push(queue_changes);
        Ok(())
    }

    fn commits_many(&self) -> bool {
        true
    }

    fn commit_many<'a, 'future>(
        &'a self,
        tx: EmbeddedTx,
        requests: Vec<SettleRequest>,
    ) -> BoxFuture<'future, Result<bool, StoreError>>
    where
        'a: 'future,
    {
        self.handle.commit_many(tx, requests)
    }
}

// These box their own futures, so that they are compiled once in this crate, and the trait's methods add no allocation.
impl StoreHandle {
    fn commit<'a>(
        &'a self,
        tx: EmbeddedTx,
        claim: &'a Claim,
        result: Option<Bytes>,
    ) -> BoxFuture<'a, Result<TxAnswer, StoreError>> {
        Box::pin(async move {
            let shared = &self.shared;
            if tx.key != claim.key || tx.token != claim.token || !Arc::ptr_eq(&tx.shared, shared) {
                return misuse("the transaction belongs to a different claim".to_owned());
            }
            let transition = Transition::Complete { result };
            loop {
                let permit = self.permit().await?;
                let (response, write) = match shared.settle(claim, &transition, shared.time.now())? {
                    Step::Done(response) => return Ok(TxAnswer::Settled(response)),
                    Step::Wait(write_finished) => {
                        drop(permit);
                        let _ = write_finished.await;
                        continue;
                    }
                    Step::Write(response, write) => (response, write),
                };
                let (done, write_status) = oneshot::channel();
                permit.send(WriterJob::Commit { writes: vec![write], effects: tx.effects, done });
                return Ok(match self.write_status(write_status).await? {
                    WriteStatus::Written => TxAnswer::Settled(response),
                    WriteStatus::Conflict => TxAnswer::Conflict,
                });
            }
        })
    }

    fn commit_many(
        &self,
        tx: EmbeddedTx,
        requests: Vec<SettleRequest>,
    ) -> BoxFuture<'_, Result<bool, StoreError>> {
        Box::pin(async move {
            let shared = &self.shared;
            if !Arc::ptr_eq(&tx.shared, shared) {
                return misuse("the transaction belongs to a different store".to_owned());
            }
            let permit = self.permit().await?;
            shared.check_usable()?;
            let now = shared.time.now();
            let mut writes = Vec::with_capacity(requests.len());
            for request in &requests {
                match shared.settle(&request.claim, &request.verb, now) {
                    Ok(Step::Write(_, write)) => writes.push(write),
                    other => {
                        writes.iter().for_each(|write| shared.abort_write(&write.key));
                        return other.map(|_| false);
                    }
                }
            }
            let (done, write_status) = oneshot::channel();
            permit.send(WriterJob::Commit { writes, effects: tx.effects, done });
            Ok(self.write_status(write_status).await? == WriteStatus::Written)
        })
    }
}
