//! Exchanges feeds with other processes, and with later runs of this one, through one of the operators' tables.
//!
//! A process writes before it reads, so of two that start together at least one sees the other.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::feed::Feed;
use super::registry::Exchange;
use crate::clock::Clock;
use crate::error::StoreError;
use crate::operator::Operator;
use crate::operator::tables::{ORIGINS, table};
use crate::store::local::{LocalState, User};
use crate::store::queue::Which;

const RETRY_AFTER: Duration = Duration::from_secs(10);

pub(super) fn exchange_in_background(store: &Arc<User>, clock: &Arc<dyn Clock>) {
    let (capabilities, local) = (store.capabilities(), store.local().clone());
    let is_private = !capabilities.durable && !capabilities.shared && store.local_state().is_some();
    if is_private || store.queue().is_none() {
        while local.origins().next_exchange().is_some() {}
        return;
    }
    // The task is dropped unfinished when its runtime ends.
    let unfinished = scopeguard::guard(local, |local| local.origins().abandon_exchange());
    let (store, clock) = (Arc::downgrade(store), Arc::clone(clock));
    if let Ok(runtime) = tokio::runtime::Handle::try_current() {
        runtime.spawn(async move {
            if exchange_all(&unfinished, &store, &clock).await.is_some() {
                scopeguard::ScopeGuard::into_inner(unfinished);
            }
        });
    }
}

/// `None` when the store is no longer used. The task must not keep an embedded store open while it waits.
async fn exchange_all(local: &LocalState, store: &Weak<User>, clock: &Arc<dyn Clock>) -> Option<()> {
    while let Some(mut next) = local.origins().next_exchange() {
        let Some(operator) = store.upgrade().map(|store| Operator::of(store.inner(), Arc::clone(clock)))
        else {
            local.origins().put_back(next);
            return None;
        };
        let exchanged = exchange(&operator, &mut next).await;
        drop(operator);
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

/// Returns the stored feeds with their remaining lifetimes, if they were to be read.
async fn exchange(
    operator: &Operator,
    next: &mut Exchange,
) -> Result<Option<Vec<(Feed, Duration)>>, StoreError> {
    while let Some(feed) = next.write.last() {
        operator.append(ORIGINS, &**feed).await?;
        next.write.pop();
    }
    if !next.read {
        return Ok(None);
    }
    let (mut newest, mut obsolete) = (HashMap::new(), Vec::new());
    // Rows come by their numbers, so every process keeps the same one of equal rows.
    for row in operator.rows(table(ORIGINS), Which::Dead).all().await? {
        let Ok(feed) = serde_json::from_slice::<Feed>(&row.body) else { continue };
        match feed.lifetime.checked_sub(row.age) {
            Some(remaining) => {
                obsolete.extend(newest.insert(feed, (row.number, remaining)).map(|(older, _)| older))
            }
            None => obsolete.push(row.number),
        }
    }
    // What is left is removed after the next read.
    let _ = operator.remove(&table(ORIGINS), &obsolete).await;
    Ok(Some(newest.into_iter().map(|(feed, (_, remaining))| (feed, remaining)).collect()))
}
