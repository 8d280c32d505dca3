//! Backups of messages that their broker may drop before they are processed.
//!
//! A backup is a dead letter in the store whose message is still with the broker. It is removed when the message is
//! settled. If the broker drops the message first, the dead letter stays, and an operator can redrive it.
//!
//! Invariant: A message that its broker may drop is backed up before its handler starts.
//! Tested by `random_restarts_kills_pauses_and_outages_lose_no_message_at_the_delivery_limit`.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use xxhash_rust::xxh3::{Xxh3, xxh3_64, xxh3_128_with_seed};

use crate::error::{StoreError, StoreErrorKind};
use crate::flow::Flow;
use crate::message::delivery::Delivery;
use crate::message::id::Scope;
use crate::queue_format::{FOREIGN, Metadata, StoredDeadLetter, history};
use crate::store::queue::{EntryId, ListKind};
use crate::store::timed::{ADMIN_TIMEOUT, TimedStore};
use crate::worker::Worker;

/// Identifies the backup of a message, in every process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct BackupId(EntryId);

impl BackupId {
    /// Hashes the source, key, headers and payload of `delivery`. Before calling this, remove the headers that change
    /// with each delivery.
    #[must_use]
    pub fn new(delivery: &Delivery) -> Self {
        let mut hash = Xxh3::new();
        let mut add = |part: Option<&[u8]>| {
            hash.update(&part.map_or(u64::MAX, |part| part.len() as u64).to_be_bytes());
            hash.update(part.unwrap_or_default());
        };
        add(Some(delivery.position().source().as_bytes()));
        add(delivery.key().map(AsRef::as_ref));
        add(delivery.payload().map(AsRef::as_ref));
        for (name, value) in delivery.headers() {
            add(Some(name.as_bytes()));
            add(value.as_deref());
        }
        Self(EntryId::from_bytes(hash.digest128().to_be_bytes()))
    }

    /// For a broker that identifies the messages of a queue itself.
    pub(in crate::worker) fn from_broker_id(queue: &str, broker_id: &str) -> Self {
        let hash = xxh3_128_with_seed(broker_id.as_bytes(), xxh3_64(queue.as_bytes()));
        Self(EntryId::from_bytes(hash.to_be_bytes()))
    }
}

/// Which copies of one backup [`Backups::clean_up`] removes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Remove {
    /// Each delivery of the message saves it again, and only the newest copy is needed.
    OlderCopies,
    All,
}

/// For adapters: stores a message that its broker may drop as a dead letter, and removes that backup once the message
/// is settled.
#[derive(Debug)]
pub struct Backups {
    flow: Arc<Flow>,
    store: TimedStore,
    /// The backups that have copies to remove at the next cleanup.
    pending: Mutex<HashMap<BackupId, Remove>>,
}

impl Backups {
    /// Creates a handle to the backups in the store and scope of `worker`.
    #[must_use]
    pub fn new(worker: &Worker) -> Self {
        let flow = Arc::clone(&worker.shared.flow);
        let store = TimedStore::new(flow.client.store.inner(), Arc::clone(&flow.clock), ADMIN_TIMEOUT);
        Self { flow, store, pending: Mutex::default() }
    }

    /// The scope that the dead letters belong to.
    #[must_use]
    pub fn scope(&self) -> &Scope {
        &self.flow.identifier.scope
    }

    /// Stores `delivery` durably, with `detail` as the dead letter's error. It must start with "backup of a message",
    /// which tells a redrive that the position is the original one.
    ///
    /// # Errors
    /// When the store failed, or has no queue.
    pub async fn save(&self, id: BackupId, delivery: &Delivery, detail: &str) -> Result<(), StoreError> {
        let queue = self.store.queue_store()?;
        let metadata = Metadata {
            id: Some(id.0.to_string()),
            scope: self.scope().clone(),
            message_id: None,
            is_operation: false,
            first_at: None,
            last_at: None,
        };
        let delivery = (self.flow.dead_letters.originals.to_stored)(delivery.clone());
        let stored =
            StoredDeadLetter { metadata, delivery, failed_attempts: Vec::new(), is_unrecorded: false };
        let entry = stored.entry(&self.flow.queue);
        let mut entry =
            entry.ok_or_else(|| StoreError::new(StoreErrorKind::Misuse, "the message can't be encoded"))?;
        entry.id = id.0;
        self.pending().remove(&id);
        // With the reason `FOREIGN`, a redrive finds the message's ID as a normal delivery would, so the message runs
        // at most once.
        self.store.call(queue.bury(entry, FOREIGN.to_owned(), history(0, Some(detail)))).await?;
        self.pending().insert(id, Remove::OlderCopies);
        Ok(())
    }

    /// Marks a backup as no longer needed, because its message is settled. Any process may have saved it.
    pub fn release(&self, id: BackupId) {
        self.pending().insert(id, Remove::All);
    }

    /// Removes released backups and duplicate copies. Call it periodically; it reads the scope's dead letters only when
    /// there is something to remove.
    ///
    /// # Errors
    /// When the store failed. After a retryable error, the next call tries again.
    pub async fn clean_up(&self) -> Result<(), StoreError> {
        let batch = self.pending().clone();
        let result =
            if batch.is_empty() || self.store.queue().is_none() { Ok(()) } else { self.remove(&batch).await };
        if !result.as_ref().is_err_and(StoreError::is_retryable) {
            self.pending().retain(|id, remove| batch.get(id) != Some(remove));
        }
        result
    }

    /// Returns whether the store can hold backups, and the worker's mode uses it.
    #[must_use]
    pub fn is_supported(&self) -> bool {
        self.store.queue().is_some() && self.flow.mode.get().uses_store()
    }

    /// Counts the scope's dead letters that may be backups. This is cheap, unlike [`find`](Self::find).
    ///
    /// # Errors
    /// When the store failed.
    pub async fn count_candidates(&self) -> Result<u64, StoreError> {
        let all = self.store.recent_counts().await?;
        let own = all.iter().find(|counts| counts.queue == self.flow.queue);
        Ok(own.and_then(|counts| counts.dead.get(FOREIGN).copied()).unwrap_or(0))
    }

    /// Returns up to `max` of the backups that any process has saved with `detail`, except for released ones.
    ///
    /// # Errors
    /// When the store failed.
    pub async fn find(&self, detail: &str, max: usize) -> Result<HashSet<BackupId>, StoreError> {
        let mut rows = self.store.rows(self.flow.queue.clone(), ListKind::Dead);
        let mut found = HashSet::new();
        while found.len() < max
            && let Some(row) = rows.next().await?
        {
            found.extend((row.history.last_error.as_deref() == Some(detail)).then_some(BackupId(row.id)));
        }
        let pending = self.pending();
        found.retain(|id| pending.get(id) != Some(&Remove::All));
        Ok(found)
    }

    async fn remove(&self, batch: &HashMap<BackupId, Remove>) -> Result<(), StoreError> {
        let mut rows = self.store.rows(self.flow.queue.clone(), ListKind::Dead);
        let mut newest = HashMap::new();
        let mut unneeded = Vec::new();
        while let Some(row) = rows.next().await? {
            match batch.get(&BackupId(row.id)) {
                Some(Remove::OlderCopies) => unneeded.extend(newest.insert(row.id, row.number)),
                Some(Remove::All) => unneeded.push(row.number),
                None => {}
            }
        }
        self.store.remove_rows(&self.flow.queue, &unneeded).await.map(drop)
    }

    fn pending(&self) -> MutexGuard<'_, HashMap<BackupId, Remove>> {
        self.pending.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
