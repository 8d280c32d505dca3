//! Decides which messages behind a router take part in a shared transaction.
//!
//! A skipped message stays outside the transaction, so it needs no row, no savepoint and no rollback. It is finished on
//! the single-message path when its turn comes.
//!
//! Invariant: A skipped type neither ends a shared transaction nor rolls it back.
//! Tested by `routes_share_a_transaction_across_skipped_messages`.

use super::{BatchMember, BatchRole, can_join_batch, can_share_call};
use crate::flow::Flow;
use crate::flow::claim::NoLease;
use crate::flow::disposition::Settled;
use crate::handler::Run;
use crate::handler::route::Routed;
use crate::message::delivery::Delivery;
use crate::unwind::caught;

/// What the route of a message means for a shared transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sharing {
    Joins,
    /// The transaction continues past the message.
    Skipped,
    /// The message runs as it would without `shared_tx`.
    Single,
}

impl Sharing {
    pub(in crate::flow) fn new(router: &dyn Run, delivery: &Delivery) -> Self {
        // If the selector panics, it does so again in the run, where that is reported.
        match caught(|| router.route(delivery)) {
            Some(Routed::Shared(_)) => Self::Joins,
            Some(Routed::Skipped) => Self::Skipped,
            Some(Routed::Single) | None => Self::Single,
        }
    }
}

/// Leaves only those `members` able to join a batch whose routes share transactions.
pub(super) fn assign_roles(flow: &Flow, router: &dyn Run, members: &mut [BatchMember<'_>]) {
    // A skip stores no outcome, so its duplicates are handled as new. Later messages must not overtake them, unless
    // they are skipped too. A stored message needs a claim of its own to remove its entry.
    let mut awaited = Vec::new();
    for member in members.iter_mut().filter(|member| matches!(member.claimed, Err(NoLease::Duplicate(_)))) {
        let message = member.message;
        if message.sharing(router) == Sharing::Skipped && !message.is_queued() {
            *member.claimed = Err(NoLease::SettledByBatch(Settled::Ignored));
        } else {
            awaited.push(message.dedup_key());
        }
    }
    for member in members.iter_mut().filter(|member| can_join_batch(member.claimed)) {
        let may_pass = can_share_call(flow, member.claimed) && !awaited.contains(&member.message.dedup_key());
        let Ok(lease) = member.claimed else { continue };
        match member.message.sharing(router) {
            Sharing::Joins => {}
            Sharing::Skipped if may_pass => {
                lease.batch_role = BatchRole::Skipped;
                lease.admission.leave_batch();
            }
            Sharing::Skipped | Sharing::Single => lease.batch_role = BatchRole::Single,
        }
    }
}
