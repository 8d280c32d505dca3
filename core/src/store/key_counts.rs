//! Key counters that enforce `max_keys` and `max_keys_per_scope` for the in-memory and embedded stores.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::error::{StoreError, StoreErrorKind};
use crate::message::id::Scope;

/// Returns the sizes of the successive purges that a claim runs when it hits a key limit. The caller stops once the
/// key fits or no expired records remain.
///
/// The sizes grow from 64 to 4,096. A small purge is enough for a full store, but the expired records of one full
/// scope may come after those of all other scopes.
pub(crate) fn purge_batch_sizes() -> impl Iterator<Item = usize> + Send {
    std::iter::successors(Some(64), |step| Some((step * 8).min(4096))).take(256)
}

/// The number of keys in a store, in total and per scope, and the limits on both.
#[derive(Debug)]
pub(crate) struct KeyCounts {
    max_keys: usize,
    max_keys_per_scope: usize,
    totals: Mutex<Totals>,
}

#[derive(Debug, Default)]
struct Totals {
    keys: usize,
    /// The highest number of keys from which any were removed since the store was opened.
    peak: usize,
    per_scope: HashMap<Scope, usize>,
}

impl KeyCounts {
    pub(crate) fn new(max_keys: usize, max_keys_per_scope: usize, per_scope: HashMap<Scope, usize>) -> Self {
        let keys = per_scope.values().sum();
        Self { max_keys, max_keys_per_scope, totals: Mutex::new(Totals { keys, peak: keys, per_scope }) }
    }

    fn lock(&self) -> MutexGuard<'_, Totals> {
        // A poisoned lock is safe to reuse, because no code can panic in the middle of an update.
        self.totals.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn keys(&self) -> usize {
        self.lock().keys
    }

    /// Returns the scopes that have keys, unless there are more than `max`.
    #[cfg(any(feature = "sled", feature = "fjall"))]
    pub(crate) fn scopes(&self, max: usize) -> Option<Vec<Scope>> {
        let totals = self.lock();
        (totals.per_scope.len() <= max).then(|| totals.per_scope.keys().cloned().collect())
    }

    /// Returns how many more keys fit before the store or its fullest scope reaches its limit.
    pub(crate) fn keys_left(&self) -> usize {
        let totals = self.lock();
        let in_store = self.max_keys.saturating_sub(totals.keys);
        if self.max_keys_per_scope >= self.max_keys {
            return in_store;
        }
        let fullest = totals.per_scope.values().max().copied().unwrap_or_default();
        in_store.min(self.max_keys_per_scope.saturating_sub(fullest))
    }

    /// See [`Stats::key_capacity`](super::Stats::key_capacity).
    pub(crate) fn capacity(&self) -> Option<u64> {
        let totals = self.lock();
        let max = self.max_keys as u64;
        let per_scope = Some(self.max_keys_per_scope as u64).filter(|per_scope| *per_scope < max)?;
        let fullest = *totals.per_scope.values().max()? as u64;
        Some(per_scope.saturating_mul(totals.keys as u64).checked_div(fullest)?.min(max))
    }

    /// Counts a new key, or returns a `Full` error if that would exceed a limit.
    pub(crate) fn add(&self, scope: &Scope) -> Result<(), StoreError> {
        let full = |setting: &str, max: usize| {
            let message = format!("{setting} is reached: {max} keys");
            Err(StoreError::new(StoreErrorKind::Full, message).with_scope(scope))
        };
        let mut totals = self.lock();
        let Totals { keys, per_scope, .. } = &mut *totals;
        let scope_count = per_scope.get_mut(scope);
        if scope_count.as_ref().is_some_and(|count| **count >= self.max_keys_per_scope) {
            return full("max_keys_per_scope", self.max_keys_per_scope);
        }
        if *keys >= self.max_keys {
            return full("max_keys", self.max_keys);
        }
        *keys += 1;
        match scope_count {
            Some(count) => *count += 1,
            None => {
                per_scope.insert(scope.clone(), 1);
            }
        }
        Ok(())
    }

    /// Counts a key that has already been admitted, regardless of the limits.
    #[cfg(any(feature = "sled", feature = "fjall"))]
    pub(crate) fn add_admitted(&self, scope: &Scope) {
        let mut totals = self.lock();
        totals.keys += 1;
        *totals.per_scope.entry(scope.clone()).or_default() += 1;
    }

    /// Returns whether a new key would only replace a removed key.
    #[cfg(any(feature = "sled", feature = "fjall"))]
    pub(crate) fn is_below_peak(&self) -> bool {
        let totals = self.lock();
        totals.keys < totals.peak
    }

    pub(crate) fn subtract(&self, scope: &Scope) {
        self.subtract_many(scope, 1);
    }

    pub(crate) fn subtract_many(&self, scope: &Scope, keys: usize) {
        let mut totals = self.lock();
        totals.peak = totals.peak.max(totals.keys);
        totals.keys = totals.keys.saturating_sub(keys);
        if let Some(count) = totals.per_scope.get_mut(scope) {
            *count = count.saturating_sub(keys);
            if *count == 0 {
                totals.per_scope.remove(scope);
            }
        }
    }
}
