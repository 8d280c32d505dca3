//! The index of dead letters, which lets an operator count, group and find them without reading them.
//!
//! A dead letter never changes, and its number is never reused. The index is therefore only a cache of one small
//! summary per number, and does not say which dead letters exist. Every query gets the current numbers from the store,
//! and reads the dead letters that have no summary yet. Workers can add and remove dead letters in any
//! order, and a stale or missing index costs time but changes no result.
//!
//! - `segment` is the stored format of the summaries.
//! - `refresh` loads, extends and compacts the index of one queue.
//! - `view` is the result: the summaries of the dead letters that exist.
//! - `rows` reads rows by number.
//! - `walk` goes through a queue without loading its whole index.
//! - `upkeep` lets a worker build the index before an operator needs it.
//!
//! A count or a cursor could not replace the list of numbers. An entry keeps its number when it is dead-lettered, so a
//! row can appear anywhere while another is removed.
//!
//! Invariant: A stale or missing index of dead letters changes no result.
//! Tested by `stale_index_gives_the_same_results_as_a_scan`.

mod refresh;
mod rows;
mod segment;
mod upkeep;
mod view;
mod walk;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::OnceCell;

use self::refresh::{Cached, Refresh};
use super::{Operator, Progress};
use crate::error::{StoreError, StoreErrorKind};
use crate::process_state::server::PerServer;
use crate::store::queue::QueueName;
use crate::store::system_tables::{INDEX_PREFIX, archive_queue, index_queue, is_internal};

pub(super) use rows::NumberedRows;
pub(super) use segment::{Summary, hash, id_start_hash, message_hash};
pub(crate) use upkeep::Upkeep;
pub(super) use view::View;
pub(super) use walk::{Visited, Walk};

/// Returns whether a query inside or outside the archive covers `queue`.
pub(super) fn is_searched(queue: &QueueName, archived: bool) -> bool {
    if archived { *queue == archive_queue() } else { !is_internal(queue) }
}

/// The views that the queries of an [`Operator::snapshot`] share.
#[derive(Default)]
pub(super) struct Snapshot {
    queues: OnceCell<Vec<Arc<View>>>,
    archive: OnceCell<Vec<Arc<View>>>,
}

/// The state that the clones of an [`Operator`] share.
#[derive(Default)]
pub(super) struct Index {
    /// The lock is held during a refresh, so that concurrent queries do not index the same rows.
    queues: tokio::sync::Mutex<PerServer<BTreeMap<String, Cached>>>,
    /// Set once the store has refused a write. New segments then stay in memory.
    is_read_only: AtomicBool,
    progress: Mutex<Option<Progress>>,
}

impl Index {
    fn progress(&self) -> MutexGuard<'_, Option<Progress>> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn may_write(&self) -> bool {
        !self.is_read_only.load(Ordering::Relaxed)
    }

    /// Returns whether a write succeeded. A query never fails because its index can't be stored.
    fn check_write<T>(&self, result: Result<T, StoreError>) -> bool {
        let Err(error) = result else { return true };
        tracing::debug!(%error, "the index of dead letters could not be stored");
        self.is_read_only.fetch_or(error.kind() == StoreErrorKind::Misuse, Ordering::Relaxed);
        false
    }
}

impl Operator {
    /// Returns the progress of indexing, if this operator or a clone has begun it and not finished.
    ///
    /// Dead letters are indexed by the first query that needs them. A query that is dropped keeps what it has indexed,
    /// so a web page can give it a timeout, show this progress, and reload.
    #[must_use]
    pub fn indexing(&self) -> Option<Progress> {
        *self.index.progress()
    }

    /// Returns an operator that checks only once which dead letters exist, at its first query. Use it for the queries
    /// of one page or command: their counts then agree, and the check is most of a query's cost.
    #[must_use]
    pub fn snapshot(&self) -> Self {
        Self { snapshot: Some(Arc::default()), ..self.clone() }
    }

    /// Returns a view of the archive, or of each other queue that has dead letters.
    pub(super) async fn views(&self, archived: bool) -> Result<Vec<Arc<View>>, StoreError> {
        let snapshot = self.snapshot.clone().unwrap_or_default();
        let views = if archived { &snapshot.archive } else { &snapshot.queues };
        views.get_or_try_init(|| Box::pin(self.current_views(archived))).await.cloned()
    }

    async fn current_views(&self, archived: bool) -> Result<Vec<Arc<View>>, StoreError> {
        let mut queues = self.index.queues.lock().await;
        let mut all = self.store.all_counts().await?;
        let queues = queues.on(self.store.server());
        all.retain(|counts| counts.dead_letters() > 0);
        let needed: BTreeSet<_> = all.iter().map(|counts| index_queue(&counts.queue).to_string()).collect();
        queues.retain(|table, _| needed.contains(table));

        let mut views = Vec::new();
        for counts in &all {
            let queue = &counts.queue;
            let is_orphan = queue.as_str().starts_with(INDEX_PREFIX) && !needed.contains(queue.as_str());
            if is_orphan && self.index.may_write() {
                self.index.check_write(self.store.trim(queue.clone(), 0).await);
            }
            if is_searched(queue, archived) {
                let cached = queues.entry(index_queue(queue).to_string()).or_default();
                let view = Refresh::new(self, queue, &all, cached).into_view().await;
                views.push(Arc::new(view.inspect_err(|_| *self.index.progress() = None)?));
            }
        }
        *self.index.progress() = None;
        Ok(views)
    }
}
