//! Caches the seeds of outbox messages' IDs, because a handler sends without waiting for the store.
//!
//! Invariant: A run that is repeated after a restore gives equal messages the same IDs.
//! Tested by `replay_after_a_restore_sends_the_same_ids`.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::error::StoreError;
use crate::message::id::DedupKey;
use crate::store::id_seeds::{KeyHash, RowCounts, Seed};
use crate::store::queue::Counts;
use crate::store::timed::TimedStore;

#[derive(Debug)]
pub(super) struct IdSeeds {
    store: TimedStore,
    state: Mutex<State>,
    load_lock: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct State {
    store_id: Option<Seed>,
    forced: HashMap<KeyHash, Seed>,
    /// The counts that the store has last reported.
    observed: RowCounts,
    /// The counts that preceded the last load.
    loaded: Option<RowCounts>,
}

impl IdSeeds {
    pub(super) fn new(store: TimedStore) -> Self {
        Self { store, state: Mutex::default(), load_lock: tokio::sync::Mutex::default() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn observe(&self, all: &[Counts]) {
        self.state().observed = RowCounts::new(all);
    }

    /// Returns `None` until the seeds are loaded.
    pub(super) fn get(&self, key: &DedupKey) -> Option<Seed> {
        let state = self.state();
        if state.forced.is_empty() {
            return state.store_id;
        }
        state.forced.get(&KeyHash::new(key)).copied().or(state.store_id)
    }

    /// Returns the observed counts if they differ from those of the last load.
    fn change(&self) -> Option<RowCounts> {
        let state = self.state();
        Some(state.observed).filter(|observed| state.loaded != Some(*observed))
    }

    pub(super) async fn load(&self) -> Result<(), StoreError> {
        if self.change().is_none() {
            return Ok(());
        }
        let _guard = self.load_lock.lock().await;
        let Some(counts) = self.change() else { return Ok(()) };
        // A store that has lost its ID gets it back.
        let proposed = self.state().store_id.unwrap_or_else(rand::random);
        let store_id = Box::pin(self.store.store_id(proposed)).await?;
        let forced =
            if counts.forced > 0 { Box::pin(self.store.forced_seeds()).await? } else { HashMap::new() };
        let mut state = self.state();
        *state = State { store_id: Some(store_id), forced, observed: state.observed, loaded: Some(counts) };
        Ok(())
    }
}
