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
use crate::message::id::DedupKey;
use crate::unwind::caught;

/// What the route of a message means for a shared transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sharing {
    /// The message runs in the transaction.
    Joins,
    /// The transaction continues past the message.
    Skipped,
    /// The message runs as it would without `shared_tx`.
    Single,
}

impl Sharing {
    pub(in crate::flow) fn new(router: &dyn Run, delivery: &Delivery) -> Self {
        let Some(routed) = caught(|| router.route(delivery)) else {
            // The selector has panicked. It does so again in the message's own run, where that is reported.
            return Self::Single;
        };
        match routed {
            Routed::Shared(_) => Self::Joins,
            Routed::Skipped => Self::Skipped,
            Routed::Single => Self::Single,
        }
    }
}

/// Leaves only those `members` able to join a batch whose routes share transactions.
pub(super) fn assign_roles(flow: &Flow, router: &dyn Run, members: &mut [BatchMember<'_>]) {
    let waiting_duplicates = settle_skipped_duplicates(router, members);
    for member in members {
        if !can_join_batch(member.claimed) {
            continue;
        }
        match member.message.sharing(router) {
            Sharing::Joins => {}
            Sharing::Skipped => assign_skipped_role(flow, member, &waiting_duplicates),
            Sharing::Single => member.set_role(BatchRole::Single),
        }
    }
}

/// Finishes the duplicates among `members` that the router skips, so that they don't end the transaction. Returns the
/// keys of the other duplicates, which still wait for their originals.
fn settle_skipped_duplicates<'a>(router: &dyn Run, members: &mut [BatchMember<'a>]) -> Vec<&'a DedupKey> {
    let mut waiting_duplicates = Vec::new();
    for member in members {
        let is_duplicate = matches!(member.claimed, Err(NoLease::Duplicate(_)));
        if !is_duplicate {
            continue;
        }
        let message = member.message;
        let is_skipped = message.sharing(router) == Sharing::Skipped;
        // A stored message needs a claim of its own to remove its entry.
        let needs_claim = message.is_queued();
        if is_skipped && !needs_claim {
            *member.claimed = Err(NoLease::SettledByBatch(Settled::Ignored));
        } else if let Some(key) = message.state.dedup_key() {
            waiting_duplicates.push(key);
        }
    }
    waiting_duplicates
}

/// Lets the transaction continue past a skipped `member` if that is safe. Otherwise the member runs by itself.
fn assign_skipped_role(flow: &Flow, member: &mut BatchMember<'_>, waiting_duplicates: &[&DedupKey]) {
    // A skip stores no outcome, so its duplicate is handled as a new message. If the transaction continued, later
    // messages would overtake that duplicate.
    let key = member.message.state.dedup_key();
    let has_waiting_duplicate = key.is_some_and(|key| waiting_duplicates.contains(&key));
    let must_run_alone = !can_share_call(flow, member.claimed);
    if has_waiting_duplicate || must_run_alone {
        member.set_role(BatchRole::Single);
        return;
    }
    if let Ok(lease) = member.claimed {
        lease.batch_role = BatchRole::Skipped;
        lease.admission.leave_batch();
    }
}
