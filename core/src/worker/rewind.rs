//! Notices that the store of a log's consumer has lost writes, and has the consumer reread, stop or report.
//!
//! Each commit says where its partition may be reread from. If the store's server has changed, or a save is gone, the
//! partition continues at the store's position. A loss of more than ten to twenty minutes of work stops the consumer.
//! The rule is the same for a process that has survived the loss, and for a new one.
//!
//! PostgreSQL's log is linear, so every surviving state of the database has a position from which it is safe to
//! continue. That holds only because a save is accepted by no other server than the one on which the messages below it
//! were settled.
//!
//! `record` is what a commit carries, and `decision` applies the rule to it. `rounds` makes all calls to the store, in
//! the worker's task, and `reports` tells the operator. An adapter only polls, so that it never blocks:
//!
//! 1. At an assignment, it [tracks](Rewind::track) the partition, looks up the group's offset, and requests a
//!    [check](TrackedPartition::check). It dispatches nothing until the check has [passed](CheckProgress).
//! 2. It reports what it has [dispatched](TrackedPartition::observe_dispatch), also before each commit. Each commit
//!    carries a [record](TrackedPartition::prepare_commit), and some are [due](TrackedPartition::due_commit) on an idle
//!    partition.
//! 3. While the consumer [is draining](Rewind::is_draining), it dispatches nothing, and closes its assignments. When
//!    their deliveries have ended, it begins new epochs, [ends the drain](Rewind::end_drain), and checks each
//!    partition again.
//! 4. When it has joined its group, and all checks have passed, it [says so](Rewind::end_check).
//!
//! Invariant: After a failover to a standby that lags, every message is in the surviving database once and in order.
//! Tested by `three_replicas_survive_failovers_to_a_lagging_standby`.

mod decision;
mod partition;
mod record;
mod reports;
pub(super) mod rounds;
mod tracked;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::Duration;

use tokio::sync::Notify;

use self::partition::Partition;
pub use self::partition::{CheckProgress, GroupOffset};
pub use self::record::CommitRecord;
pub use self::tracked::TrackedPartition;
use super::deployment::start_check::keeps_records;
use crate::flow::rewind_state::RewindState;
use crate::process_state::server::ServerId;
use crate::worker::{Shared, Worker};

/// A worker's owned partitions.
#[derive(Debug, Default)]
pub(super) struct Partitions {
    /// It is empty unless the worker's adapter tracks partitions.
    store_kind: OnceLock<StoreKind>,
    table: Mutex<Table>,
    changed: Notify,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StoreKind {
    /// It has no failovers, so any loss is a restore, and its commits have the short form.
    Embedded,
    Server,
    /// It loses its last writes in an ordinary crash. Its positions are saved, but never compared.
    Volatile,
}

#[derive(Debug, Default)]
struct Table {
    by_id: BTreeMap<u64, Partition>,
    /// Rises with each new partition and each check.
    version: u64,
    /// The server of the last read.
    read_on: Option<ServerId>,
    next_save_at: Duration,
    reported: reports::Reported,
}

impl Partitions {
    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn store_kind(&self) -> StoreKind {
        self.store_kind.get().copied().unwrap_or(StoreKind::Volatile)
    }
}

impl Table {
    const fn next_version(&mut self) -> u64 {
        self.version += 1;
        self.version
    }
}

/// An adapter's handle. It does not keep the worker's store open. The default handle has no worker, and passes every
/// check.
#[derive(Clone, Debug, Default)]
pub struct Rewind {
    worker: Weak<Shared>,
}

impl Rewind {
    /// Creates the handle of a `worker` that has not started yet.
    #[must_use]
    pub fn new(worker: &Worker) -> Self {
        let shared = &worker.shared;
        let flow = &shared.flow;
        let store = &flow.client.store;
        if !keeps_records(&*store.inner()) {
            return Self::default();
        }
        let capabilities = store.capabilities();
        let kind = if !capabilities.durable && !store.local().syncs_late() {
            StoreKind::Volatile
        } else if capabilities.shared {
            StoreKind::Server
        } else {
            StoreKind::Embedded
        };
        shared.partitions.store_kind.get_or_init(|| kind);
        // Without a transaction, a failover loses none of the effects that a reread would repeat.
        let rereads = kind == StoreKind::Server && shared.handler.uses_transactions();
        let server = store.local().server().filter(|_| rereads);
        *flow.rewind_state() = RewindState::Checking { server };
        if server.is_some() {
            let worker = Arc::downgrade(shared);
            let describe = move || worker.upgrade().map(|shared| reports::describe_progress(&shared));
            store.local().record_rereading(flow.identifier.scope.as_str(), Box::new(describe));
        }
        Self { worker: Arc::downgrade(shared) }
    }

    /// Begins to track an assigned partition of `source`, until the result is dropped. `log` names its positions in
    /// the store.
    #[must_use]
    pub fn track(&self, source: &str, log: &str, partition: i32) -> TrackedPartition {
        let Some(shared) = self.worker.upgrade() else { return TrackedPartition::default() };
        let mut table = shared.partitions.table();
        table.by_id.retain(|_, old| !(old.is_released && old.number == partition && old.log == log));
        let id = table.next_version();
        table.by_id.insert(id, Partition::new(source, log, partition));
        TrackedPartition { worker: Arc::downgrade(&shared), id }
    }

    fn state(&self) -> Option<RewindState> {
        self.worker.upgrade().map(|shared| *shared.flow.rewind_state())
    }

    /// Returns whether the adapter must end the epochs of all its partitions.
    #[must_use]
    pub fn is_draining(&self) -> bool {
        matches!(self.state(), Some(RewindState::Draining { .. }))
    }

    /// Returns whether every handler that ran when the drain began has reached its time limit.
    #[must_use]
    pub fn is_drain_overdue(&self) -> bool {
        let Some(shared) = self.worker.upgrade() else { return true };
        let now = shared.flow.clock.monotonic();
        matches!(*shared.flow.rewind_state(), RewindState::Draining { deadline, .. } if now >= deadline)
    }

    /// Reports that no delivery from before the drain can be settled any more.
    pub fn end_drain(&self) {
        let Some(shared) = self.worker.upgrade() else { return };
        let mut table = shared.partitions.table();
        let mut state = shared.flow.rewind_state();
        if let RewindState::Draining { .. } = *state {
            table.by_id.retain(|_, partition| !partition.is_released);
            table.by_id.values_mut().for_each(Partition::end_epoch);
            *state = RewindState::Checking { server: shared.flow.client.store.local().server() };
        }
    }

    /// Reports that the broker has the offsets at which all assigned partitions continue. Until then, no job that
    /// follows the consumer starts.
    pub fn end_check(&self) {
        let Some(shared) = self.worker.upgrade() else { return };
        let mut state = shared.flow.rewind_state();
        if let RewindState::Checking { server } = *state {
            *state = RewindState::Steady { server, since: shared.flow.clock.monotonic() };
        }
    }

    /// Returns whether a position is about to be saved, after which another commit is due.
    #[must_use]
    pub fn is_saving(&self) -> bool {
        let Some(shared) = self.worker.upgrade() else { return false };
        let has_unsaved =
            shared.partitions.table().by_id.values().any(|partition| partition.unsaved().is_some());
        has_unsaved
            && shared.partitions.store_kind() != StoreKind::Volatile
            && rounds::may_call_store(&shared.flow)
    }
}
