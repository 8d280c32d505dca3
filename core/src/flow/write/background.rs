//! Stores the outcomes of finished handlers whose delivery or caller is gone.
//!
//! Once a handler has finished, the process is responsible for its outcome. The write is retried here until the store
//! accepts or refuses it. The key stays locked in this process meanwhile, so a redelivery waits for the outcome
//! instead of running the handler again.
//!
//! Invariant: A finished outcome is retried until the store accepts or refuses it.
//! Tested by `rebalance_during_a_store_outage_runs_no_finished_handler_again`.

use std::sync::Arc;

use super::writer::{WaitLimit, Writer, WriterEntry};
use crate::claim::Transition;
use crate::flow::disposition::Unsettled;
use crate::flow::{Completion, Flow, Lease, Order, Write};
use crate::process_state::writes::InBacklog;
use crate::store::queue::QueueChanges;
use crate::task;

/// The write that a finished handler still needs.
pub(crate) enum Finished {
    Completion(Completion),
    /// The handler has rejected or parked the message, the dead letter has been published, or a release has failed.
    Failure(Lease, Transition),
}

/// An outcome that counts towards the backlog of unstored outcomes until it is dropped.
struct BacklogEntry {
    finished: Finished,
    backlog_share: InBacklog,
}

impl WriterEntry for BacklogEntry {
    fn lease(&self) -> &Lease {
        match &self.finished {
            Finished::Completion(completion) => &completion.lease,
            Finished::Failure(lease, _) => lease,
        }
    }

    fn write(&self) -> Write {
        match &self.finished {
            Finished::Completion(completion) => completion.transition().into(),
            Finished::Failure(_, transition) => transition.clone().into(),
        }
    }

    fn queue_changes(&self) -> Option<QueueChanges> {
        match &self.finished {
            Finished::Completion(completion) => completion.queue_changes(),
            Finished::Failure(lease, _) => lease.queue_changes(&self.write(), None),
        }
    }

    fn wait_limit(&self) -> WaitLimit<'_> {
        WaitLimit::Stored
    }
}

/// Stores `outcomes` in a task of their own, in the given order.
pub(crate) fn store(flow: &Arc<Flow>, order: Order, outcomes: impl IntoIterator<Item = Finished>) {
    let to_entry = |mut finished: Finished| {
        let (bytes, lease) = match &mut finished {
            Finished::Completion(completion) => (completion.size(), &mut completion.lease),
            Finished::Failure(lease, _) => (0, lease),
        };
        // A message that ran in isolation must not block every handler in the process for a whole outage.
        lease.permit = None;
        BacklogEntry { finished, backlog_share: flow.client.store.writes().add_to_backlog(bytes) }
    };
    let outcomes: Vec<_> = outcomes.into_iter().map(to_entry).collect();
    // There is no runtime if the caller's future is dropped outside of one.
    if let (false, Ok(runtime)) = (outcomes.is_empty(), tokio::runtime::Handle::try_current()) {
        task::spawn_on(&runtime, write_all(Arc::clone(flow), order, outcomes));
    }
}

async fn write_all(flow: Arc<Flow>, order: Order, outcomes: Vec<BacklogEntry>) {
    let mut writer = Writer::new(&flow, order);
    outcomes.into_iter().for_each(|outcome| writer.push(outcome));
    while !writer.entries().is_empty() {
        let mut to_release = Vec::new();
        let mut backlog_shares = Vec::new();
        writer
            .step(|outcome, result| {
                log_result(outcome.lease(), result.as_ref().err());
                backlog_shares.push(outcome.backlog_share);
                match (outcome.finished, result) {
                    (Finished::Completion(completion), Ok(_)) => drop(completion.finish(&flow)),
                    (Finished::Failure(_, Transition::DeadLettered | Transition::Release { .. }), Ok(_)) => {}
                    (_, Err(refused)) if !refused.leaves_claim() => {}
                    // After a rejection, the next delivery claims the key and publishes the dead letter.
                    (Finished::Completion(Completion { lease, .. }) | Finished::Failure(lease, _), _) => {
                        to_release.push(lease);
                    }
                }
            })
            .await;
        Lease::release_all(to_release).await;
    }
}

fn log_result(lease: &Lease, problem: Option<&Unsettled>) {
    let (key, position, attempt) = lease.log_fields();
    match problem {
        None => tracing::info!(%key, position, attempt, "the outcome was stored in the background"),
        Some(problem) => {
            tracing::error!(%key, position, attempt, %problem, "the outcome could not be stored")
        }
    }
}
