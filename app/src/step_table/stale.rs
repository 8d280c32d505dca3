//! Remembers which pools have recently hit a stale prepared statement. A pool has no place for that state.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use einmal_postgres::__private::StaleStatements;

static POOLS: Mutex<BTreeMap<usize, StaleStatements>> = Mutex::new(BTreeMap::new());

pub(super) fn report(pool: usize) {
    let mut pools = POOLS.lock().unwrap_or_else(PoisonError::into_inner);
    pools.retain(|_, stale| stale.min_age().is_some());
    pools.entry(pool).or_default().report();
}

/// See [`StaleStatements::min_age`].
pub(super) fn min_age(pool: usize) -> Option<Duration> {
    POOLS.lock().unwrap_or_else(PoisonError::into_inner).get(&pool)?.min_age()
}
