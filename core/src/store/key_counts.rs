//! The keys of a store, counted.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::error::{StoreError, StoreErrorKind};
use crate::message::id::Scope;

/// How many expired records a claim that meets a bound takes away before it is refused, step by step until there is room
/// or nothing more has expired: a few make room in a full store, and those of a full scope can stand behind all others.
pub(crate) fn purge_batch_sizes() -> impl Iterator<Item = usize> + Send {
    std::iter::successors(Some(64), |step| Some((step * 8).min(4096))).take(256)
}

/// How many keys a store has, against its bounds.
#[derive(Debug)]
pub(crate) struct KeyCounts {
    max_keys: usize,
    max_keys_per_scope: usize,
    totals: Mutex<Totals>,
}

#[derive(Debug, Default)]
struct Totals {
    keys: usize,
    per_scope: HashMap<Scope, usize>,
}

impl KeyCounts {
    pub(crate) fn new(max_keys: usize, max_keys_per_scope: usize, per_scope: HashMap<Scope, usize>) -> Self {
        let keys = per_scope.values().sum();
        Self { max_keys, max_keys_per_scope, totals: Mutex::new(Totals { keys, per_scope }) }
    }

    fn lock(&self) -> MutexGuard<'_, Totals> {
        // Nothing panics between two changes that belong together.
        self.totals.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn keys(&self) -> usize {
        self.lock().keys
    }

    /// How many more keys fit before the store or its fullest scope is full.
    pub(crate) fn keys_left(&self) -> usize {
        let totals = self.lock();
        let in_store = self.max_keys.saturating_sub(totals.keys);
        if self.max_keys_per_scope >= self.max_keys {
            return in_store;
        }
        let fullest = totals.per_scope.values().max().copied().unwrap_or_default();
        in_store.min(self.max_keys_per_scope.saturating_sub(fullest))
    }

    /// Counts a new key, if there is room for it.
    pub(crate) fn add(&self, scope: &Scope) -> Result<(), StoreError> {
        let full = |setting: &str, max: usize| {
            let message = format!("{setting} is reached: {max} keys");
            Err(StoreError::new(StoreErrorKind::Full, message).with_scope(scope))
        };
        let mut totals = self.lock();
        let Totals { keys, per_scope } = &mut *totals;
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

    pub(crate) fn subtract(&self, scope: &Scope) {
        let mut totals = self.lock();
        totals.keys = totals.keys.saturating_sub(1);
        if let Some(count) = totals.per_scope.get_mut(scope) {
            *count = count.saturating_sub(1);
            if *count == 0 {
                totals.per_scope.remove(scope);
            }
        }
    }
}
