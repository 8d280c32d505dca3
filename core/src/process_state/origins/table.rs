//! Exchanges feeds with other processes, and with later runs of this one, through a system table.
//!
//! A process writes its feeds before it reads the table. If two processes start together, at least one of them
//! therefore sees the feeds of the other.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::feed::Feed;
use super::registry::{Exchange, Registry};
use super::renames::StoredFeeds;
use crate::clock::Clock;
use crate::error::StoreError;
use crate::process_state::{LocalState, TrackedStore};
use crate::store::system_tables::Table;
use crate::store::timed::{ADMIN_TIMEOUT, TimedStore};
use crate::task;

const ORIGINS: Table<Feed> = Table::new("origins");
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// Starts the task that performs the pending exchanges. If no other process or later run could read the feeds, or the
/// store has no queue to hold them, the pending work is discarded instead.
pub(super) fn exchange_in_background(store: &Arc<TrackedStore>, clock: &Arc<dyn Clock>) {
    let capabilities = store.capabilities();
    let local = store.local().clone();
    let is_private = !capabilities.durable && !capabilities.shared && store.local_state().is_some();
    if is_private || store.queue().is_none() {
        while local.origins().next_exchange().is_some() {}
        return;
    }
    // The task is dropped unfinished when its runtime ends.
    let abandon_guard = scopeguard::guard(local, |local| local.origins().abandon_exchange());
    let store = Arc::downgrade(store);
    let clock = Arc::clone(clock);
    if let Ok(runtime) = tokio::runtime::Handle::try_current() {
        task::spawn_on(&runtime, async move {
            if exchange_all(&abandon_guard, &store, &clock).await.is_some() {
                scopeguard::ScopeGuard::into_inner(abandon_guard);
            }
        });
    }
}

/// Performs exchanges until none is pending. Returns `None` if the store's handle was dropped first.
///
/// `store` is a weak reference, because the task must not keep an embedded store open while it waits.
async fn exchange_all(local: &LocalState, store: &Weak<TrackedStore>, clock: &Arc<dyn Clock>) -> Option<()> {
    while let Some(mut next) = local.origins().next_exchange() {
        let Some(timed) =
            store.upgrade().map(|store| TimedStore::new(store.inner(), Arc::clone(clock), ADMIN_TIMEOUT))
        else {
            local.origins().put_back(next);
            return None;
        };
        let exchanged = exchange(local.origins(), &timed, &mut next).await;
        drop(timed);
        match exchanged {
            Ok(Some(feeds)) => local.origins().add_stored(feeds, clock.monotonic()),
            Ok(None) => {}
            Err(error) if error.is_retryable() => {
                local.origins().put_back(next);
                clock.sleep(RETRY_AFTER).await;
            }
            // For example, the queue's tables were never created. The next interval tries again.
            Err(error) => {
                tracing::info!(%error, "origins can't be recorded in the store, and are compared only within this process");
            }
        }
    }
    Some(())
}

/// Writes the feeds in `next`. If `next.read` is set, also returns the stored feeds with their remaining lifetimes,
/// and removes expired and superseded rows.
async fn exchange(
    registry: &Registry,
    store: &TimedStore,
    next: &mut Exchange,
) -> Result<Option<Vec<(Feed, Duration)>>, StoreError> {
    if !next.new.is_empty() {
        let stored = StoredFeeds::read(store).await?;
        next.new
            .drain(..)
            .for_each(|feed| stored.warn_if_new(registry, &feed.scope, |other| feed.has_messages_of(other)));
    }
    while let Some(feed) = next.write.last() {
        ORIGINS.append(store, feed).await?;
        next.write.pop();
    }
    while let Some(rule) = next.id_rules.last() {
        rule.record(store, registry).await?;
        tracing::debug!(?rule, "recorded the ID rule");
        next.id_rules.pop();
    }
    if !next.read {
        return Ok(None);
    }
    let mut newest = HashMap::new();
    let mut obsolete = Vec::new();
    // Rows are ordered by number, so if a feed has several rows, every process retains the same row: the newest.
    for row in ORIGINS.read(store).await? {
        let Some(feed) = row.value else { continue };
        match feed.lifetime.checked_sub(row.age) {
            Some(remaining) => {
                obsolete.extend(newest.insert(feed, (row.number, remaining)).map(|(older, _)| older))
            }
            None => obsolete.push(row.number),
        }
    }
    // If this fails, the rows are removed after the next read.
    let _ = ORIGINS.remove(store, &obsolete).await;
    Ok(Some(newest.into_iter().map(|(feed, (_, remaining))| (feed, remaining)).collect()))
}

/// Returns the stored feeds whose keys may still exist, the most recently recorded first. It changes nothing.
pub(super) async fn read_live(store: &TimedStore) -> Result<Vec<Feed>, StoreError> {
    let rows = ORIGINS.read(store).await?.into_iter().rev();
    Ok(rows.filter_map(|row| row.value.filter(|feed| row.age <= feed.lifetime)).collect())
}

/// Returns all stored feeds, even those whose keys have expired.
pub(super) async fn read_all(store: &TimedStore) -> Result<Vec<Feed>, StoreError> {
    Ok(ORIGINS.read(store).await?.into_iter().rev().filter_map(|row| row.value).collect())
}
