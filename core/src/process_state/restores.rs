//! Detects that a store was restored from a backup, or has failed over.
//!
//! The store records the identity of its database in itself, so a restored copy contains the identity of the original.
//! A disk snapshot keeps the identity, and goes unnoticed here.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::LocalState;
use crate::check::{Finding, log_finding};
use crate::error::StoreError;
use crate::store::system_tables::Table;
use crate::store::timed::TimedStore;

/// The values that a restore changes, by name. A value that can't be read is left out.
type Identity = BTreeMap<String, String>;

const DATABASE: Table<Identity> = Table::new("database");

/// Says what a consumer is doing about lost writes, for as long as its worker exists.
pub(crate) type DescribeReread = Box<dyn Fn() -> Option<&'static str> + Send>;

#[derive(Default)]
pub(super) struct RestoreCheck {
    /// The identity that has not been compared yet.
    pending: Mutex<Option<Identity>>,
    has_compared: AtomicBool,
    /// The scopes that reread by themselves what a failover has lost.
    rereading: Mutex<BTreeMap<String, DescribeReread>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Has the store's maintenance compare `identity` with the recorded one. A program that only opens the store, such as a
/// migration, must not use up the warning.
pub fn report_database_identity(local: &LocalState, identity: Identity) {
    *lock(&local.0.restore_check.pending) = Some(identity);
}

/// Returns one sentence for each consumer of this process that rereads, which says what it does about lost writes.
#[must_use]
pub fn describe_rereads(local: &LocalState) -> Vec<String> {
    let sentence = |(scope, describe): (&String, &DescribeReread)| {
        Some(format!("The Kafka inbox \"{scope}\" {}.", describe()?))
    };
    lock(&local.0.restore_check.rereading).iter().filter_map(sentence).collect()
}

impl LocalState {
    pub(crate) fn record_rereading(&self, scope: &str, describe: DescribeReread) {
        lock(&self.0.restore_check.rereading).insert(scope.to_owned(), describe);
    }

    pub(super) async fn check_for_restore(&self, store: &TimedStore) {
        let RestoreCheck { pending, has_compared, rereading } = &self.0.restore_check;
        let Some(current) = lock(pending).take() else { return };
        let scopes = self.scopes();
        let all_reread = !scopes.is_empty() && scopes.iter().all(|scope| lock(rereading).contains_key(scope));
        let is_repaired = has_compared.load(Ordering::Relaxed) && all_reread;
        if compare(store, &current, is_repaired).await.is_err_and(|error| error.is_retryable()) {
            lock(pending).get_or_insert(current);
        } else {
            has_compared.store(true, Ordering::Relaxed);
            tracing::debug!(identity = ?current, "checked for a restore");
        }
    }
}

/// `is_repaired` says that this process has seen the change, and that all its consumers reread.
async fn compare(store: &TimedStore, current: &Identity, is_repaired: bool) -> Result<(), StoreError> {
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
        let fix = "replay those messages as docs/operations/restoring.md describes, except for a Kafka inbox, which \
                   checks each of its partitions and logs the result";
        if is_repaired {
            tracing::info!("{found}. Each consumer checks its partitions, and logs the result");
        } else {
            log_finding!(Finding::warning("restore", found, fix));
        }
    }
    // Another try would repeat the warning. If this fails, the next start does.
    if DATABASE.append(store, current).await.is_ok() {
        let _ = DATABASE.remove(store, &Vec::from_iter(rows.iter().map(|row| row.number))).await;
    }
    Ok(())
}
