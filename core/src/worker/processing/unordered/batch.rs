//! Passes unordered deliveries to a batch handler or a shared transaction, and routes the result of each.

use std::sync::Arc;

use futures_util::future::join_all;

use super::{MAX_CLAIM_BATCH, Unordered};
use crate::flow::claim::{Claimed, NoLease};
use crate::flow::execution::batch;
use crate::flow::{Handled, Lease, Order};
use crate::worker::processing::run_capacity::RunCapacity;
use crate::worker::state::Shared;
use crate::worker::state::in_flight::InFlight;

/// A delivery and the result of its claim.
type Member = (InFlight, Claimed);

impl Unordered {
    pub(super) async fn run_as_batch(self: Arc<Self>, mut items: Vec<InFlight>, mut capacity: RunCapacity) {
        let Shared { flow, handler, .. } = &*self.shared;
        let claims = self.claim(&mut items, &mut capacity.admission, capacity.isolation_permit).await;
        let mut remaining: Vec<Member> = items.into_iter().zip(claims).collect();
        // A batch that fails is bisected, so it can take several calls.
        loop {
            // Before any await, so that no finished result is lost if this task is dropped.
            self.route_completions(&mut remaining);
            self.finish_without_handler(&mut remaining).await;
            let open = remaining.iter_mut().filter(|(_, claimed)| batch::can_join_batch(claimed));
            let members: Vec<_> = open.filter_map(|(item, claimed)| item.batch_member(claimed)).collect();
            if members.is_empty() {
                break;
            }
            batch::run(flow, &**handler, members, Order::Any, None, capacity.batch_slot.as_mut()).await;
        }
        // Messages that begin their waits in the store together are due together, and so share a batch again.
        let waits_in_store = |(item, claimed): &mut Member| {
            batch::is_deferred(claimed) && (item.message.is_queued() || item.may_move_into_store())
        };
        let deferred = remaining.extract_if(.., waits_in_store).collect();
        self.finish_together(deferred).await;
        let skipped = remaining.extract_if(.., |(_, claimed)| batch::is_skipped(claimed)).collect();
        self.finish_together(skipped).await;
        self.finish_rest(remaining).await;
    }

    /// Passes the messages that have succeeded to the writer, and leaves the others in `remaining`.
    fn route_completions(self: &Arc<Self>, remaining: &mut Vec<Member>) {
        for (item, mut claimed) in std::mem::take(remaining) {
            if let Some(completion) = batch::take_completion(&mut claimed) {
                self.route_result(item, Handled::Succeeded(completion));
            } else {
                remaining.push((item, claimed));
            }
        }
    }

    /// Finishes the messages that need no handler, so that they don't wait for one. The others stay in `remaining`.
    async fn finish_without_handler(self: &Arc<Self>, remaining: &mut Vec<Member>) {
        for (mut item, claimed) in std::mem::take(remaining) {
            let needs_no_handler = matches!(
                claimed,
                Err(NoLease::Behind
                    | NoLease::Wait(..)
                    | NoLease::Completed(_)
                    | NoLease::SettledByBatch(_)
                    | NoLease::Skipped)
            );
            if needs_no_handler {
                let handled = self.handle(&mut item, claimed, None).await;
                self.route_result(item, handled);
            } else {
                remaining.push((item, claimed));
            }
        }
    }

    /// Finishes the messages that join no further batch: those that have failed, must run by themselves, or were held
    /// back.
    async fn finish_rest(self: &Arc<Self>, remaining: Vec<Member>) {
        let mut held_back = Vec::new();
        let mut held_back_leases = Vec::new();
        let mut closing = Vec::new();
        for (mut item, claimed) in remaining {
            if batch::is_held_back(&claimed) {
                held_back.push(item);
                held_back_leases.extend(claimed);
            } else if item.is_closing() {
                closing.push((item, claimed));
            } else {
                // A revoked partition must not wait for the handlers behind its messages.
                self.finish_together(std::mem::take(&mut closing)).await;
                let handled = self.handle(&mut item, claimed, None).await;
                self.route_result(item, handled);
            }
        }
        // One by one, the releases of a large batch would delay a shutdown.
        self.finish_together(closing).await;
        if !held_back.is_empty() {
            Lease::release_all(held_back_leases).await;
            for item in &held_back {
                item.message.wait_for_slot();
            }
            self.enqueue(held_back);
        }
    }

    /// Ends the claims of messages that make no further call of the handler, so that they share the store's writes.
    async fn finish_together(self: &Arc<Self>, mut members: Vec<Member>) {
        while !members.is_empty() {
            let count = members.len().min(MAX_CLAIM_BATCH);
            let calls = members.drain(..count).map(|(mut item, claimed)| async {
                let handled = self.handle(&mut item, claimed, None).await;
                (item, handled)
            });
            for (item, handled) in join_all(calls).await {
                self.route_result(item, handled);
            }
        }
    }
}
