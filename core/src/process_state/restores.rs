//! Detects that a store was restored from a backup while no process was using it.
//!
//! The store records the identity of its database in itself, so a restored copy contains the identity of the original.
//! A disk snapshot keeps the identity, and goes unnoticed.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::LocalState;
use crate::check::{Finding, log_finding};
use crate::error::StoreError;
use crate::store::system_tables::Table;
use crate::store::timed::TimedStore;

/// The values that a restore changes, by name. A value that can't be read is left out.
type Identity = BTreeMap<String, String>;

const DATABASE: Table<Identity> = Table::new("database");

/// The identity that has not been compared yet.
#[derive(Default)]
pub(super) struct RestoreCheck(Mutex<Option<Identity>>);

/// Has the store's maintenance compare `identity` with the recorded one. A program that only opens the store, such as a
/// migration, must not use up the warning.
pub fn report_database_identity(local: &LocalState, identity: Identity) {
    *local.0.restore_check.pending() = Some(identity);
}

impl RestoreCheck {
    fn pending(&self) -> MutexGuard<'_, Option<Identity>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) async fn run(&self, store: &TimedStore) {
        let Some(current) = self.pending().take() else { return };
        if compare(store, &current).await.is_err_and(|error| error.is_retryable()) {
            self.pending().get_or_insert(current);
        } else {
            tracing::debug!(identity = ?current, "checked for a restore");
        }
    }
}

async fn compare(store: &TimedStore, current: &Identity) -> Result<(), StoreError> {
    let rows = DATABASE.read(store).await?;
    let previous = rows.last().and_then(|row| row.value.as_ref());
    if previous == Some(current) {
        return Ok(());
    }
    let has_changed = |(name, old): &(&String, &String)| current.get(*name).is_some_and(|new| new != *old);
    let changed: Vec<_> =
        previous.into_iter().flatten().filter(has_changed).map(|(name, _)| name.as_str()).collect();
    if !changed.is_empty() {
        let found = format!(
            "the store's database has another {} than when it was last used. If it was restored from a backup, or \
             failed over to a replica that was behind, it lacks the writes of messages that were already acknowledged",
            changed.join(" and ")
        );
        let fix = "in that case, replay those messages as docs/operations/restoring.md describes";
        log_finding!(Finding::warning("restore", found, fix));
    }
    // Another try would repeat the warning. If this fails, the next start does.
    if DATABASE.append(store, current).await.is_ok() {
        let _ = DATABASE.remove(store, &Vec::from_iter(rows.iter().map(|row| row.number))).await;
    }
    Ok(())
}
