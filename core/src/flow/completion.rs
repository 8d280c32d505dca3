//! Step 3, when the work is done: what is stored with its outcome, and what follows once that is durable.
//!
//! Every way in makes a [`Completion`]. The writer stores it, or it is committed with the handler's transaction.

use bytes::Bytes;

use super::disposition::{Settled, Unsettled};
use super::writer::{self, Until};
use super::{Flow, Lease, observe};
use crate::claim::{Ended, EndedBy, SettleAnswer, Verb};
use crate::handler::{Commit, Context, Effect};
use crate::mode::Mode;
use crate::names;
use crate::store::transactional::TxAnswer;

/// Work that is done, and not durable yet.
pub(crate) struct Completion {
    pub(crate) lease: Lease,
    pub(crate) result: Option<Bytes>,
    tx: Option<Box<dyn Commit>>,
    context: Option<Context>,
}

impl Completion {
    pub(crate) fn new(lease: Lease, effect: Effect, mut context: Option<Context>) -> Self {
        let (result, max) = (effect.reply.0, lease.claim().rules.max_result);
        if let Some(len) = result.as_ref().map(Bytes::len).filter(|len| *len > max && lease.is_claimed()) {
            let (key, position, attempt) = lease.names();
            tracing::error!(%key, position, attempt, len, max, "the result is too long and is not kept for repeats");
        }
        Self { lease, result, tx: effect.commit, context: context.take_if(Context::is_needed_later) }
    }

    pub(crate) const fn is_in_tx(&self) -> bool {
        self.tx.is_some()
    }

    /// Whether one without a transaction has to be written. Not so where the mode leaves the store out.
    pub(crate) fn needs_write(&self, flow: &Flow) -> bool {
        observe::needs_write(flow, &self.lease)
    }

    /// What the writer sends.
    pub(crate) fn verb(&self) -> Verb {
        Verb::Complete { result: self.result.clone() }
    }

    /// Stores it as a batch of one.
    pub(crate) async fn write(&mut self, flow: &Flow, until: Until<'_>) -> Result<(), Unsettled> {
        let verb = self.verb();
        writer::write_one(flow, &self.lease, verb, until).await.map(drop)
    }

    /// Commits the handler's transaction, with the outcome if there is a claim. `false` when the handler must run again.
    pub(crate) async fn commit(&mut self, flow: &Flow) -> Result<bool, Unsettled> {
        let (Some(tx), lease, client) = (self.tx.take(), &self.lease, &flow.client) else { return Ok(true) };
        let (claim, unknown) = (lease.claim(), |error| Unsettled::OutcomeUnknown(Some(error)));
        // Longer than other calls may take: it can hold much.
        let limit = client.lease;
        if !lease.is_enforced() && lease.left().is_none() {
            return client.call(tx.commit_alone(), limit).await.map_err(unknown);
        }
        let answer = tokio::select! {
            biased;
            answer = client.call(tx.commit(claim, self.result.clone()), limit) => answer,
            () = lease.held.lost.raised() => return Err(Unsettled::OutcomeUnknown(None)),
        };
        match answer {
            Ok(TxAnswer::Settled(SettleAnswer::Applied(_))) => Ok(true),
            Ok(TxAnswer::Settled(SettleAnswer::Refused(refusal))) => {
                let refused = client.refused(refusal);
                if lease.is_enforced() {
                    return Err(refused);
                }
                // The claim is another's by now. Nothing was written: once more, without it.
                self.lease =
                    Lease::unclaimed(flow, claim.key.clone(), lease.held.position.clone(), lease.mode);
                Ok(false)
            }
            Ok(TxAnswer::Conflict) => {
                metrics::counter!(names::TX_CONFLICTS, "scope" => client.scope_label.clone()).increment(1);
                Ok(false)
            }
            // Committed or not? The record says.
            Err(error) => match client.get(&claim.key).await.map(|record| record?.ended) {
                Ok(Some(Ended { token, by: EndedBy::Complete, .. })) if token == claim.token => Ok(true),
                _ => Err(unknown(error)),
            },
        }
    }

    /// It is durable: lets go of its key, and starts what was to follow.
    pub(crate) fn finish(self) -> Settled {
        let mode = self.lease.mode;
        drop(self.lease);
        settled(mode, self.result, self.context)
    }

    /// The same ahead of its write, where it is only observed.
    pub(crate) fn finish_early(&mut self) -> Option<Settled> {
        (!self.lease.is_enforced())
            .then(|| settled(self.lease.mode, self.result.clone(), self.context.take()))
    }
}

fn settled(mode: Mode, result: Option<Bytes>, context: Option<Context>) -> Settled {
    context.iter().for_each(Context::completed);
    if mode == Mode::Off { Settled::Passed { result } } else { Settled::Ran { result } }
}
