//! Decides whether a message is in a crash loop.
//!
//! A store counts every crash, and could not take back its own decision to dead-letter. So claims ask for a higher
//! limit, and the policy's limit is applied here, where the message's steps can be read.
//!
//! Invariant: A crash does not count towards `max_crashes` if a new step has finished since the previous crash.
//! Tested by `only_crashes_without_a_new_step_count_towards_the_limit`.

use std::collections::BTreeSet;

use crate::claim::{Claim, Failing, Transition};
use crate::error::StoreError;
use crate::flow::disposition::Unsettled;
use crate::flow::write::writer::write_one;
use crate::flow::{Flow, Lease};
use crate::outcome::FailReason;
use crate::store::steps::StoredStep;

/// Each of these crashes needs a step of its own, and a message has at most this many steps.
const MAX_EXCUSED_CRASHES: u32 = 1000;

/// Returns the limit for a claim request, at which no progress could excuse the crashes.
pub(in crate::flow) fn store_limit(max_crashes: u32) -> u32 {
    max_crashes.saturating_add(MAX_EXCUSED_CRASHES)
}

/// Returns whether the crashes of `claim` have reached the policy's limit, if none of them is excused.
pub(in crate::flow) fn has_reached_limit(flow: &Flow, claim: &Claim) -> bool {
    let crashes = claim.counters.crashes;
    crashes > 0 && crashes >= flow.policy.rules().max_crashes
}

/// Returns whether the message has crashed often enough to need a [`check`]. Such a message runs in isolation, so it
/// is never part of a batch.
pub(crate) fn is_suspected(flow: &Flow, lease: &Lease) -> bool {
    has_reached_limit(flow, lease.claim()) && lease.is_enforced()
}

/// Fails the message permanently, unless its progress leaves it below the policy's limit. Returns whether it has failed,
/// in which case its dead letter is pending.
pub(crate) async fn check(flow: &Flow, lease: &mut Lease) -> Result<bool, Unsettled> {
    let claim = lease.claim();
    let steps = read_steps(flow, claim).await.map_err(Unsettled::Store)?;
    if counted_crashes(claim, &steps) < flow.policy.rules().max_crashes {
        return Ok(false);
    }
    write_one(flow, lease, Transition::Fail(Failing::ForGood(FailReason::CrashLoop))).await?;
    Ok(true)
}

async fn read_steps(flow: &Flow, claim: &Claim) -> Result<Vec<StoredStep>, StoreError> {
    let client = &flow.client;
    let Some(store) = client.store.steps() else { return Ok(Vec::new()) };
    match client.call(store.read_steps(&claim.key), client.call_timeout()).await {
        // No retry would cure this error, so the handler could not use its steps either.
        Err(error) if !error.is_retryable() && !error.is_fatal() => Ok(Vec::new()),
        steps => steps,
    }
}

fn counted_crashes(claim: &Claim, steps: &[StoredStep]) -> u32 {
    let crashes = claim.counters.crashes;
    // A redrive keeps the steps, and counts its crashes from zero.
    let own_steps = steps.iter().filter(|step| step.fence >= claim.generation);
    let excused: BTreeSet<u32> =
        own_steps.filter_map(StoredStep::excused_crash).filter(|number| *number <= crashes).collect();
    crashes.saturating_sub(u32::try_from(excused.len()).unwrap_or(u32::MAX))
}
