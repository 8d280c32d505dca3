//! The [`StepStore`] implementation of the in-memory store.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::{MutexGuard, PoisonError};

use async_trait::async_trait;
use bytes::Bytes;

use super::MemoryStore;
use crate::claim::{Claim, Fence, Refusal};
use crate::error::StoreError;
use crate::message::id::DedupKey;
use crate::store::pagination::invalid_cursor;
use crate::store::steps::{StepPage, StepStore, StepWrite, StoredStep, check_claim};

pub(super) type StepsByKey = BTreeMap<DedupKey, Vec<StoredStep>>;

impl MemoryStore {
    fn lock_steps(&self) -> MutexGuard<'_, StepsByKey> {
        self.steps.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn remove_matching(&self, key: &DedupKey, name: Option<&str>, up_to: Fence) {
        let mut all = self.lock_steps();
        let Some(steps) = all.get_mut(key) else { return };
        steps.retain(|step| step.fence > up_to || name.is_some_and(|name| name != step.name));
        if steps.is_empty() {
            all.remove(key);
        }
    }
}

#[async_trait]
impl StepStore for MemoryStore {
    async fn read_steps(&self, key: &DedupKey) -> Result<Vec<StoredStep>, StoreError> {
        Ok(self.lock_steps().get(key).cloned().unwrap_or_default())
    }

    async fn write_step(&self, claim: &Claim, step: StepWrite) -> Result<Result<(), Refusal>, StoreError> {
        let now = self.time.now();
        // The shard stays locked, so that no takeover comes between the check and the write.
        let shard = self.keys.lock(&claim.key);
        Ok(check_claim(shard.record(&claim.key), claim, now).map(|()| {
            let mut all = self.lock_steps();
            let steps = all.entry(claim.key.clone()).or_default();
            match steps.iter_mut().find(|stored| stored.name == step.name) {
                Some(stored) if step.replaces(claim, stored) => *stored = step.into_stored(claim, now),
                Some(_) => {}
                None => steps.push(step.into_stored(claim, now)),
            }
        }))
    }

    async fn remove_steps(&self, keys: Vec<(DedupKey, Fence)>) -> Result<(), StoreError> {
        for (key, up_to) in keys {
            self.remove_matching(&key, None, up_to);
        }
        Ok(())
    }

    async fn remove_step(&self, key: &DedupKey, name: &str, up_to: Fence) -> Result<(), StoreError> {
        self.remove_matching(key, Some(name), up_to);
        Ok(())
    }

    async fn keys_with_steps(&self, after: Option<Bytes>, limit: usize) -> Result<StepPage, StoreError> {
        let after = after.map(|after| DedupKey::decode(&after).ok_or_else(invalid_cursor)).transpose()?;
        let range = (after.map_or(Unbounded, Excluded), Unbounded);
        let keys: Vec<_> =
            self.lock_steps().range(range).take(limit.max(1)).map(|(key, _)| key.clone()).collect();
        let next = keys.last().filter(|_| keys.len() >= limit).map(|last| last.encode().into());
        Ok(StepPage { keys, next })
    }
}
