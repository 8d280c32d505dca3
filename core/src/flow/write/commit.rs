//! Commits the transaction of a message or a batch: the one place that chooses the store call and reads its response.
//!
//! A commit begins the next transaction only for a single message without middleware. A batch would wait for that
//! transaction's lock, and middleware could wait for its connection. That transaction belongs to the next message of the
//! lane, or else to the one whose turn it is to get a connection.
//!
//! Invariant: Ordering by key costs a busy single-write inbox no further round trip, except
//! where the store declines to begin the next transaction, as PostgreSQL's does once a second.
//! Tested by `commit_begins_the_transaction_of_the_message_that_waits_for_its_connection`.

use std::borrow::Cow;

use crate::claim::{Claim, Ended, EndedBy, SettleAnswer, SettleRequest, Transition};
use crate::error::{StoreError, StoreErrorKind};
use crate::flow::disposition::Unsettled;
use crate::flow::execution::start::may_begin_ahead;
use crate::flow::reports::ended_tx;
use crate::flow::{Flow, IsolationPermit, Lease};
use crate::handler::{Commit, HeldClaim, TxGuards};
use crate::names;
use crate::store::queue::{EntryLocation, QueueChanges, QueueName};
use crate::store::single_write::{Begin, Finish, Finished};
use crate::store::transactional::TxAnswer;
use crate::store::tx_capacity::TxSlot;

/// The result of a commit that did not fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CommitResult {
    Committed,
    /// Nothing was written, because the claim or data that the transaction had read has changed. The work must run again.
    Conflict,
}

/// What is committed together with the handlers' writes.
pub(in crate::flow) struct Contents<'a> {
    /// The lease of the first completion.
    pub(in crate::flow) first: &'a Lease,
    pub(in crate::flow) completed: Cow<'a, [SettleRequest]>,
    pub(in crate::flow) queue_changes: Vec<QueueChanges>,
    /// The claims of a batch that did not succeed.
    pub(in crate::flow) unused: &'a [&'a Claim],
    /// The next message of the lane. The commit may announce its start or begin its transaction, to save a round trip.
    pub(in crate::flow) next: Option<&'a mut Lease>,
}

/// Returns the error if the database refused the handler's writes, for example because of a deferred constraint.
/// Nothing was written in that case.
pub(in crate::flow) fn refusal(unsettled: &Unsettled) -> Option<&StoreError> {
    let Unsettled::OutcomeUnknown(error) = unsettled else { return None };
    error.as_ref().filter(|error| error.kind() == StoreErrorKind::Misuse)
}

/// Commits `tx` with `contents`, and reports the result in the metrics and in the spans of its runs.
pub(in crate::flow) async fn commit(
    flow: &Flow,
    mut tx: Box<dyn Commit>,
    contents: Contents<'_>,
) -> Result<CommitResult, Unsettled> {
    let TxGuards { slot, spans } = std::mem::take(tx.guards());
    let result = send(flow, tx, slot, contents).await;
    match &result {
        Ok(CommitResult::Committed) => {}
        Ok(CommitResult::Conflict) => count_conflict(flow),
        Err(unsettled) => {
            let error_type = if refusal(unsettled).is_some() { "commit_refused" } else { "store" };
            spans.iter().for_each(|span| flow.reports.spans.record_error(span, error_type));
        }
    }
    result
}

async fn send(
    flow: &Flow,
    mut tx: Box<dyn Commit>,
    mut slot: Option<TxSlot>,
    contents: Contents<'_>,
) -> Result<CommitResult, Unsettled> {
    let Contents { first, mut completed, mut queue_changes, unused, next } = contents;
    let finished = take_finished(first, &mut queue_changes);
    attach(flow, &mut *tx, queue_changes, first.is_provisional().then(|| first.claim())).await?;
    let has_claim = first.is_enforced() || first.remaining().is_some();
    // The next handler counts as started, or holds a lock, so it must not have to wait for a permit.
    let next = next
        .filter(|next| has_claim && may_start_ahead(flow, first, next, slot.as_ref()))
        .and_then(|next| Some((next, IsolationPermit::try_shared()?)));
    let ahead = next.as_ref().map(|(next, _)| &**next);
    let mut begun = None;
    let may_pass_on = has_claim && ahead.is_none() && first.is_provisional();
    let successor = slot
        .as_mut()
        .filter(|_| may_pass_on)
        .and_then(|slot| slot.choose_successor()?.downcast::<HeldClaim>().ok());
    let following = ahead.map(|next| &*next.held).or(successor.as_deref());
    let call = async {
        let is_committed = match &*completed {
            _ if !has_claim => tx.commit_alone().await?,
            completed if first.is_provisional() => {
                let key = following.map(HeldClaim::new_key);
                let keys = key.as_slice();
                let time_limit = flow.policy.time_limit();
                let next = key.is_some().then_some(Begin { keys, time_limit });
                match tx.commit_outcomes(Finish { completed, unused, next }).await? {
                    Finished::Committed(next_tx) => {
                        flow.tx
                            .single_write
                            .iter()
                            .for_each(|state| state.commits.add(completed.len() as u64));
                        begun = next_tx;
                        true
                    }
                    Finished::Conflict => false,
                }
            }
            // Every store has this call, and only this one says why an outcome was refused.
            [SettleRequest { claim, verb: Transition::Complete { result }, .. }]
                if ahead.is_none() && unused.is_empty() =>
            {
                match tx.commit(claim, result.clone(), finished).await? {
                    TxAnswer::Settled(SettleAnswer::Applied(_)) => true,
                    TxAnswer::Settled(SettleAnswer::Refused(refusal)) => return Ok(Err(refusal)),
                    TxAnswer::Conflict => false,
                }
            }
            _ => {
                let requests = match ahead.map(|next| next.request(Transition::Started, None)) {
                    Some(start) => completed.iter().cloned().chain([start]).collect(),
                    None => std::mem::take(&mut completed).into_owned(),
                };
                tx.commit_many(requests, finished).await?
            }
        };
        Ok::<_, StoreError>(Ok(is_committed))
    };
    // A transaction can be large, so its commit gets a whole lease as its timeout.
    let response = tokio::select! {
        biased;
        response = flow.client.call(call, flow.client.lease) => response,
        () = first.held.lost.raised(), if has_claim => return Err(Unsettled::OutcomeUnknown(None)),
    };
    let slot = slot.filter(|_| begun.is_some());
    match response {
        Ok(Ok(true)) => {}
        Ok(Ok(false)) => return Ok(CommitResult::Conflict),
        Ok(Err(refusal)) => return Err(flow.client.count_refusal(refusal)),
        Err(error) if has_claim && was_committed(flow, first.claim()).await => {
            ended_tx::check_failed_commit(flow, &completed, &error);
        }
        Err(error) => return Err(Unsettled::OutcomeUnknown(Some(error))),
    }
    drop(following.and_then(|held| held.replace_begun(begun)));
    if let Some((next, permit)) = next {
        (next.permit, next.tx_slot) = (Some(permit), slot.map(Box::new));
    } else if !slot.as_ref().is_some_and(TxSlot::has_successor) {
        // It has stopped waiting, and its lease may have ended already.
        drop(successor.and_then(|held| held.take_begun()));
    }
    Ok(CommitResult::Committed)
}

/// Takes the finished entries out of `all_changes`, if the commit of an ordinary claim can remove them. Outbox messages
/// need a call of their own anyway, which then takes all the queue's locks in one order.
fn take_finished(first: &Lease, all_changes: &mut Vec<QueueChanges>) -> Vec<(QueueName, EntryLocation)> {
    let has_messages = all_changes.iter().any(|queue_changes| !queue_changes.entries.is_empty());
    if has_messages || !first.is_enforced() || first.is_provisional() {
        return Vec::new();
    }
    all_changes.drain(..).filter_map(|queue_changes| queue_changes.done).collect()
}

fn may_start_ahead(flow: &Flow, first: &Lease, next: &Lease, slot: Option<&TxSlot>) -> bool {
    if first.is_provisional() {
        // The lane would keep its connection from the handlers that are waiting for one.
        may_begin_ahead(flow, next) && !slot.is_some_and(TxSlot::has_waiters)
    } else {
        next.must_announce() && next.runs_concurrently()
    }
}

/// Reads the record to find out whether a commit that reported an error was applied anyway.
pub(in crate::flow) async fn was_committed(flow: &Flow, claim: &Claim) -> bool {
    let ended = flow.client.get(&claim.key).await.map(|record| record?.ended);
    matches!(ended, Ok(Some(Ended { token, by: EndedBy::Complete, .. })) if token == claim.token)
}

pub(in crate::flow) fn count_conflict(flow: &Flow) {
    metrics::counter!(names::TX_CONFLICTS, "scope" => flow.client.scope_label.clone()).increment(1);
}

/// Adds queue changes to `tx`. An error is reported like a failed commit.
async fn attach(
    flow: &Flow,
    tx: &mut dyn Commit,
    mut all_changes: Vec<QueueChanges>,
    inserted: Option<&Claim>,
) -> Result<(), Unsettled> {
    if all_changes.len() > 1 {
        // A store may need a statement for each element, so all outbox messages are merged into one.
        let outbox_entries = all_changes
            .iter_mut()
            .flat_map(|queue_changes| std::mem::take(&mut queue_changes.entries).to_vec());
        let outbox_entries = QueueChanges::from(outbox_entries.collect::<Vec<_>>());
        all_changes.push(outbox_entries);
    }
    all_changes.retain(|queue_changes| !queue_changes.is_empty());
    if all_changes.is_empty() {
        return Ok(());
    }
    let attach = flow.client.call(tx.attach(all_changes, inserted), flow.client.lease);
    attach.await.map_err(|error| Unsettled::OutcomeUnknown(Some(error)))
}
