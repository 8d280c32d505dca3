//! Commits a transaction that was begun under provisional claims.

use crate::claim::SettleRequest;
use crate::flow::completion::{check_committed, count_conflict};
use crate::flow::disposition::Unsettled;
use crate::flow::{CommitResult, Flow, Lease, RunPermit};
use crate::handler::{Commit, Series};
use crate::store::single_write::{Begin, Finish, Finished};

/// Commits the transaction of one message, and offers the store to begin that of the `next` in the same round trip.
pub(in crate::flow) async fn one(
    flow: &Flow,
    tx: Box<dyn Commit>,
    (lease, series): (&Lease, &Series),
    completion: SettleRequest,
    next: Option<&mut Lease>,
    is_deferred: bool,
) -> Result<CommitResult, Unsettled> {
    let begins_ahead = flow.single_write.as_ref().is_some_and(|state| state.begins_ahead);
    // The next transaction holds a lock, so its handler must not have to wait for a permit.
    let next = next
        .filter(|next| begins_ahead && next.is_provisional())
        .and_then(|next| Some((next, RunPermit::try_shared()?)));
    let key = next.as_ref().map(|(next, _)| next.held.new_key());
    let (time_limit, may_defer) = (flow.policy.time_limit(), series.may_defer);
    let begin = key.is_some().then_some(Begin { keys: key.as_slice(), time_limit, may_defer, after: None });
    let finish =
        Finish { completed: std::slice::from_ref(&completion), unused: &[], is_deferred, next: begin };
    let result = many(flow, tx, lease, finish).await?;
    if result == CommitResult::Committed {
        series.handover().last_deferred = is_deferred.then_some(completion.claim);
        next.into_iter().for_each(|(next, permit)| next.permit = Some(permit));
    }
    Ok(result)
}

/// Commits `tx`. `first` is the lease of its first completion.
pub(in crate::flow) async fn many(
    flow: &Flow,
    tx: Box<dyn Commit>,
    first: &Lease,
    finish: Finish<'_>,
) -> Result<CommitResult, Unsettled> {
    let response = tokio::select! {
        biased;
        response = flow.client.call(tx.commit_outcomes(finish), flow.client.lease) => response,
        () = first.held.lost.raised() => return Err(Unsettled::OutcomeUnknown(None)),
    };
    match response {
        Ok(Finished::Committed(begun)) => {
            flow.single_write.iter().for_each(|state| state.commits.add(finish.completed.len() as u64));
            if let (Some(series), Some(Begin { keys: [next], .. })) = (first.held.series(), finish.next) {
                series.handover().begun = begun.map(|tx| (next.claim.token, tx));
            }
            Ok(CommitResult::Committed)
        }
        Ok(Finished::Conflict) => Ok(count_conflict(flow)),
        Err(error) => check_committed(flow, first.claim(), error).await,
    }
}
