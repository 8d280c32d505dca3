//! The hooks through which the flow of a lane's head waits for the outcomes ahead of it.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use super::failure_streak::FailureStreak;
use crate::claim::Failing;
use crate::flow::claim::{Claimed, NoLease};
use crate::flow::{AttemptError, Caller, Lease};
use crate::message::delivery::Position;
use crate::mode::Mode;
use crate::worker::processing::pipeline::Pipeline;
use crate::worker::state::Shared;

/// Connects the flow of the head, which is at `position`, to the rest of its lane.
pub(super) struct LaneCaller<'a, 'b> {
    pub(super) shared: &'a Shared,
    pub(super) pipeline: &'a mut Pipeline<'b>,
    pub(super) streak: &'a mut FailureStreak,
    pub(super) mode: Mode,
    pub(super) position: &'a Position,
    /// Whether the attempt has delayed other keys of its partition.
    pub(super) delays_others: &'a AtomicBool,
    pub(super) later_claims: &'a mut [Claimed],
}

impl Caller for LaneCaller<'_, '_> {
    async fn cancelled(&mut self) {
        self.pipeline.write_until_failure().await;
    }

    fn next_lease(&mut self) -> Option<&mut Lease> {
        let needs_no_run = |claimed: &Claimed| {
            matches!(
                claimed,
                Err(NoLease::Completed(_) | NoLease::Failed(_) | NoLease::Duplicate(_) | NoLease::Skipped)
            )
        };
        let next = self.later_claims.iter_mut().find(|claimed| !needs_no_run(claimed))?;
        next.as_mut().ok()
    }

    async fn before_write(&mut self, failure: Option<&mut AttemptError>) -> bool {
        if !self.mode.is_enforced() {
            return true;
        }
        if matches!(failure, Some(AttemptError::Failed { .. } | AttemptError::Unavailable { .. }))
            && self.delays_others.load(Relaxed)
            && let Some(blocked) = &self.shared.blocked_partitions
        {
            blocked.record_failure(self.shared);
        }
        if let Some(AttemptError::Failed { failing: Failing::Retry { .. }, .. }) = failure {
            self.streak.record_failure(self.shared, self.position);
        }
        self.pipeline.drain_to(0).await
    }
}
