//! Lets the messages of a batch that snoozes, or is `unavailable`, begin their waits together.
//!
//! One by one, each would cost round trips and become due at another time, so they would return in small batches. A
//! lane that can't pass its head would also call the handler again for the rest of the batch.
//!
//! Invariant: A snoozed batch holds each of its keys, and a key that always snoozes holds no other.
//! Tested by `key_that_always_snoozes_holds_no_other_key_of_its_batch`.

use futures_util::future::join_all;

use super::run::Blocked;
use super::{Lane, Role};
use crate::flow::claim::NoLease;
use crate::flow::disposition::Later;
use crate::flow::execution::batch;
use crate::flow::ordering::HeldKey;
use crate::flow::{self, Handled, Lease, Order};
use crate::worker::exit::Exit;
use crate::worker::handover::hand_over_batch;
use crate::worker::state::handovers::calls::MAX_CALL_LEN;
use crate::worker::state::in_flight::InFlight;
use crate::worker::state::wait_state::Wait;
use crate::worker::wait::wait;

/// How often a message that waits in place joins a batch again. After that, its batch may have a key that always fails.
const MAX_REJOINS: u8 = 8;
/// A key that an outage excuses is tried by itself once in this many waits.
const WAITS_PER_OWN_TRY: u32 = 16;

/// A message whose claim has ended, and why it must wait, if that is known.
pub(super) type Waiting = (InFlight, Option<Wait>);
/// A message whose claim has ended, and its way out, unless the claim was only released.
type Decided = (InFlight, Option<Exit>);

impl Lane<'_> {
    /// Returns how many messages from the head on can begin their waits together, and moves the duplicates and skipped
    /// messages among them behind them. One of those would end the turn, and each key behind it would then run again
    /// without its wait.
    pub(super) fn gather_deferred(&mut self) -> usize {
        // After `unavailable`, keys that wait in place are tried separately, unless all seem to be failing.
        let waits_in_place = || {
            self.role == Role::Mixed
                && (self.claims.as_slice().first().is_some_and(batch::is_snoozed)
                    || self.shared.flow.batches.outage.is_on())
        };
        let hands_over = self.deliveries.front().is_some_and(InFlight::may_move_into_store);
        let waits_together = |head: &InFlight| head.message.is_queued() || hands_over || waits_in_place();
        if !(self.claims.as_slice().first().is_some_and(batch::is_deferred)
            && self.mode.is_enforced()
            && self.deliveries.front().is_some_and(waits_together))
        {
            return 0;
        }
        let claims = self.claims.as_mut_slice();
        let mut count = 0;
        for index in 0..self.deliveries.len() {
            match claims.get(index) {
                Some(claimed) if batch::is_deferred(claimed) => {
                    claims.swap(count, index);
                    self.deliveries.swap(count, index);
                    count += 1;
                }
                Some(Err(NoLease::Duplicate(_) | NoLease::Completed(_) | NoLease::Skipped)) => {}
                Some(Err(NoLease::Failed(_))) if !self.shared.flow.dead_letter_holds_key() => {}
                _ => break,
            }
        }
        let count = if hands_over { count.min(MAX_CALL_LEN) } else { count };
        if count > 1 { count } else { 0 }
    }

    /// Begins the waits of the first `count` messages. Returns `None` if all of them have moved into the store.
    pub(super) async fn defer(&mut self, count: usize) -> Option<Blocked> {
        if !self.pipeline.drain_to(0).await {
            return Some(Blocked::TurnEnds);
        }
        let head = self.deliveries.front()?;
        let is_queued = head.message.is_queued();
        let hands_over = head.may_move_into_store();
        let decided = self.end_claims(count, hands_over).await;
        let waiting = self.take_exits(decided, hands_over).await;
        if is_queued {
            self.deferred = waiting;
            return Some(Blocked::TurnEnds);
        }
        if waiting.is_empty() {
            return None;
        }
        if self.role == Role::Mixed {
            self.deferred = waiting;
            return Some(Blocked::TurnEnds);
        }
        Some(self.put_back(waiting).map_or(Blocked::TurnEnds, Blocked::Waiting))
    }

    /// Returns whether the key of this lane goes back to the gate after it has waited for this reason: either an outage
    /// excuses its head, or a single-key batch would waste a throttled call.
    pub(super) fn rejoins_batches(&mut self, why: Later) -> bool {
        match why {
            Later::NotYet => {
                self.rejoins_as_excused()
                    || (self.shared.flow.batches.window.is_shrunk() && self.count_rejoin())
            }
            Later::Failed => self.rejoins_as_excused(),
            _ => false,
        }
    }

    /// Counts the wait of an excused head, and returns whether it rejoins the batches. The other keys of those may be
    /// the only ones that fail, so it is tried by itself now and then, and always when its deadline is near.
    fn rejoins_as_excused(&mut self) -> bool {
        let flow = &self.shared.flow;
        let Some(head) = self.deliveries.front_mut().filter(|head| head.is_excused()) else { return false };
        head.excused_waits = head.excused_waits.wrapping_add(1);
        let is_old = flow.clock.monotonic() >= head.received_at + flow.policy.max_age() / 2;
        !is_old && !head.excused_waits.is_multiple_of(WAITS_PER_OWN_TRY)
    }

    /// Returns whether the key goes back to the gate untried, because a total outage has explained why its batch was
    /// split. A key that was split off during the outage is tried, since it may show that the outage is partial.
    pub(super) fn rejoins_for_outage(&self) -> bool {
        self.was_split_before_outage
            && self.pipeline.len() == 0
            && self.deliveries.front().is_some_and(|head| !head.is_retry())
            && self.shared.flow.batches.outage.is_on()
    }

    /// Returns `false` if the head has gone back to the gate too often.
    pub(super) fn count_rejoin(&mut self) -> bool {
        let head = self.deliveries.front_mut().filter(|head| head.rejoins < MAX_REJOINS);
        head.map(|head| head.rejoins += 1).is_some()
    }

    /// Puts messages back in front of the lane's deliveries, and returns why the first must wait.
    fn put_back(&mut self, mut waiting: Vec<Waiting>) -> Option<Wait> {
        let wait_reason = waiting.first_mut()?.1.take();
        waiting.into_iter().rev().for_each(|(item, _)| self.deliveries.push_front(item));
        wait_reason
    }

    /// Stores the delay of the first message of each key. The others are only released, unless each is to be handed
    /// over with its own delay.
    async fn end_claims(&mut self, count: usize, hands_over: bool) -> Vec<Decided> {
        let flow = &self.shared.flow;
        let handler = &*self.shared.handler;
        let items: Vec<_> = self.deliveries.drain(..count.min(self.deliveries.len())).collect();
        let mut previous = HeldKey::None;
        let mut unused = Vec::new();
        let mut calls = Vec::new();
        for (item, claimed) in items.iter().zip(self.claims.by_ref()) {
            let follows = std::mem::replace(&mut previous, item.held_key()).is_same(item.held_key());
            let claimed = if follows && !hands_over {
                unused.extend(claimed);
                None
            } else {
                Some(claimed)
            };
            let message = item.loaded();
            let signals = item.signals();
            calls.push(async move {
                match flow::handle(flow, handler, message?, claimed?, signals, &mut ()).await {
                    Handled::Decided(disposition) => Some(disposition),
                    Handled::Succeeded(_) | Handled::HeldBack => None,
                }
            });
        }
        let (dispositions, ()) = tokio::join!(join_all(calls), Lease::release_all(unused));
        let decide = |(item, disposition): (InFlight, Option<_>)| {
            let exit = disposition.map(|disposition| Exit::new(&item, disposition));
            (item, exit)
        };
        items.into_iter().zip(dispositions).map(decide).collect()
    }

    /// Settles the messages that are finished or can move into the store, and returns those that must stay in the lane.
    async fn take_exits(&mut self, mut decided: Vec<Decided>, hands_over: bool) -> Vec<Waiting> {
        let stored = if hands_over { hand_over_batch(self.shared, &mut decided).await } else { Vec::new() };
        let mut stored = stored.into_iter();
        let mut left: Vec<Waiting> = Vec::new();
        for (mut item, exit) in decided {
            if let Some(stored) = stored.next().flatten() {
                item.settle(stored.into());
                continue;
            }
            let may_finish = match &exit {
                // A single handover finds out why a message was not stored.
                Some(Exit::HandOver { .. }) => hands_over && left.is_empty(),
                Some(Exit::HoldKey(_)) => {
                    !left.iter().any(|(earlier, _)| earlier.held_key().is_same(item.held_key()))
                }
                _ => true,
            };
            let finished = match exit {
                Some(exit) if may_finish => exit.finish(&mut item, Order::Strict).await.map_err(Some),
                exit => Err(exit.and_then(Exit::into_wait)),
            };
            match finished {
                Ok(settlement) => item.settle(settlement),
                Err(reason) => left.push((item, reason)),
            }
        }
        left
    }

    /// Returns the deferred entries to the store, which hands back the rest of their runs. It can take long if the
    /// store fails, so the lane must have freed its slot. Returns why the head must wait, if it must.
    pub(super) async fn return_to_store(&mut self) -> Option<Wait> {
        let shared = self.shared;
        let waiting = std::mem::take(&mut self.deferred);
        let calls = waiting.into_iter().map(|(item, reason)| async move {
            match reason {
                Some(reason @ Wait::Later { why: Later::NotYet, .. }) => {
                    Some((wait(shared, item, reason, None, Order::Strict).await?, None))
                }
                reason => Some((item, reason)),
            }
        });
        let left = join_all(calls).await.into_iter().flatten().filter(|(item, _)| !item.is_closing());
        self.put_back(left.collect())
    }
}
