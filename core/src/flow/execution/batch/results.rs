//! Leaves the results of a batch in the leases of its messages, and commits its transaction.

use std::sync::Arc;

use super::{BatchMember, BatchRole, CONFLICT, Ran, has_succeeded, outage, take_completion};
use crate::flow::claim::{Claimed, NoLease};
use crate::flow::disposition::Unsettled;
use crate::flow::execution::attempt::{classify_failure, unless_stopped};
use crate::flow::outcome::end::AttemptEnd;
use crate::flow::write::commit::{self, Contents};
use crate::flow::{AttemptError, CommitResult, Completion, Flow};
use crate::handler::{Commit, Effects};
use crate::unwind::drop_caught;

/// Leaves each result in its lease, and commits the transaction if there is one. An error is the reason why the batch
/// failed as a whole.
pub(super) async fn record_results(
    flow: &Arc<Flow>,
    batch: &mut [&mut BatchMember<'_>],
    ran: Ran,
) -> Result<(), String> {
    let Ran { effects: Effects { results, tx, is_rolled_back, .. }, contexts, spans } = ran;
    for (((member, result), context), span) in batch.iter_mut().zip(results).zip(contexts).zip(spans) {
        let Ok(lease) = member.claimed else { continue };
        lease.admission.spend();
        if let Err(failure) = &result {
            flow.reports.spans.record_failure(&span, failure);
        }
        if is_rolled_back || result.is_err() {
            context.abort();
        }
        lease.batch_role = match result {
            Ok(_) if is_rolled_back => continue,
            // It may have failed only because another message's statement aborted the transaction.
            Err(failure) if is_rolled_back => {
                drop_caught(failure);
                BatchRole::Single
            }
            Ok(reply) => {
                lease.set_effect_possible(true);
                BatchRole::Ran(Box::new(Ok((reply, context))))
            }
            Err(failure) => {
                let attempt_error = span.in_scope(|| classify_failure(flow, lease, failure));
                // In a shared transaction, the failure counts only if the other messages' writes are committed.
                if tx.is_none() {
                    lease.retain_rejection(flow, &attempt_error);
                }
                BatchRole::Ran(Box::new(Err(unless_stopped(attempt_error, lease, member.stop))))
            }
        };
    }
    if let Some(tx) = tx {
        commit(flow, batch, tx).await?;
    }
    outage::record_results(flow, batch);
    batch.iter_mut().for_each(|member| record_end(flow, member.claimed));
    Ok(())
}

/// Records the result that the batch has left in `claimed`, if there is one.
fn record_end(flow: &Flow, claimed: &mut Claimed) {
    match claimed {
        Ok(lease) => {
            let mut batch_role = std::mem::take(&mut lease.batch_role);
            if let BatchRole::Ran(ran) = &mut batch_role {
                match &mut **ran {
                    Ok(_) => AttemptEnd::Succeeded.record(flow),
                    Err(attempt_error) => AttemptEnd::Failed(lease, attempt_error).record(flow),
                }
            }
            lease.batch_role = batch_role;
        }
        Err(NoLease::SettledByBatch(_)) => AttemptEnd::Succeeded.record(flow),
        Err(_) => {}
    }
}

/// Commits the batch's transaction together with the outcomes of its successful messages.
async fn commit(flow: &Flow, batch: &mut [&mut BatchMember<'_>], tx: Box<dyn Commit>) -> Result<(), String> {
    let leases = batch.iter().filter_map(|member| member.claimed.as_ref().ok());
    let unused: Vec<_> =
        leases.filter(|lease| !has_succeeded(lease)).map(|lease| Arc::clone(&lease.held)).collect();
    let mut completions = Vec::with_capacity(batch.len());
    completions
        .extend(batch.iter_mut().filter_map(|member| Some((take_completion(member.claimed)?, member))));
    let requests: Vec<_> = completions
        .iter()
        .map(|(completion, _)| completion.lease.request(completion.transition(), None))
        .collect();
    let queue_changes: Vec<_> =
        completions.iter().filter_map(|(completion, _)| completion.queue_changes()).collect();
    let Some((Completion { lease: first, .. }, _)) = completions.first_mut() else { return Ok(()) };
    let unused: Vec<_> = unused.iter().map(|held| &held.claim).collect();
    let contents = Contents { first, completed: requests.into(), queue_changes, unused: &unused, next: None };
    let committed = commit::commit(flow, tx, contents).await;
    let is_refused = committed.as_ref().is_err_and(|unsettled| commit::refusal(unsettled).is_some());
    for (mut completion, member) in completions {
        completion.lease.set_effect_possible(committed.is_err() && !is_refused);
        *member.claimed = match committed {
            Ok(CommitResult::Committed) => Err(NoLease::SettledByBatch(completion.finish(flow))),
            _ => Ok(completion.lease),
        };
    }
    let error = match committed {
        Ok(CommitResult::Committed) => return Ok(()),
        Ok(CommitResult::Conflict) => {
            return Err(CONFLICT.to_owned());
        }
        Err(Unsettled::OutcomeUnknown(error)) => error,
        Err(_) => None,
    };
    if let Some(refusal) = error.as_ref().filter(|_| is_refused) {
        return Err(refusal.to_string());
    }
    // The outcome is unknown for the failed messages too, because the others' writes may have caused their failures.
    let unknown = || AttemptError::Stopped(Unsettled::OutcomeUnknown(error.clone()));
    batch.iter_mut().for_each(|member| member.set_role(BatchRole::Ran(Box::new(Err(unknown())))));
    Ok(())
}
