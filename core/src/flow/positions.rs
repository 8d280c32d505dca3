//! Saves the positions that a consumer has committed in its logs, and tells its adapter which of them the store has.
//!
//! A position is saved after the outcomes below it, and on the same server. So a store that has the position has those
//! outcomes, and a store that lacks a position which was saved has lost writes.
//!
//! Invariant: A position that was observed before a failover is not saved on the new server.
//! Tested by `position_of_the_old_server_is_not_saved_on_the_new_one`.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;
use xxhash_rust::xxh3::xxh3_64;

use super::Flow;
use crate::clock::timeout;
use crate::error::{StoreError, StoreErrorKind};
use crate::process_state::SYNC_TIME;
use crate::process_state::server::{ServerId, on_server};
use crate::store::positions::{self, LogPosition, Merged, ReadLog};
use crate::store::timed::{QUEUE_TIMEOUT, TimedStore};

/// The time between two writes of a position that advances.
const INTERVAL: Duration = Duration::from_secs(10);
/// The same while the adapter closes, so that its last commit can name the last position.
const CLOSING_INTERVAL: Duration = Duration::from_millis(20);
/// How long the last write may delay a shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
/// Limits the size of a worker's report, because a pattern can match thousands of topics.
const MAX_REPORTED_LOGS: usize = 32;

/// The position of one partition in the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SavedPosition {
    /// Offsets are comparable only within one generation. Each scope and each embedded store has its own,
    /// because each knows only its part of a group's progress.
    pub generation: u64,
    /// The first offset that was never committed.
    pub offset: i64,
}

/// One read of a scope's positions in the logs that it reads whole.
#[derive(Debug, Default)]
pub struct StoredPositions {
    /// The server that has them, if the consumer rereads after a failover.
    pub server: Option<ServerId>,
    /// A hash of the scope and of an embedded store's ID.
    owner: u64,
    pub(crate) by_log: BTreeMap<String, Merged>,
}

impl StoredPositions {
    /// Returns the position in a partition of the log with this ID.
    #[must_use]
    pub fn get(&self, log: &str, partition: i32) -> Option<SavedPosition> {
        let position = &self.by_log.get(log)?.position;
        let generation = self.owner ^ u64::from(position.generation);
        Some(SavedPosition { generation, offset: *position.offsets.get(&partition)? })
    }

    /// Returns whether a position has gone back since the `earlier` read.
    fn is_behind(&self, earlier: &Self) -> bool {
        earlier.by_log.iter().any(|(log, earlier)| {
            self.by_log.get(log).is_some_and(|merged| merged.position.is_behind(&earlier.position))
        })
    }

    /// Returns the time from the last write of a position in `log` until this read.
    #[must_use]
    pub fn age(&self, log: &str) -> Duration {
        self.by_log.get(log).map_or(Duration::ZERO, |merged| merged.age)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Positions {
    state: Mutex<State>,
    has_unsaved: Notify,
    /// A partition's first save can't wait, because the commits before it don't tell the next owner where to reread.
    has_new_partition: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// The only server on which positions may be saved and read, if there is one.
    server: Option<ServerId>,
    unsaved: BTreeMap<positions::Key, LogPosition>,
    /// The logs and partitions for which a position has been observed on this server.
    observed: BTreeSet<(String, i32)>,
    /// The positions that survive a crash of the store. It is `None` unless the adapter names them in its commits.
    saved: Option<Arc<StoredPositions>>,
    /// The positions that a store with late syncs has on its disk at this time.
    syncing: Option<(Duration, Arc<StoredPositions>)>,
    /// The log in which this worker has last committed a position, for each topic or stream.
    read: BTreeMap<String, ReadLog>,
}

impl Positions {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Begins to track the [saved](Self::saved) positions on `server`, and forgets those of any earlier server.
    pub(crate) fn track(&self, flow: &Flow, server: Option<ServerId>) {
        let store = &flow.client.store;
        // Any other store loses its last writes in an ordinary crash.
        let is_reliable = store.capabilities().durable || store.local().syncs_late();
        let mut state = self.state();
        state.server = server;
        state.unsaved.clear();
        state.observed.clear();
        state.saved = is_reliable.then(Arc::default);
        state.syncing = None;
    }

    pub(crate) fn observe_commit(&self, position: LogPosition) {
        let mut state = self.state();
        let read = ReadLog { id: position.log.clone(), subjects: position.subjects.clone() };
        state.read.insert(position.source.clone(), read);
        for partition in position.offsets.keys() {
            if state.server.is_some() && state.observed.insert((position.log.clone(), *partition)) {
                self.has_new_partition.notify_one();
            }
        }
        let unsaved = state.unsaved.entry(position.key()).or_insert_with(|| position.clone());
        unsaved.offsets.extend(position.offsets);
        self.has_unsaved.notify_one();
    }

    /// Returns the logs in which this worker has committed a position.
    pub(crate) fn read_logs(&self) -> Vec<ReadLog> {
        self.state().read.values().take(MAX_REPORTED_LOGS).cloned().collect()
    }

    /// Returns the positions that the store had at the last save or read.
    pub(crate) fn saved(&self, flow: &Flow) -> Option<Arc<StoredPositions>> {
        let mut state = self.state();
        if let Some((_, synced)) = state.syncing.take_if(|(at, _)| flow.clock.monotonic() >= *at) {
            state.saved = Some(synced);
        }
        state.saved.clone()
    }

    /// Returns whether the [saved](Self::saved) positions are about to advance.
    pub(crate) fn is_saving(&self, flow: &Flow) -> bool {
        let state = self.state();
        state.saved.is_some() && !state.unsaved.is_empty() && flow.mode.get().uses_store()
    }

    /// Forgets how far the scope has come in `log`, whose offsets now belong to other messages.
    pub(crate) async fn reset(&self, flow: &Flow, log: &str) -> Result<(), StoreError> {
        self.state().unsaved.retain(|_, position| position.log != log);
        let scope = flow.identifier.scope.as_str();
        positions::reset(&store_of(flow), |position| position.scope == scope && position.log == log).await
    }

    pub(crate) async fn read(&self, flow: &Flow) -> Result<Arc<StoredPositions>, StoreError> {
        let (server, earlier) = {
            let state = self.state();
            (state.server, state.saved.clone())
        };
        let stored = Arc::new(on_server(server, read_stored(flow, server)).await?);
        let mut state = self.state();
        if server.is_some() && earlier.is_some_and(|earlier| stored.is_behind(&earlier)) {
            flow.failover.record_lost_position();
        } else if state.server == server && state.saved.is_some() {
            match flow.client.store.local().syncs_late() {
                true => state.syncing = Some((flow.clock.monotonic() + SYNC_TIME, Arc::clone(&stored))),
                false => state.saved = Some(Arc::clone(&stored)),
            }
        }
        Ok(stored)
    }

    pub(crate) async fn save_periodically(&self, flow: &Flow) -> Infallible {
        // The position must be stored before the IDs below it expire.
        self.save_every(flow, INTERVAL.min(flow.policy.rules().retention / 4)).await
    }

    pub(crate) async fn save_while_closing(&self, flow: &Flow) -> Infallible {
        self.has_unsaved.notify_one();
        self.save_every(flow, CLOSING_INTERVAL).await
    }

    /// Call this after the adapter's last commit.
    pub(crate) async fn save_at_shutdown(&self, flow: &Flow) {
        timeout(&*flow.clock, SHUTDOWN_TIMEOUT, self.save(flow)).await;
    }

    async fn save_every(&self, flow: &Flow, interval: Duration) -> Infallible {
        loop {
            self.has_unsaved.notified().await;
            if self.save(flow).await.is_err_and(|error| error.is_retryable()) {
                self.has_unsaved.notify_one();
            }
            timeout(&*flow.clock, interval, self.has_new_partition.notified()).await;
        }
    }

    async fn save(&self, flow: &Flow) -> Result<(), StoreError> {
        let (server, unsaved, is_tracked) = {
            let state = self.state();
            (state.server, Vec::from_iter(state.unsaved.values().cloned()), state.saved.is_some())
        };
        if unsaved.is_empty() || !flow.mode.get().uses_store() {
            return Ok(());
        }
        // A save would hide a loss for which the consumer has yet to rewind.
        if server.is_some() {
            self.read(flow).await?;
            if flow.failover.new_server(flow).is_some() {
                return Err(StoreError::new(StoreErrorKind::Unavailable, "the consumer is about to rewind"));
            }
        }
        let saved = on_server(server, positions::advance(&store_of(flow), &unsaved)).await;
        saved.inspect_err(|error| tracing::debug!(%error, "the consumer's position could not be stored"))?;
        if is_tracked {
            self.read(flow).await?;
        }
        self.state().unsaved.retain(|_, position| !unsaved.contains(position));
        Ok(())
    }
}

async fn read_stored(flow: &Flow, server: Option<ServerId>) -> Result<StoredPositions, StoreError> {
    let timed = store_of(flow);
    let store = if timed.capabilities().shared { 0 } else { xxh3_64(&timed.store_id(rand::random()).await?) };
    let owner = store ^ xxh3_64(flow.identifier.scope.as_str().as_bytes());
    let is_own = |Merged { position, .. }: &Merged| {
        position.scope == flow.identifier.scope.as_str() && position.subjects.is_empty()
    };
    let own = positions::read_merged(&timed).await?.into_values().filter(is_own);
    let by_log = own.map(|merged| (merged.position.log.clone(), merged)).collect();
    Ok(StoredPositions { server, owner, by_log })
}

pub(super) fn store_of(flow: &Flow) -> TimedStore {
    TimedStore::new(flow.client.store.inner(), Arc::clone(&flow.clock), QUEUE_TIMEOUT)
}
