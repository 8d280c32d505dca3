//! The calls with which an adapter finds out that the store is behind its commits, and then stops or rereads.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::Deployment;
use crate::check::hazard::{Hazard, HazardKind};
use crate::flow::Flow;
use crate::flow::disposition::Unsettled;
use crate::flow::positions::StoredPositions;
use crate::health::IssueKind;
use crate::message::delivery::Position;
use crate::process_state::hazards::{CheckError, check_confirmed, until_checked};
use crate::process_state::server::ServerId;
use crate::worker::Worker;

impl Deployment {
    /// Creates the handle of a `worker` whose adapter names the saved positions in its commits, and rewinds for each
    /// [new server](Self::new_server).
    #[must_use]
    pub fn for_log(worker: &Worker) -> Self {
        let deployment = Self::new(worker);
        if let Some(shared) = deployment.recording_worker() {
            let flow = &shared.flow;
            // Any other handler would repeat effects that the failover has not lost.
            let server =
                flow.client.store.local().server().filter(|_| shared.handler.uses_only_transactions());
            flow.positions.track(flow, server);
            flow.failover.doubt_offsets();
            if let Some(server) = server {
                flow.failover.accept(server);
                flow.client.store.local().record_rereading(flow.identifier.scope.as_str());
            }
        }
        deployment
    }

    fn with_flow<T: Default>(&self, read: impl FnOnce(&Flow) -> T) -> T {
        self.worker.upgrade().map(|shared| read(&shared.flow)).unwrap_or_default()
    }

    /// Returns whether a message that is read again is recognized as a duplicate.
    #[must_use]
    pub fn is_enforced(&self) -> bool {
        self.with_flow(|flow| flow.mode.get().is_enforced())
    }

    /// Returns how long ago a message can have been committed, and still be sure to have its ID.
    #[must_use]
    pub fn max_reread_age(&self) -> Duration {
        self.with_flow(|flow| flow.policy.rules().retention / 2)
    }

    /// Returns the positions that a commit may name. It is another `Arc` after each save.
    #[must_use]
    pub fn saved_positions(&self) -> Option<Arc<StoredPositions>> {
        self.with_flow(|flow| flow.positions.saved(flow))
    }

    /// Returns whether the [saved positions](Self::saved_positions) are about to advance.
    #[must_use]
    pub fn is_saving_positions(&self) -> bool {
        self.with_flow(|flow| flow.positions.is_saving(flow))
    }

    /// Reads the scope's positions, and waits while the store is unavailable. Outside `Enforce`, there are none. Returns
    /// `None` if the store has failed permanently, which stops the worker.
    pub async fn read_positions(
        &self,
        is_behind: impl Fn(&StoredPositions) -> bool,
    ) -> Option<Arc<StoredPositions>> {
        let Some(shared) = self.recording_worker() else { return Some(Arc::default()) };
        let flow = &shared.flow;
        let read = || async {
            if !flow.mode.get().is_enforced() {
                return Ok(Arc::default());
            }
            let stored = flow.positions.read(flow).await?;
            if !is_behind(&stored) {
                return Ok(stored);
            }
            // A standby or a former primary is behind without any loss.
            shared.check_writes().await?;
            Ok(flow.positions.read(flow).await?)
        };
        let issue = shared.health.issue(IssueKind::StartCheck);
        let _clear = scopeguard::guard((), |()| issue.clear());
        let stored = until_checked(&*flow.clock, read, |reason| issue.fail_readiness(reason)).await;
        if let Err(CheckError::Store(error)) = &stored {
            shared.fail(Unsettled::Store(error.clone()));
        }
        stored.ok()
    }

    /// Stops the worker, because the `stored` positions lack the messages that `gaps` describes. Returns `false` if
    /// that loss is confirmed, and the consumer goes on.
    pub fn stop_at_loss(&self, stored: &StoredPositions, gaps: &str) -> bool {
        let Some(shared) = self.worker.upgrade() else { return true };
        let flow = &shared.flow;
        let scope = &flow.identifier.scope;
        let reset = flow.log.as_ref().map(|log| log.describe_reset(&current_positions(flow, stored)));
        let hazard = Hazard {
            kind: HazardKind::DataLoss,
            name: scope.to_string(),
            found: format!(
                "the store has lost messages that the scope \"{scope}\" has committed, as after a restore from a backup \
                 or a failover: {gaps}. Going on would skip them"
            ),
            repair: format!(
                "{}. Then start the consumers again. The replayed messages repeat their calls to other systems, and \
                 any other effect outside the store's transactions",
                reset.unwrap_or_default()
            ),
        };
        let Err(reason) = check_confirmed(flow.client.store.local(), &hazard, flow.clock.wall()) else {
            return false;
        };
        flow.failover.record_gap();
        shared.stop_before_harm(IssueKind::Stopped, reason);
        true
    }

    /// Returns the store's server, if messages are held back until the adapter has rewound for it.
    #[must_use]
    pub fn new_server(&self) -> Option<ServerId> {
        self.with_flow(|flow| flow.failover.new_server(flow))
    }

    /// Returns the server for which the adapter has last rewound, unless it never does.
    #[must_use]
    pub fn accepted_server(&self) -> Option<ServerId> {
        self.with_flow(|flow| flow.failover.accepted())
    }

    /// Returns whether this process has run messages on `server`.
    #[must_use]
    pub fn has_used_server(&self, server: ServerId) -> bool {
        self.with_flow(|flow| flow.failover.has_used(server))
    }

    /// Reports that no delivery from before the change to `server` can be settled any more.
    pub fn begin_rewind(&self, server: ServerId) {
        self.with_flow(|flow| {
            flow.positions.track(flow, Some(server));
            flow.failover.doubt_offsets();
        });
    }

    /// Lets messages run on `server`.
    pub fn end_rewind(&self, server: ServerId) {
        self.with_flow(|flow| flow.failover.accept(server));
    }

    /// Reports that the broker has the offsets at which the assigned partitions continue. Until then, no job that
    /// follows the consumer starts.
    pub fn confirm_offsets(&self) {
        self.with_flow(|flow| flow.failover.confirm_offsets(flow.clock.monotonic()));
    }
}

/// Returns the positions in the logs that the consumer reads now, including those that other replicas own.
fn current_positions(flow: &Flow, stored: &StoredPositions) -> Vec<Position> {
    let log_ids = flow.replay.log_ids();
    let mut logs = Vec::from_iter(stored.by_log.values());
    logs.retain(|merged| {
        let source = &merged.position.source;
        let is_read = flow.log.as_ref().is_some_and(|log| log.reads(source));
        is_read && log_ids.get(source).is_none_or(|id| *id == merged.position.log)
    });
    // Of several logs that have had one name, the latest counts.
    logs.sort_by_key(|merged| std::cmp::Reverse(merged.age));
    let by_source =
        BTreeMap::from_iter(logs.into_iter().map(|merged| (&merged.position.source, &merged.position)));
    by_source.into_values().flat_map(|position| position.partitions()).collect()
}
