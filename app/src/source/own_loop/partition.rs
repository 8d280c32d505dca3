//! The calls of one partition or queue: which delivery the worker gets next, and when a call may return.
//!
//! A loop commits the offset of each call that returns, and that covers all lower offsets. So the delivery of a
//! cancelled call is retained until it is settled. The worker tries it only while a call with a higher offset waits.
//!
//! Invariant: No call returns while a cancelled delivery with a lower offset is unsettled.
//! Tested by `call_returns_only_after_all_cancelled_messages_before_it`.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::task::{Poll, Waker};
use std::time::Duration;

use einmal::Delivery;
use einmal::worker::Assignment;
use tokio_util::sync::CancellationToken;

/// Identifies a call. Calls are sorted by their offsets, and numbered in the order in which they were made.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct CallId {
    pub(super) offset: Option<i64>,
    pub(super) number: u64,
}

struct Unsettled {
    delivery: Delivery,
    /// `None` if the service had not started yet.
    called_at: Option<Duration>,
    /// Set while the worker has the delivery. Cancelling it lets a running attempt finish: interrupting a handler could
    /// repeat its effect, and would never count the attempts of one that hangs.
    closing: Option<CancellationToken>,
}

/// A delivery for the worker.
pub(super) struct Submission {
    pub(super) call: CallId,
    pub(super) delivery: Delivery,
    pub(super) assignment: Assignment,
    pub(super) called_at: Option<Duration>,
    pub(super) was_cancelled: bool,
}

/// Each call is in one of `unpolled`, `waiting`, `continued` and `stopped`.
#[derive(Default)]
pub(super) struct Partition {
    unsettled: HashMap<CallId, Unsettled>,
    /// The calls after the last one that was polled, by number.
    unpolled: BTreeMap<u64, CallId>,
    waiting: BTreeMap<CallId, Option<Waker>>,
    /// The waiting calls that are not submitted yet, by number.
    queued: BTreeMap<u64, CallId>,
    /// Cancelled calls whose deliveries the worker tries, because a call with a higher offset waits.
    continued: BTreeSet<CallId>,
    /// The other cancelled calls. The worker may still be finishing an attempt.
    stopped: BTreeSet<CallId>,
    cancelled_bytes: usize,
}

impl Partition {
    pub(super) fn is_empty(&self) -> bool {
        self.unsettled.is_empty() && self.waiting.is_empty()
    }

    pub(super) fn waiting_count(&self) -> usize {
        self.waiting.len()
    }

    /// Returns the number and the total size of the deliveries that are retained for cancelled calls.
    pub(super) fn cancelled(&self) -> (usize, usize) {
        (self.continued.len() + self.stopped.len(), self.cancelled_bytes)
    }

    /// Adds a call, and returns whether it has replaced a cancelled one with the same offset.
    pub(super) fn add(&mut self, call: CallId, delivery: Delivery, called_at: Option<Duration>) -> bool {
        self.unsettled.insert(call, Unsettled { delivery, called_at, closing: None });
        self.unpolled.insert(call.number, call);
        if self.is_awaited(call) {
            return false;
        }
        let replaced: Vec<_> = self.stopped.range(CallId { number: 0, ..call }..call).copied().collect();
        replaced.iter().for_each(|earlier| self.settle(*earlier));
        !replaced.is_empty()
    }

    /// Starts `call` and all earlier ones. It is ready when the loop may commit its offset.
    pub(super) fn poll(&mut self, call: CallId, waker: &Waker) -> Poll<()> {
        while let Some(earlier) = self.unpolled.first_entry().filter(|first| *first.key() <= call.number) {
            let earlier = earlier.remove();
            self.queued.insert(earlier.number, earlier);
            self.waiting.insert(earlier, None);
        }
        if !self.unsettled.contains_key(&call) && !self.follows_cancelled(call) {
            return Poll::Ready(());
        }
        self.waiting.insert(call, Some(waker.clone()));
        Poll::Pending
    }

    /// Removes a call that has returned or was cancelled.
    pub(super) fn end(&mut self, call: CallId) {
        self.unpolled.remove(&call.number);
        self.queued.remove(&call.number);
        self.waiting.remove(&call);
        if call.offset.is_none() {
            // Acknowledging a later message of a queue does not cover this one.
            self.close(call);
            self.unsettled.remove(&call);
        } else if let Some(unsettled) = self.unsettled.get(&call) {
            self.cancelled_bytes += unsettled.delivery.size();
            let cancelled = if unsettled.closing.is_some() { &mut self.continued } else { &mut self.stopped };
            cancelled.insert(call);
        }
        // From the back, because the worker could otherwise drop one delivery and start the next.
        while let Some(last) = self.continued.last().copied().filter(|last| !self.is_awaited(*last)) {
            self.continued.remove(&last);
            self.stopped.insert(last);
            self.close(last);
        }
    }

    /// Returns the call whose delivery can be submitted now.
    pub(super) fn next(&self) -> Option<CallId> {
        let queued = self.queued.values().next();
        if let Some(call) = queued.filter(|call| !self.follows_cancelled(**call)) {
            return Some(*call);
        }
        let cancelled = self.stopped.first()?;
        let later = queued.or(self.waiting.keys().next_back())?;
        // An attempt that is still running may settle it.
        let is_released = self.unsettled.get(cancelled)?.closing.is_none();
        (is_released && cancelled.offset < later.offset).then_some(*cancelled)
    }

    pub(super) fn submit_next(&mut self) -> Option<Submission> {
        let call = self.next()?;
        self.queued.remove(&call.number);
        let was_cancelled = self.stopped.remove(&call);
        if was_cancelled {
            self.continued.insert(call);
        }
        let unsettled = self.unsettled.get_mut(&call)?;
        let assignment = Assignment::default();
        unsettled.closing = Some(assignment.closing.clone());
        let delivery = unsettled.delivery.clone();
        let called_at = unsettled.called_at;
        Some(Submission { call, delivery, assignment, called_at, was_cancelled })
    }

    /// Forgets the delivery of `call`, and wakes the calls that have waited for it.
    pub(super) fn settle(&mut self, call: CallId) {
        let Some(Unsettled { delivery, .. }) = self.unsettled.remove(&call) else { return };
        if self.continued.remove(&call) || self.stopped.remove(&call) {
            self.cancelled_bytes -= delivery.size();
            let freed = self.waiting.range(call..).take_while(|(later, _)| !self.follows_cancelled(**later));
            freed.filter_map(|(_, waker)| waker.as_ref()).for_each(Waker::wake_by_ref);
        } else if let Some(Some(waker)) = self.waiting.get(&call) {
            waker.wake_by_ref();
        }
    }

    /// Records that the worker has dropped the delivery. Unless it was told to, the worker is about to stop.
    pub(super) fn release(&mut self, call: CallId) {
        if let Some(unsettled) = self.unsettled.get_mut(&call) {
            unsettled.closing = None;
        }
    }

    fn close(&self, call: CallId) {
        if let Some(Unsettled { closing: Some(closing), .. }) = self.unsettled.get(&call) {
            closing.cancel();
        }
    }

    fn is_awaited(&self, call: CallId) -> bool {
        self.waiting.keys().next_back().is_some_and(|last| call.offset < last.offset)
    }

    fn follows_cancelled(&self, call: CallId) -> bool {
        let mut lowest = self.continued.first().into_iter().chain(self.stopped.first());
        lowest.any(|cancelled| cancelled.offset < call.offset)
    }
}
