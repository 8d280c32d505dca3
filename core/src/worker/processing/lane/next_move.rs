//! Decides what a lane does next with its claimed messages. The lane gathers the [`Facts`], and executes the [`Move`].

use crate::flow::claim::{Claimed, NoLease};
use crate::flow::disposition::Later;
use crate::flow::execution::batch;

/// The store's response to the claim of the head.
#[derive(Clone, Copy, Debug)]
pub(super) enum HeadClaim {
    /// It is granted, and the handler can take the message in a batch.
    ForBatch,
    /// It is granted, and the message runs by itself or has run in a batch.
    Granted,
    /// The store has stopped at an earlier message.
    Behind,
    /// Another claim holds the ID.
    InProgress,
    /// An earlier message of this lane has the same ID, and no outcome yet.
    PendingDuplicate,
    /// The handler does not run for another reason, such as a stored outcome.
    Refused,
}

impl HeadClaim {
    pub(super) fn new(claimed: &Claimed, in_batches: bool) -> Self {
        match claimed {
            Ok(_) if in_batches && batch::can_join_batch(claimed) => Self::ForBatch,
            Ok(_) => Self::Granted,
            Err(NoLease::Behind) => Self::Behind,
            Err(NoLease::Wait(Later::InProgress, _)) => Self::InProgress,
            Err(NoLease::Duplicate(outcome)) if outcome.get().is_none() => Self::PendingDuplicate,
            Err(_) => Self::Refused,
        }
    }
}

/// Everything that the next move depends on.
#[derive(Clone, Copy, Debug)]
pub(super) struct Facts {
    pub(super) claim: HeadClaim,
    /// Whether the head must give up its claim, because it is offloaded or its key is held.
    pub(super) must_release: bool,
    /// Whether this turn has handled a message.
    pub(super) has_handled_any: bool,
    /// Whether outcomes were in flight during the claim, or a handler has run since.
    pub(super) any_ran: bool,
    /// The number of outcomes in flight.
    pub(super) pending: usize,
    /// The maximum number of outcomes in flight, including the head's.
    pub(super) depth: usize,
    pub(super) has_failed_write: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Move {
    /// Run the handler for the head, or take the result that its batch has left.
    Run,
    /// Run the handler for a batch that starts with the head.
    RunBatch,
    /// Settle the head or let it wait, without running the handler.
    Dispose,
    /// Settle the head together with its original.
    JoinOriginal,
    /// Store outcomes until at most this many are in flight, and decide again.
    DrainTo(usize),
    /// Store all outcomes, and end the turn.
    FlushAndEnd,
    /// End the turn, and leave the outcomes in flight.
    End,
}

pub(super) const fn next_move(facts: Facts) -> Move {
    if facts.must_release {
        return Move::FlushAndEnd;
    }
    match facts.claim {
        HeadClaim::Behind if facts.has_handled_any => Move::End,
        // It may be a duplicate of an outcome that is still in flight.
        HeadClaim::InProgress if facts.any_ran => Move::FlushAndEnd,
        HeadClaim::Behind | HeadClaim::InProgress | HeadClaim::Refused => Move::Dispose,
        HeadClaim::PendingDuplicate => Move::JoinOriginal,
        HeadClaim::ForBatch => when_drained(facts, 0, Move::RunBatch),
        HeadClaim::Granted => when_drained(facts, facts.depth.saturating_sub(1), Move::Run),
    }
}

/// No handler starts behind an outcome that was not stored, because the durable outcomes must be a prefix of the lane.
const fn when_drained(facts: Facts, max_pending: usize, run: Move) -> Move {
    if facts.pending > max_pending {
        Move::DrainTo(max_pending)
    } else if facts.has_failed_write {
        Move::End
    } else {
        run
    }
}

#[cfg(test)]
mod tests {
    use super::HeadClaim::{Behind, ForBatch, Granted, InProgress, PendingDuplicate, Refused};
    use super::*;

    const FIRST: Facts = Facts {
        claim: Granted,
        must_release: false,
        has_handled_any: false,
        any_ran: false,
        pending: 0,
        depth: 4,
        has_failed_write: false,
    };

    #[test]
    fn handler_starts_only_within_the_depth_and_never_behind_a_failed_write() {
        for (facts, expected) in [
            (Facts { pending: 3, ..FIRST }, Move::Run),
            (Facts { pending: 4, ..FIRST }, Move::DrainTo(3)),
            (Facts { claim: ForBatch, ..FIRST }, Move::RunBatch),
            (Facts { claim: ForBatch, pending: 1, ..FIRST }, Move::DrainTo(0)),
            (Facts { has_failed_write: true, ..FIRST }, Move::End),
            (Facts { claim: ForBatch, has_failed_write: true, ..FIRST }, Move::End),
            (Facts { must_release: true, ..FIRST }, Move::FlushAndEnd),
        ] {
            assert_eq!(next_move(facts), expected, "{facts:?}");
        }
    }

    #[test]
    fn head_waits_only_for_a_cause_outside_its_own_turn() {
        let later = Facts { has_handled_any: true, any_ran: true, pending: 4, ..FIRST };
        for (claim, first_move, later_move) in [
            (Behind, Move::Dispose, Move::End),
            (InProgress, Move::Dispose, Move::FlushAndEnd),
            (PendingDuplicate, Move::JoinOriginal, Move::JoinOriginal),
            (Refused, Move::Dispose, Move::Dispose),
        ] {
            let moves = [FIRST, later].map(|facts| next_move(Facts { claim, ..facts }));
            assert_eq!(moves, [first_move, later_move], "{claim:?}");
        }
    }
}
