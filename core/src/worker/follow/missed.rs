//! Reports the dead letters of followed consumers that hold no key. No job waits for such a message, so a timer can fire
//! although the event that calls it off has arrived.
//!
//! Invariant: Jobs don't run without a dead letter unnoticed.
//! Tested by `health_says_that_jobs_run_without_a_dead_letter_that_holds_no_key`.

use std::convert::Infallible;
use std::time::Duration;

use super::Gate;
use crate::error::StoreError;
use crate::health::{HealthCell, IssueKind};
use crate::operator::Operator;
use crate::operator::queues::shell_word;

const INTERVAL: Duration = Duration::from_secs(10);

/// Runs until it is dropped.
pub(super) async fn report(gate: &Gate, health: &HealthCell) -> Infallible {
    let issue = health.issue(IssueKind::MissedMessages);
    let _clear = scopeguard::guard((), |()| issue.clear());
    let mut previous = vec![0; gate.samplers.len()];
    loop {
        gate.store.clock.sleep(INTERVAL).await;
        let current = match count(gate).await {
            Ok(counts) => counts,
            Err(error) => {
                tracing::debug!(%error, "the dead letters of followed consumers can't be counted");
                continue;
            }
        };
        // A new dead letter holds its key a moment later, so it must be found twice.
        let lasting = current.iter().zip(&previous).map(|(current, previous)| *current.min(previous));
        let missed = gate.samplers.iter().zip(lasting).filter(|(_, count)| *count > 0);
        let reasons = missed.map(|(sampler, count)| {
            let scope = shell_word(sampler.consumer.flow.identifier.scope.as_str());
            format!(
                "jobs of {} run without the messages of dead letters that hold no key, of which the consumer {:?} has \
                 {count}: check what those jobs have done, and then run `einmal redrive --scope {scope}` or `einmal \
                 archive --scope {scope}`",
                gate.queue, sampler.name
            )
        });
        let reasons = Vec::from_iter(reasons);
        issue.set_degraded((!reasons.is_empty()).then(|| reasons.join("; ")));
        previous = current;
    }
}

/// Returns the number for each consumer.
async fn count(gate: &Gate) -> Result<Vec<u64>, StoreError> {
    let operator = Operator::from_timed(gate.store.clone());
    let all = gate.store.all_counts().await?;
    let mut counts = Vec::new();
    for sampler in &gate.samplers {
        counts.push(operator.count_non_holders(&all, &sampler.consumer.flow.queue).await?);
    }
    Ok(counts)
}
