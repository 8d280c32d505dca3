//! Step 3 for a successful run: collects what is stored with the outcome, and finishes up once that is durable.
//!
//! Every entry point produces a [`Completion`]. It is either stored by the writer or committed with the handler's
//! transaction.

use std::sync::Arc;

use bytes::Bytes;
use scopeguard::ScopeGuard;

use crate::claim::Transition;
use crate::flow::disposition::{Settled, Unsettled};
use crate::flow::write::background::{self, Finished};
use crate::flow::write::commit::{CommitResult, Contents, commit};
use crate::flow::write::writer::{self, SingleWrite, WaitLimit};
use crate::flow::{Flow, Lease, Order, modes};
use crate::handler::{Commit, Context, Effect};
use crate::mode::Mode;
use crate::store::queue::{Entry, QueueChanges};

/// Finished work whose outcome is not durable yet.
pub(crate) struct Completion {
    pub(crate) lease: Lease,
    pub(crate) result: Option<Bytes>,
    tx: Option<Box<dyn Commit>>,
    /// The outbox messages of the run; never an empty list.
    outbox_entries: Option<Arc<[Entry]>>,
    context: Option<Context>,
}

impl Completion {
    pub(crate) fn new(mut lease: Lease, effect: Effect, mut context: Option<Context>) -> Self {
        lease.set_effect_possible(true);
        let result = effect.reply.0;
        let max = lease.claim().rules.max_result;
        if let Some(len) = result.as_ref().map(Bytes::len).filter(|len| *len > max && lease.is_claimed()) {
            let (key, position, attempt) = lease.log_fields();
            tracing::error!(%key, position, attempt, len, max, "the result is too large, so duplicates will not receive it: raise `max_result`");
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
            outbox_entries,
            context: context.take_if(Context::may_have_completion_tasks),
        }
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
        let Some(tx) = self.tx.take() else {
            return self.send_without_outcome(flow).await.map(|()| CommitResult::Committed);
        };
        let request = self.lease.request(self.transition(), None);
        let contents = Contents {
            first: &self.lease,
            completed: std::slice::from_ref(&request).into(),
            queue_changes: self.queue_changes().into_iter().collect(),
            unused: &[],
            next,
        };
        match commit(flow, tx, contents).await {
            // Someone else holds the claim by now, and nothing was written. Run again without a claim.
            Err(Unsettled::Refused(_)) if !self.lease.is_enforced() => {
                let is_rebuilding = self.lease.is_rebuilding;
                self.lease = Lease::unclaimed(
                    flow,
                    request.claim.key,
                    self.lease.held.position.clone(),
                    self.lease.mode,
                );
                self.lease.is_rebuilding = is_rebuilding;
                Ok(CommitResult::Conflict)
            }
            result => result,
        }
    }

    /// Call this once the outcome is durable. It unlocks the key and starts the `after_completion` tasks.
    pub(crate) fn finish(self, flow: &Flow) -> Settled {
        let mode = self.lease.mode;
        let result = self.result;
        self.outbox_entries.iter().for_each(|outbox_entries| notify_outbox(flow, outbox_entries));
        self.lease.share_outcome(result.as_ref());
        if self.lease.is_claimed() {
            flow.client.store.count_outcome(&flow.client.scope_label);
        }
        self.lease.held.complete_steps();
        drop(self.lease);
        finish_run(mode, result, self.context)
    }

    /// Settles an observed run before its outcome is written. Returns `None` under `Enforce`.
    pub(crate) fn finish_early(&mut self) -> Option<Settled> {
        (!self.lease.is_enforced())
            .then(|| finish_run(self.lease.mode, self.result.clone(), self.context.take()))
    }
}

fn notify_outbox(flow: &Flow, entries: &[Entry]) {
    flow.outbox.iter().for_each(|outbox| outbox.record_stored(entries));
}

/// Spawns the run's `after_completion` tasks, and returns how its delivery is settled.
fn finish_run(mode: Mode, result: Option<Bytes>, context: Option<Context>) -> Settled {
    context.iter().for_each(Context::spawn_completion_tasks);
    if mode.uses_store() { Settled::Ran { result } } else { Settled::Passed { result } }
}
