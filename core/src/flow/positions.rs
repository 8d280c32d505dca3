//! Saves the positions that a consumer has committed in its logs, so that a replay of expired IDs can be noticed. An
//! adapter whose commits carry a record has its positions saved by `worker/rewind` instead.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;

use super::Flow;
use crate::clock::timeout;
use crate::error::StoreError;
use crate::store::positions::{self, LogPosition, ReadLog};
use crate::store::timed::{QUEUE_TIMEOUT, TimedStore};

/// The longest time between two writes of a position that advances.
const MAX_INTERVAL: Duration = Duration::from_secs(10);
/// How long the last write may delay a shutdown.
pub(crate) const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
/// Limits the size of a worker's report, because a pattern can match thousands of topics.
const MAX_REPORTED_LOGS: usize = 32;

#[derive(Debug, Default)]
pub(crate) struct Positions {
    state: Mutex<State>,
    has_unsaved: Notify,
}

#[derive(Debug, Default)]
struct State {
    unsaved: BTreeMap<positions::Key, LogPosition>,
    /// The log in which this worker has last committed a position, for each topic or stream.
    read: BTreeMap<String, ReadLog>,
}

impl Positions {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn observe_read(&self, source: &str, log: ReadLog) {
        self.state().read.insert(source.to_owned(), log);
    }

    pub(crate) fn observe_commit(&self, position: LogPosition) {
        let log = ReadLog { id: position.log.clone(), subjects: position.subjects.clone() };
        self.observe_read(&position.source, log);
        let mut state = self.state();
        let unsaved = state.unsaved.entry(position.key()).or_insert_with(|| position.clone());
        unsaved.offsets.extend(position.offsets);
        self.has_unsaved.notify_one();
    }

    /// Returns the logs in which this worker has committed a position.
    pub(crate) fn read_logs(&self) -> Vec<ReadLog> {
        self.state().read.values().take(MAX_REPORTED_LOGS).cloned().collect()
    }

    /// Forgets how far the scope has come in `log`, whose offsets now belong to other messages.
    pub(crate) async fn reset(&self, flow: &Flow, log: &str) -> Result<(), StoreError> {
        self.state().unsaved.retain(|_, position| position.log != log);
        let scope = flow.identifier.scope.as_str();
        positions::reset(&store_of(flow), |position| position.scope == scope && position.log == log).await
    }

    pub(crate) async fn save_periodically(&self, flow: &Flow) -> Infallible {
        loop {
            self.has_unsaved.notified().await;
            if self.save(flow).await.is_err_and(|error| error.is_retryable()) {
                self.has_unsaved.notify_one();
            }
            flow.clock.sleep(save_interval(flow)).await;
        }
    }

    /// Call this after the adapter's last commit.
    pub(crate) async fn save_at_shutdown(&self, flow: &Flow) {
        timeout(&*flow.clock, SHUTDOWN_TIMEOUT, self.save(flow)).await;
    }

    async fn save(&self, flow: &Flow) -> Result<(), StoreError> {
        let unsaved = Vec::from_iter(self.state().unsaved.values().cloned());
        if unsaved.is_empty() || !flow.mode.get().uses_store() {
            return Ok(());
        }
        let store = store_of(flow);
        let saved =
            async { positions::advance(&store, &positions::read_merged(&store).await?, &unsaved).await };
        saved
            .await
            .inspect_err(|error| tracing::debug!(%error, "the consumer's position could not be stored"))?;
        self.state().unsaved.retain(|_, position| !unsaved.contains(position));
        Ok(())
    }
}

/// A position must be stored before the IDs below it expire.
pub(crate) fn save_interval(flow: &Flow) -> Duration {
    MAX_INTERVAL.min(flow.policy.rules().retention / 4)
}

pub(crate) fn store_of(flow: &Flow) -> TimedStore {
    TimedStore::new(flow.client.store.inner(), Arc::clone(&flow.clock), QUEUE_TIMEOUT)
}
