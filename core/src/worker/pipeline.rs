//! Messages whose handlers are done, on their way through the writer. Each is settled once its outcome is durable.

use std::sync::{Arc, OnceLock};

use super::Shared;
use super::budget::{Cause, Hold};
use super::in_flight::InFlight;
use crate::claim::Refusal;
use crate::flow::background::{self, Finished};
use crate::flow::disposition::Unsettled;
use crate::flow::writer::{Entry, WaitLimit, Writer};
use crate::flow::{self, Completion, Lease, Order, Write};
use crate::message::id::DedupKey;
use crate::outcome::Outcome;
use crate::store::queue::Attached;

pub(super) struct Done {
    completion: Completion,
    /// `None` for one that is only observed, and settled already.
    item: Option<InFlight>,
    /// Repeats of it in its lane, and where they find its outcome.
    duplicates: Vec<(InFlight, Arc<OnceLock<Outcome>>)>,
}

impl Done {
    pub(super) const fn new(completion: Completion, item: Option<InFlight>) -> Self {
        Self { completion, item, duplicates: Vec::new() }
    }
}

impl Entry for Done {
    fn lease(&self) -> &Lease {
        &self.completion.lease
    }

    fn write(&self) -> Write {
        self.completion.verb().into()
    }

    fn attached(&self) -> Option<Attached> {
        self.completion.attached()
    }

    fn until(&self) -> WaitLimit<'_> {
        self.item.as_ref().map_or(WaitLimit::Stored, |item| WaitLimit::Stopped(item.cancellation()))
    }
}

impl From<Done> for Finished {
    fn from(done: Done) -> Self {
        Self::Completion(done.completion)
    }
}

/// Its async methods are cancel-safe. If the pipeline itself is dropped, its outcomes are stored in the background.
pub(super) struct Pipeline<'a> {
    shared: &'a Shared,
    writer: Writer<'a, Done>,
    order: Order,
    /// Refused or not known, in their order.
    failed: Vec<(Done, Unsettled)>,
    blocked_by: Option<Hold>,
}

impl<'a> Pipeline<'a> {
    pub(super) fn new(shared: &'a Shared, order: Order) -> Self {
        Self { shared, writer: Writer::new(&shared.flow, order), order, failed: Vec::new(), blocked_by: None }
    }

    pub(super) fn push(&mut self, done: Done) {
        // It must not pass the outcomes ahead of it, which are about to move to the background.
        if self.order == Order::Strict && self.failed.last().is_some_and(|(_, reason)| reason.is_undecided()) {
            return self.failed.push((done, Unsettled::OutcomeUnknown(None)));
        }
        self.writer.push(done);
    }

    /// `duplicate` is settled with its original. It comes back if that is not here.
    pub(super) fn push_duplicate(&mut self, duplicate: InFlight, outcome: Arc<OnceLock<Outcome>>) -> Option<InFlight> {
        let Some(original) = duplicate.message.key().and_then(|key| self.writer.entry_of(key)) else {
            return Some(duplicate);
        };
        original.duplicates.push((duplicate, outcome));
        None
    }

    /// How many are not decided yet.
    pub(super) fn len(&self) -> usize {
        self.writer.entries().len()
    }

    pub(super) fn holds(&self, key: &DedupKey) -> bool {
        self.writer.entries().iter().any(|done| done.lease().claim().key == *key)
    }

    pub(super) const fn is_broken(&self) -> bool {
        !self.failed.is_empty()
    }

    /// One call of the store.
    pub(super) async fn step(&mut self) {
        let mut freeing = None;
        let ended = |done: Done, result| match result {
            Ok(_) => {
                freeing.get_or_insert_with(|| self.shared.budget.freeing());
                let settled = done.completion.finish(&self.shared.flow);
                done.item.into_iter().for_each(|item| item.settle(&settled));
                for (duplicate, outcome) in done.duplicates {
                    let Some(outcome) = outcome.get().cloned() else { continue };
                    let settled = flow::settle_duplicate(&self.shared.flow, &duplicate.message, outcome);
                    duplicate.settle(&settled);
                }
            }
            Err(unsettled) => self.failed.push((done, unsettled)),
        };
        let error = self.writer.step(ended).await;
        self.blocked_by = error
            .map(|error| self.shared.budget.hold(Cause::Store).because(format!("the store failed: {error}")));
    }

    /// Stores until at most `max` are left. Whether none has failed.
    pub(super) async fn drain_to(&mut self, max: usize) -> bool {
        while self.len() > max {
            self.step().await;
        }
        !self.is_broken()
    }

    /// Stores, and ends only when one has failed: for doing something else meanwhile.
    pub(super) async fn broken(&mut self) {
        if self.drain_to(0).await {
            std::future::pending::<()>().await;
        }
    }

    /// Stores while another `call` is made: that could need a connection which the write under way has.
    pub(super) async fn during<T>(&mut self, call: impl Future<Output = T>) -> T {
        let mut call = std::pin::pin!(call);
        tokio::select! {
            biased;
            answer = &mut call => answer,
            _ = self.drain_to(0) => call.await,
        }
    }

    /// Takes out the deliveries whose outcomes were not stored.
    ///
    /// An outcome that the store has neither accepted nor refused moves to the background. The claims of the others are
    /// released. The store refuses that if it has the outcome after all, and the next claim then finds the outcome.
    pub(super) async fn take_failed(&mut self) -> Vec<(InFlight, Unsettled)> {
        let (mut undecided, mut leases, mut items) = (Vec::new(), Vec::new(), Vec::new());
        for (Done { completion, item, duplicates }, reason) in self.failed.drain(..) {
            if reason.is_undecided() {
                undecided.push(Finished::Completion(completion));
            } else if reason.leaves_claim() {
                leases.push(completion.lease);
            }
            items.extend(item.map(|item| (item, reason)));
            items.extend(duplicates.into_iter().map(|(duplicate, _)| (duplicate, Unsettled::Refused(Refusal::Behind))));
        }
        background::store(&self.shared.flow, self.order, undecided);
        Lease::release_all(leases).await;
        items
    }
}

impl Drop for Pipeline<'_> {
    fn drop(&mut self) {
        let undecided = self.failed.drain(..).filter(|(_, reason)| reason.is_undecided()).map(|(done, _)| done);
        let unstored = undecided.chain(self.writer.take_entries()).map(Finished::from);
        background::store(&self.shared.flow, self.order, unstored);
    }
}
