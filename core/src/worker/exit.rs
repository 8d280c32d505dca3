//! The one way out of a run: hold the key, hand the message over, and then settle it or let it wait.
//!
//! [`InFlight::settle`] requires a [`Settlement`], which only this sequence, a handover and the writer can make. A
//! [`Wait`] can't hold an outcome. So no executor can settle a dead letter whose key it has not held.
//!
//! Invariant: A dead letter holds its key even if the messages around it were offloaded.
//! Tested by `no_message_overtakes_a_dead_letter_in_a_backlog`.

use std::time::Duration;

use crate::flow::disposition::{Disposition, Later, Settled};
use crate::flow::outcome::retries::placeholder;
use crate::flow::{self, Completion, Flow, LoadedMessage, Order};
use crate::outcome::Outcome;
use crate::unwind::caught_at;
use crate::worker::handover::{Stored, hand_over, hold_key};
use crate::worker::source::erased::AnyAck;
use crate::worker::state::counters::FinalResult;
use crate::worker::state::in_flight::InFlight;
use crate::worker::state::wait_state::Wait;

/// What is left to do for a message after the flow has decided about it.
pub(in crate::worker) enum Exit {
    Settle(Settlement),
    /// It is a dead letter, whose key needs a placeholder in the store. A stored message's own entry becomes that.
    HoldKey(Settled),
    /// It must wait, and may move into the store for that.
    HandOver {
        why: Later,
        retry_after: Duration,
    },
    Wait(Wait),
}

/// Shows that a delivery may be settled.
pub(in crate::worker) struct Settlement(Ground);

enum Ground {
    Outcome(Settled),
    Stored(FinalResult),
}

impl Exit {
    pub(in crate::worker) fn new(item: &InFlight, disposition: Disposition) -> Self {
        let has_handovers = || item.shared.handovers_for(item).is_some();
        match disposition {
            Disposition::Settle(settled) if holds_key(item, &settled) => Self::HoldKey(settled),
            Disposition::Settle(settled) => Self::Settle(Settlement(Ground::Outcome(settled))),
            Disposition::Later { why, retry_after } if has_handovers() => Self::HandOver { why, retry_after },
            Disposition::Later { why, retry_after } => Self::Wait(Wait::Later { why, retry_after }),
            Disposition::Unsettled(unsettled) => Self::Wait(Wait::Unsettled(unsettled)),
        }
    }

    /// Returns whether it may block its key in the store's queue. All earlier messages of that key must then have a
    /// durable outcome or an entry of their own, because they would otherwise wait for it.
    pub(in crate::worker) const fn may_block_key(&self) -> bool {
        matches!(self, Self::HoldKey(_) | Self::HandOver { .. })
    }

    /// Makes the write that `item` needs, if any. Returns what settles it, or else how it must wait.
    pub(in crate::worker) async fn finish(
        self,
        item: &mut InFlight,
        order: Order,
    ) -> Result<Settlement, Wait> {
        match self {
            Self::Settle(settlement) => Ok(settlement),
            Self::HoldKey(settled) => {
                Box::pin(hold_key(item)).await?;
                Ok(Settlement(Ground::Outcome(settled)))
            }
            Self::HandOver { why, retry_after } => {
                Box::pin(hand_over(item, why, retry_after, order)).await.map(Settlement::from)
            }
            Self::Wait(wait) => Err(wait),
        }
    }

    /// For a message that is behind one which stays in the worker, and so can't be stored. Returns `None` if its next
    /// claim must decide again.
    pub(in crate::worker) fn into_wait(self) -> Option<Wait> {
        match self {
            Self::Settle(_) | Self::HoldKey(_) => None,
            Self::HandOver { why, retry_after } => Some(Wait::Later { why, retry_after }),
            Self::Wait(wait) => Some(wait),
        }
    }
}

/// Returns whether `settled` is a dead letter that holds the key of `item`.
fn holds_key(item: &InFlight, settled: &Settled) -> bool {
    placeholder::is_needed(settled) && item.shared.flow.dead_letter_holds_key() && item.held_key().is_own()
}

impl From<Stored> for Settlement {
    fn from(stored: Stored) -> Self {
        Self(Ground::Stored(stored.result()))
    }
}

impl Settlement {
    /// For the writer, once the outcome of `completion` is durable.
    pub(in crate::worker) fn written(flow: &Flow, completion: Completion) -> Self {
        Self(Ground::Outcome(completion.finish(flow)))
    }

    /// For the writer, once the original of `duplicate` has its durable `outcome`.
    pub(in crate::worker) fn duplicate(flow: &Flow, duplicate: LoadedMessage<'_>, outcome: Outcome) -> Self {
        Self(Ground::Outcome(flow::count_duplicate(flow, duplicate, outcome)))
    }

    /// Settles an observed run before its outcome is written. Returns `None` under `Enforce`.
    pub(in crate::worker) fn observed(completion: &mut Completion) -> Option<Self> {
        completion.finish_early().map(Ground::Outcome).map(Self)
    }

    /// Returns `None` for a message that now waits in the store.
    pub(in crate::worker) const fn outcome(&self) -> Option<&Settled> {
        if let Ground::Outcome(settled) = &self.0 { Some(settled) } else { None }
    }
}

impl InFlight {
    /// Settles the delivery with its broker, unless the assignment was lost.
    pub(in crate::worker) fn settle(self, Settlement(ground): Settlement) {
        match ground {
            Ground::Stored(result) if self.awaits_sync() => self.settle_after_sync(result, None),
            Ground::Stored(result) => self.acknowledge(result, AnyAck::settle_stored),
            Ground::Outcome(settled) => {
                let result = FinalResult::from_settled(&settled);
                let may_hold_key =
                    placeholder::is_needed(&settled) && self.shared.flow.dead_letter_holds_key();
                if may_hold_key && self.awaits_sync() {
                    self.settle_after_sync(result, Some(settled));
                } else {
                    self.acknowledge(result, |ack| ack.settle(&settled));
                }
            }
        }
    }

    fn acknowledge(mut self, result: FinalResult, settle: impl FnOnce(Box<dyn AnyAck>)) {
        self.wait_state = None;
        let Some(ack) = self.ack.take_if(|_| !self.assignment.lost.is_cancelled()) else { return };
        // A lost ack only causes a redelivery, which gets the stored outcome.
        let _ = caught_at(self.position(), || settle(ack));
        self.shared.record_settled(result, self.received_at);
    }
}
