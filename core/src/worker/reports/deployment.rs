//! Compares what an adapter sees at its broker with the worker's store, to detect a replaced store, a deleted queue,
//! lost offsets, and replicas that don't share their store.

use std::sync::{Arc, Mutex, Once, PoisonError, Weak};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::check::{Finding, log_finding};
use crate::error::StoreError;
use crate::operator::history::oldest_history;
use crate::store::local::origins::oldest_feed;
use crate::store::system_tables::Table;
use crate::store::timed::TimedStore;
use crate::task;
use crate::worker::{Shared, Worker};

/// How long an old and a new replica can both count as consumers, including the session timeout of a killed replica.
const ROLLOUT: Duration = Duration::from_secs(120);
/// How long a check may delay a consumer's start.
const TIMEOUT: Duration = Duration::from_secs(5);

const OFFSETS: Table<TopicWithOffsets> = Table::new("offsets");
/// Beyond this many rows, the oldest are removed, and a loss of their offsets is not reported.
const MAX_OFFSET_ROWS: u64 = 4096;

/// A topic for which a group has had a committed offset. It is stored as JSON, so its field names must not change.
#[derive(Serialize, Deserialize)]
struct TopicWithOffsets {
    scope: String,
    group: String,
    cluster: Option<String>,
    topic: String,
}

/// The rows of [`OFFSETS`] that belong to one consumer group.
struct GroupOffsets<'a> {
    store: TimedStore,
    scope: String,
    group: &'a str,
    cluster: Option<&'a str>,
}

impl GroupOffsets<'_> {
    /// Returns the number and the topic of each row.
    async fn read(&self) -> Result<Vec<(u64, String)>, StoreError> {
        let is_own = |row: &TopicWithOffsets| {
            row.scope == self.scope && row.group == self.group && row.cluster.as_deref() == self.cluster
        };
        let rows = OFFSETS.read(&self.store).await?.into_iter();
        Ok(rows.filter_map(|row| Some((row.number, row.value.filter(is_own)?.topic))).collect())
    }

    async fn update(&self, topics: &[String], has_offsets: bool) -> Result<(), StoreError> {
        let mut rows = self.read().await?;
        rows.retain(|(_, topic)| topics.contains(topic));
        if !has_offsets {
            let numbers: Vec<_> = rows.into_iter().map(|(number, _)| number).collect();
            return OFFSETS.remove(&self.store, &numbers).await;
        }
        let mut new = topics.to_vec();
        new.retain(|topic| rows.iter().all(|(_, recorded)| recorded != topic));
        if new.is_empty() {
            return Ok(());
        }
        for topic in new {
            let scope = self.scope.clone();
            let group = self.group.to_owned();
            let row = TopicWithOffsets { scope, group, cluster: self.cluster.map(str::to_owned), topic };
            OFFSETS.append(&self.store, &row).await?;
        }
        self.store.trim(OFFSETS.queue(), MAX_OFFSET_ROWS).await
    }
}

/// An adapter's handle for these checks. It does not keep the worker's store open.
#[derive(Debug, Default)]
pub struct Deployment {
    worker: Weak<Shared>,
    /// An adapter's own threads have no runtime.
    runtime: Option<tokio::runtime::Handle>,
    has_others_since: Mutex<Option<Duration>>,
}

/// The state of the checks that a worker makes only once, although its adapter may start several consumers.
pub(in crate::worker) struct OneTimeChecks {
    built_at: Duration,
    new_store: Once,
    unshared_store: Once,
}

impl OneTimeChecks {
    pub(in crate::worker) const fn new(built_at: Duration) -> Self {
        Self { built_at, new_store: Once::new(), unshared_store: Once::new() }
    }
}

impl Deployment {
    /// Creates the handle of `worker`. The default handle has no worker, and reports nothing.
    #[must_use]
    pub fn new(worker: &Worker) -> Self {
        let runtime = tokio::runtime::Handle::try_current().ok();
        Self { worker: Arc::downgrade(&worker.shared), runtime, has_others_since: Mutex::default() }
    }

    fn worker(&self) -> Option<Arc<Shared>> {
        self.worker.upgrade().filter(|shared| shared.flow.mode.get().uses_store())
    }

    /// Returns whether the store shows that the worker's scope has received messages from `source`.
    pub async fn has_consumed(&self, source: &str) -> bool {
        let Some(shared) = self.worker() else { return false };
        let own = (shared.flow.identifier.scope.as_str(), source);
        matches!(oldest_feed(&store_of(&shared), |scope, source| (scope, source) == own).await, Ok(Some(_)))
    }

    /// Returns `None` if no later run could read the rows.
    fn offsets_of<'a>(&self, group: &'a str, cluster: Option<&'a str>) -> Option<GroupOffsets<'a>> {
        let shared = self.worker()?;
        let store = store_of(&shared);
        let scope = shared.flow.identifier.scope.as_str().to_owned();
        let is_lasting = store.capabilities().durable || store.capabilities().shared;
        (is_lasting && store.queue().is_some()).then_some(GroupOffsets { store, scope, group, cluster })
    }

    /// Returns the topics for which the store shows that `group` has had a committed offset in `cluster`. Unlike
    /// [`has_consumed`](Self::has_consumed), this leaves out a topic whose first messages are still unsettled.
    pub async fn topics_with_offsets(&self, group: &str, cluster: Option<&str>) -> Vec<String> {
        let Some(offsets) = self.offsets_of(group, cluster) else { return Vec::new() };
        offsets.read().await.unwrap_or_default().into_iter().map(|(_, topic)| topic).collect()
    }

    /// Adds `topics` to the [`topics_with_offsets`](Self::topics_with_offsets), or removes them. It tries again while
    /// the store is unavailable, because the adapter reports each topic only once.
    pub async fn set_has_offsets(
        &self,
        group: &str,
        cluster: Option<&str>,
        topics: &[String],
        has_offsets: bool,
    ) {
        while let Some(offsets) = self.offsets_of(group, cluster).filter(|_| !topics.is_empty()) {
            let Err(error) = offsets.update(topics, has_offsets).await else {
                return tracing::debug!(group, ?topics, has_offsets, "updated the record of offsets");
            };
            tracing::debug!(group, %error, "the record of offsets could not be updated");
            if !error.is_retryable() {
                return;
            }
            let pause = offsets.store.clock.sleep(TIMEOUT);
            drop(offsets);
            pause.await;
        }
    }

    /// Reports that the consumer resumes at a position that Einmal has committed. Call it before the messages from
    /// that position are delivered.
    pub fn observe_own_position(&self, consumer: &str) {
        let Some((shared, runtime)) = self.worker().zip(self.runtime.as_ref()) else { return };
        let store = store_of(&shared);
        let has_received = shared.counters.summary(shared.flow.reports.observer.observed()).received > 0;
        if has_received
            || !shared.flow.mode.get().is_enforced()
            || !store.capabilities().durable
            || store.queue().is_none()
        {
            return;
        }
        let found = format!(
            "the store is new, but {consumer} has run on Einmal before. If its previous store was lost, so are the \
             messages that waited there for a retry or in the outbox, and resent messages run again"
        );
        let fix = "if this consumer had a durable store before, point it at that store, and keep an embedded store \
            on a persistent volume";
        let built_at = shared.one_time_checks.built_at;
        let observed_at = store.clock.monotonic();
        let scope = shared.flow.identifier.scope.clone();
        let check = async move {
            if let Ok(false) = was_used(&store, scope.as_str(), built_at, observed_at).await {
                log_finding!(Finding::warning("new store", found, fix));
            }
        };
        shared.one_time_checks.new_store.call_once(|| task::spawn_on(runtime, check));
    }

    /// Reports whether other consumers receive some of the messages of `source`. Returns whether that has lasted for
    /// longer than a rollout.
    pub fn observe_other_consumers(&self, source: &str, has_others: bool) -> bool {
        let Some(shared) = self.worker.upgrade() else { return false };
        let flow = &shared.flow;
        let now = shared.flow.clock.monotonic();
        let mut since = self.has_others_since.lock().unwrap_or_else(PoisonError::into_inner);
        *since = has_others.then(|| since.unwrap_or(now));
        let is_lasting = since.is_some_and(|since| now.saturating_sub(since) >= ROLLOUT);
        if is_lasting && flow.mode.get().is_enforced() && !flow.client.store.capabilities().shared {
            shared.one_time_checks.unshared_store.call_once(|| {
                let found = format!(
                    "{source:?} has other consumers, but this store is local to one process, so a duplicate that \
                     reaches another process runs again"
                );
                let fix = "run one replica, or use a shared store such as PostgreSQL or Redis";
                log_finding!(Finding::warning("replicas", found, fix));
            });
        }
        tracing::trace!(has_others, is_lasting, "checked for other consumers");
        is_lasting
    }
}

fn store_of(shared: &Shared) -> TimedStore {
    TimedStore::new(shared.flow.client.store.inner(), Arc::clone(&shared.flow.clock), TIMEOUT)
}

/// Returns whether anybody used the store before this worker was built, or another replica of `scope` has used it since.
/// Other rows can come from this process.
async fn was_used(
    store: &TimedStore,
    scope: &str,
    built_at: Duration,
    observed_at: Duration,
) -> Result<bool, StoreError> {
    let precedes = |age: Option<Duration>, time| age >= Some(store.clock.monotonic().saturating_sub(time));
    Ok(precedes(oldest_feed(store, |other, _| other == scope).await?, observed_at)
        || precedes(oldest_feed(store, |_, _| true).await?, built_at)
        || precedes(oldest_history(store).await?, built_at))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offset_rows_have_the_format_of_0_1_7() {
        for released in [
            r#"{"scope":"ledger","group":"ledger","cluster":"c1","topic":"payments"}"#,
            r#"{"scope":"ledger","group":"ledger","cluster":null,"topic":"payments"}"#,
        ] {
            let row: TopicWithOffsets = serde_json::from_str(released).unwrap();
            assert_eq!(serde_json::to_string(&row).unwrap(), released);
        }
    }
}
