//! Passes finished messages to the writer, and settles each one once its outcome is durable.

use std::sync::{Arc, OnceLock};

use crate::claim::Refusal;
use crate::flow::disposition::Unsettled;
use crate::flow::write::background::{self, Finished};
use crate::flow::write::writer::{WaitLimit, Writer, WriterEntry};
use crate::flow::{Completion, Lease, Order, Write};
use crate::health::IssueText;
use crate::message::id::DedupKey;
use crate::outcome::Outcome;
use crate::store::queue::QueueChanges;
use crate::worker::exit::Settlement;
use crate::worker::state::Shared;
use crate::worker::state::budget::{BlockCause, Hold};
use crate::worker::state::in_flight::InFlight;

/// The outcome of a successful run that waits to be stored, with the deliveries to settle afterwards.
pub(in crate::worker) struct PendingOutcome {
    completion: Completion,
    /// `None` for an observed message, which is settled already.
    item: Option<InFlight>,
    /// Its duplicates in the same lane, each with the cell that receives the outcome.
    duplicates: Vec<(InFlight, Arc<OnceLock<Outcome>>)>,
}

impl PendingOutcome {
    pub(in crate::worker) const fn new(completion: Completion, item: Option<InFlight>) -> Self {
        Self { completion, item, duplicates: Vec::new() }
    }
}

impl WriterEntry for PendingOutcome {
    fn lease(&self) -> &Lease {
        &self.completion.lease
    }

    fn write(&self) -> Write {
        self.completion.transition().into()
    }

    fn queue_changes(&self) -> Option<QueueChanges> {
        self.completion.queue_changes()
    }

    fn wait_limit(&self) -> WaitLimit<'_> {
        self.item.as_ref().map_or(WaitLimit::Stored, |item| WaitLimit::Stopped(item.cancellation()))
    }
}

impl From<PendingOutcome> for Finished {
    fn from(pending: PendingOutcome) -> Self {
        Self::Completion(pending.completion)
    }
}

/// The outcomes in flight to the store. Its async methods are cancel-safe. If the pipeline is dropped, its outcomes
/// are stored in the background.
pub(in crate::worker) struct Pipeline<'a> {
    shared: &'a Shared,
    writer: Writer<'a, PendingOutcome>,
    order: Order,
    /// The outcomes that were refused or whose result is unknown, in order.
    failed: Vec<(PendingOutcome, Unsettled)>,
    /// Applies backpressure and reports a health issue while the store is failing.
    blocked_by: Option<Hold>,
}

impl<'a> Pipeline<'a> {
    pub(in crate::worker) fn new(shared: &'a Shared, order: Order) -> Self {
        Self { shared, writer: Writer::new(&shared.flow, order), order, failed: Vec::new(), blocked_by: None }
    }

    pub(in crate::worker) fn push(&mut self, pending: PendingOutcome) {
        // The outcome must not overtake the failed ones ahead of it, which are about to move to the background.
        if self.order == Order::Strict && self.failed.last().is_some_and(|(_, reason)| reason.is_undecided())
        {
            return self.failed.push((pending, Unsettled::OutcomeUnknown(None)));
        }
        self.writer.push(pending);
    }

    /// Arranges for `duplicate` to be settled with its original. Returns it if the original is not in the pipeline.
    pub(in crate::worker) fn push_duplicate(
        &mut self,
        duplicate: InFlight,
        outcome: Arc<OnceLock<Outcome>>,
    ) -> Option<InFlight> {
        let Some(original) = duplicate.message.dedup_key().and_then(|key| self.writer.entry_for_key(key))
        else {
            return Some(duplicate);
        };
        original.duplicates.push((duplicate, outcome));
        None
    }

    /// Returns the number of undecided outcomes.
    pub(in crate::worker) fn len(&self) -> usize {
        self.writer.entries().len()
    }

    pub(in crate::worker) fn contains_key(&self, key: &DedupKey) -> bool {
        self.writer.entries().iter().any(|pending| pending.lease().claim().key == *key)
    }

    pub(in crate::worker) const fn has_failed_write(&self) -> bool {
        !self.failed.is_empty()
    }

    /// Makes one call to the store.
    pub(in crate::worker) async fn step(&mut self) {
        let mut freeing = None;
        let on_decided = |pending: PendingOutcome, result| match result {
            Ok(_) => {
                freeing.get_or_insert_with(|| self.shared.budget.freeing());
                let settlement = Settlement::written(&self.shared.flow, pending.completion);
                if let Some(item) = pending.item {
                    item.settle(settlement);
                }
                for (duplicate, outcome) in pending.duplicates {
                    let Some((message, outcome)) = duplicate.loaded().zip(outcome.get()) else { continue };
                    let settlement = Settlement::duplicate(&self.shared.flow, message, outcome.clone());
                    duplicate.settle(settlement);
                }
            }
            Err(unsettled) => self.failed.push((pending, unsettled)),
        };
        let error = self.writer.step(on_decided).await;
        self.blocked_by = error.map(|error| {
            self.shared
                .budget
                .hold(BlockCause::Store)
                .with_reason(IssueText::from("the store failed: ").then(&error))
        });
    }

    /// Writes until at most `max` outcomes are left. Returns `false` if a write has failed.
    pub(in crate::worker) async fn drain_to(&mut self, max: usize) -> bool {
        while self.len() > max {
            self.step().await;
        }
        !self.has_failed_write()
    }

    /// Keeps writing, and completes only if a write fails. Use it in `select!` alongside other work.
    pub(in crate::worker) async fn write_until_failure(&mut self) {
        if self.drain_to(0).await {
            std::future::pending::<()>().await;
        }
    }

    /// Keeps writing while `call` runs, because `call` may need the connection that the current write holds.
    pub(in crate::worker) async fn write_during<T>(&mut self, call: impl Future<Output = T>) -> T {
        let mut call = std::pin::pin!(call);
        tokio::select! {
            biased;
            output = &mut call => output,
            _ = self.drain_to(0) => call.await,
        }
    }

    /// Takes out the deliveries whose outcomes were not stored.
    ///
    /// An outcome that the store has neither accepted nor refused moves to the background. The claims of the others
    /// are released. If the store has the outcome after all, it refuses the release, and the next claim finds the
    /// outcome.
    pub(in crate::worker) async fn take_failed(&mut self) -> Vec<(InFlight, Unsettled)> {
        let mut undecided = Vec::new();
        let mut leases = Vec::new();
        let mut items = Vec::new();
        for (PendingOutcome { completion, item, duplicates }, reason) in self.failed.drain(..) {
            if reason.is_undecided() {
                undecided.push(Finished::Completion(completion));
            } else if reason.leaves_claim() {
                leases.push(completion.lease);
            }
            item.iter().for_each(|item| item.record_unsettled(&reason));
            items.extend(item.map(|item| (item, reason)));
            items.extend(
                duplicates.into_iter().map(|(duplicate, _)| (duplicate, Unsettled::Refused(Refusal::Behind))),
            );
        }
        background::store(&self.shared.flow, self.order, undecided);
        Lease::release_all(leases).await;
        items
    }
}

impl Drop for Pipeline<'_> {
    fn drop(&mut self) {
        let undecided =
            self.failed.drain(..).filter(|(_, reason)| reason.is_undecided()).map(|(pending, _)| pending);
        let unstored = undecided.chain(self.writer.take_entries()).map(Finished::from);
        background::store(&self.shared.flow, self.order, unstored);
    }
}
