//! Step 3 for a successful run: collects what is stored with the outcome, and finishes up once that is durable.
//!
//! Every entry point produces a [`Completion`]. It is either stored by the writer or committed with the handler's
//! transaction.

use std::sync::Arc;

use bytes::Bytes;
use scopeguard::ScopeGuard;

use super::background::{self, Finished};
use super::disposition::{Settled, Unsettled};
use super::writer::{self, SingleWrite, WaitLimit};
use super::{Flow, Lease, Order, RunPermit, modes, single_write};
use crate::claim::{Claim, Ended, EndedBy, SettleAnswer, SettleRequest, Transition};
use crate::error::StoreError;
use crate::handler::{Commit, Context, Effect};
use crate::mode::Mode;
use crate::names;
use crate::store::queue::{Entry, QueueChanges};
use crate::store::transactional::TxAnswer;

/// The result of a commit that did not fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CommitResult {
    Committed,
    /// Nothing was written, because the claim or data that the transaction had read has changed. The work must run again.
    Conflict,
}

impl From<bool> for CommitResult {
    fn from(is_committed: bool) -> Self {
        if is_committed { Self::Committed } else { Self::Conflict }
    }
}

/// Finished work whose outcome is not durable yet.
pub(crate) struct Completion {
    pub(crate) lease: Lease,
    pub(crate) result: Option<Bytes>,
    tx: Option<Box<dyn Commit>>,
    /// The outbox messages of the run; never an empty list.
    outbox_entries: Option<Arc<[Entry]>>,
    context: Option<Context>,
    /// Whether the commit does not wait for the disk, so that the writer has to confirm it.
    is_deferred: bool,
}

impl Completion {
    pub(crate) fn new(mut lease: Lease, effect: Effect, mut context: Option<Context>) -> Self {
        lease.set_effect_possible(true);
        let (result, max) = (effect.reply.0, lease.claim().rules.max_result);
        if let Some(len) = result.as_ref().map(Bytes::len).filter(|len| *len > max && lease.is_claimed()) {
            let (key, position, attempt) = lease.log_fields();
            tracing::error!(%key, position, attempt, len, max, "the result is too large, so duplicates will not receive it");
        }
        let outbox_entries = context
            .as_ref()
            .and_then(Context::close)
            .or(effect.sender)
            .and_then(|sender| sender.take_entries());
        Self {
            lease,
            result,
            tx: effect.commit,
            is_deferred: false,
            outbox_entries,
            context: context.take_if(Context::may_have_completion_tasks),
        }
    }

    /// Defers the commit if that is possible and the caller `is_willing`, and returns whether it did. A transaction that
    /// sends messages is never deferred, because a relay could publish what a crash then undoes.
    pub(super) fn try_defer(&mut self, is_willing: impl FnOnce() -> bool) -> bool {
        let may_defer = self.lease.held.series().is_some_and(|series| series.may_defer);
        self.is_deferred = may_defer && self.is_in_tx() && !self.has_outbox_entries() && is_willing();
        self.is_deferred
    }

    pub(crate) const fn is_in_tx(&self) -> bool {
        self.tx.is_some()
    }

    /// Outside `Enforce`, stores the outbox messages in a write of their own, because the outcome may never be stored
    /// in those modes. Messages that belong to a transaction are committed with it instead.
    pub(crate) async fn send_without_outcome(&mut self, flow: &Flow) -> Result<(), Unsettled> {
        let Some(outbox_entries) =
            self.outbox_entries.take_if(|_| self.tx.is_none() && !self.lease.is_enforced())
        else {
            return Ok(());
        };
        let push = async {
            flow.client
                .store
                .queue()
                .ok_or_else(crate::store::no_queue_error)?
                .push(outbox_entries.to_vec())
                .await
        };
        Box::pin(flow.client.call(push, flow.client.call_timeout())).await.map_err(Unsettled::Store)?;
        notify_outbox(flow, &outbox_entries);
        Ok(())
    }

    pub(crate) const fn has_outbox_entries(&self) -> bool {
        self.outbox_entries.is_some()
    }

    /// Returns the size of the result and the outbox messages, in bytes.
    pub(crate) fn size(&self) -> usize {
        self.result.as_ref().map_or(0, Bytes::len)
            + self.queue_changes().map_or(0, |queue_changes| queue_changes.bytes())
    }

    /// Returns the queue changes that are written with the outcome.
    pub(crate) fn queue_changes(&self) -> Option<QueueChanges> {
        self.lease.queue_changes(&Transition::Complete { result: None }.into(), self.outbox_entries.as_ref())
    }

    /// Returns whether a completion without a transaction has to be written to the store. That is not so for a run
    /// without a claim, or while the mode bypasses the store.
    pub(crate) fn needs_write(&self, flow: &Flow) -> bool {
        modes::needs_write(flow, &self.lease)
    }

    /// Returns the transition that the writer sends.
    pub(crate) fn transition(&self) -> Transition {
        Transition::Complete { result: self.result.clone() }
    }

    /// Stores this completion by itself. If the caller stops waiting or is dropped first, it is stored in the
    /// background.
    pub(crate) async fn write(
        self,
        flow: &Arc<Flow>,
        wait_limit: WaitLimit<'_>,
    ) -> Result<Settled, Unsettled> {
        let this =
            scopeguard::guard(self, |this| background::store(flow, Order::Any, [Finished::Completion(this)]));
        let single = SingleWrite {
            lease: &this.lease,
            write: this.transition().into(),
            outbox_entries: this.outbox_entries.as_ref(),
            wait_limit,
        };
        match writer::write(flow, single).await {
            Ok(_) => Ok(ScopeGuard::into_inner(this).finish(flow)),
            Err(undecided) if undecided.is_undecided() => Err(undecided),
            Err(refused) => {
                let lease = ScopeGuard::into_inner(this).lease;
                if refused.leaves_claim() {
                    lease.release().await;
                }
                Err(refused)
            }
        }
    }

    /// Commits the handler's transaction, together with the outcome if there is a claim.
    ///
    /// The same commit can announce the start of the `next` handler in the lane, which saves that handler a commit of
    /// its own.
    pub(crate) async fn commit(
        &mut self,
        flow: &Flow,
        next: Option<&mut Lease>,
    ) -> Result<CommitResult, Unsettled> {
        let Some(mut tx) = self.tx.take() else {
            return self.send_without_outcome(flow).await.map(|()| CommitResult::Committed);
        };
        attach(flow, &mut *tx, self.queue_changes().into_iter().collect()).await?;
        let (lease, client) = (&self.lease, &flow.client);
        if let Some(series) = lease.held.series() {
            let completion = lease.request(self.transition(), None);
            return single_write::commit::one(flow, tx, (lease, series), completion, next, self.is_deferred)
                .await;
        }
        let (claim, unknown) = (lease.claim(), |error| Unsettled::OutcomeUnknown(Some(error)));
        // A transaction can be large, so its commit gets a whole lease as its timeout.
        let limit = client.lease;
        if !lease.is_enforced() && lease.remaining().is_none() {
            return client.call(tx.commit_alone(), limit).await.map(CommitResult::from).map_err(unknown);
        }
        if let Some(next) = next.filter(|next| next.must_announce() && next.runs_concurrently())
            && let Some(permit) = RunPermit::try_shared()
        {
            let requests =
                vec![lease.request(self.transition(), None), next.request(Transition::Started, None)];
            let result = commit_many(flow, tx, lease, requests).await?;
            next.permit = (result == CommitResult::Committed).then_some(permit);
            return Ok(result);
        }
        let request = lease.request(self.transition(), None);
        let response = tokio::select! {
            biased;
            response = client.call(tx.commit(&request.claim, self.result.clone()), limit) => response,
            () = lease.held.lost.raised() => return Err(Unsettled::OutcomeUnknown(None)),
        };
        match response {
            Ok(TxAnswer::Settled(SettleAnswer::Applied(_))) => Ok(CommitResult::Committed),
            Ok(TxAnswer::Settled(SettleAnswer::Refused(refusal))) => {
                let refused = client.count_refusal(refusal);
                if lease.is_enforced() {
                    return Err(refused);
                }
                // Someone else holds the claim by now, and nothing was written. Run again without a claim.
                self.lease =
                    Lease::unclaimed(flow, claim.key.clone(), lease.held.position.clone(), lease.mode);
                Ok(CommitResult::Conflict)
            }
            Ok(TxAnswer::Conflict) => Ok(count_conflict(flow)),
            Err(error) => check_committed(flow, claim, error).await,
        }
    }

    /// Call this once the outcome is durable. It unlocks the key and starts the `after_completion` tasks.
    pub(crate) fn finish(self, flow: &Flow) -> Settled {
        let (mode, result) = (self.lease.mode, self.result);
        self.outbox_entries.iter().for_each(|outbox_entries| notify_outbox(flow, outbox_entries));
        self.lease.share_outcome(result.as_ref());
        drop(self.lease);
        finish_run(mode, result, self.context)
    }

    /// Settles an observed run before its outcome is written. Returns `None` under `Enforce`.
    pub(crate) fn finish_early(&mut self) -> Option<Settled> {
        (!self.lease.is_enforced())
            .then(|| finish_run(self.lease.mode, self.result.clone(), self.context.take()))
    }
}

/// Adds queue changes to `tx`. An error is reported like a failed commit.
pub(super) async fn attach(
    flow: &Flow,
    tx: &mut dyn Commit,
    mut all_changes: Vec<QueueChanges>,
) -> Result<(), Unsettled> {
    if all_changes.len() > 1 {
        // Each call can cost a statement, so all outbox messages are merged into one call. Only the removals of queue
        // entries need a call each.
        let outbox_entries = all_changes
            .iter_mut()
            .flat_map(|queue_changes| std::mem::take(&mut queue_changes.entries).to_vec());
        let outbox_entries = QueueChanges::from(outbox_entries.collect::<Vec<_>>());
        all_changes.push(outbox_entries);
    }
    for queue_changes in all_changes.into_iter().filter(|queue_changes| !queue_changes.is_empty()) {
        let attach = flow.client.call(tx.attach(queue_changes), flow.client.lease);
        attach.await.map_err(|error| Unsettled::OutcomeUnknown(Some(error)))?;
    }
    Ok(())
}

/// Commits `tx` with `requests`, the first of which completes the lease `first`.
pub(super) async fn commit_many(
    flow: &Flow,
    tx: Box<dyn Commit>,
    first: &Lease,
    requests: Vec<SettleRequest>,
) -> Result<CommitResult, Unsettled> {
    let response = tokio::select! {
        biased;
        response = flow.client.call(tx.commit_many(requests), flow.client.lease) => response,
        () = first.held.lost.raised() => return Err(Unsettled::OutcomeUnknown(None)),
    };
    match response {
        Ok(true) => Ok(CommitResult::Committed),
        Ok(false) => Ok(count_conflict(flow)),
        Err(error) => check_committed(flow, first.claim(), error).await,
    }
}

fn notify_outbox(flow: &Flow, entries: &[Entry]) {
    flow.outbox.iter().for_each(|outbox| outbox.record_stored(entries));
}

/// Counts a transaction conflict in the metrics, and returns [`CommitResult::Conflict`].
pub(super) fn count_conflict(flow: &Flow) -> CommitResult {
    metrics::counter!(names::TX_CONFLICTS, "scope" => flow.client.scope_label.clone()).increment(1);
    CommitResult::Conflict
}

/// Reads the record to find out whether a commit that reported `error` was applied anyway.
pub(super) async fn check_committed(
    flow: &Flow,
    claim: &Claim,
    error: StoreError,
) -> Result<CommitResult, Unsettled> {
    match flow.client.get(&claim.key).await.map(|record| record?.ended) {
        Ok(Some(Ended { token, by: EndedBy::Complete, .. })) if token == claim.token => {
            Ok(CommitResult::Committed)
        }
        _ => Err(Unsettled::OutcomeUnknown(Some(error))),
    }
}

/// Spawns the run's `after_completion` tasks, and returns how its delivery is settled.
fn finish_run(mode: Mode, result: Option<Bytes>, context: Option<Context>) -> Settled {
    context.iter().for_each(Context::spawn_completion_tasks);
    if mode.uses_store() { Settled::Ran { result } } else { Settled::Passed { result } }
}
