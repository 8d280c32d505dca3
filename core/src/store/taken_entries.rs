//! Tracks the entries that one worker has taken from a queue. The flow reports here when an entry gets a slot, and
//! the source derives from that how many entries to take, and which to hand back to the other workers of its pool.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::clock::Clock;

/// The period over which starts are counted. A worker prefetches about this much work.
const PACE_WINDOW: Duration = Duration::from_millis(125);
/// Every take lists the declined entries, so their number is limited. Further ones are delayed for all workers.
const MAX_DECLINED: usize = 1024;

#[derive(Debug, Default)]
pub(crate) struct TakenEntries {
    state: Mutex<State>,
    /// Notified when an entry stops waiting for a slot, or is to be handed back.
    pub(crate) changed: Notify,
    /// Notified when the source should call the store without waiting for its next poll.
    pub(crate) poll_now: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// The entries in flight, by number.
    entries: BTreeMap<u64, Tracked>,
    last_serial: u64,
    /// How many of `entries` wait for a slot.
    unstarted: usize,
    /// The entries that this worker can't handle, and until when it leaves them to others.
    declined: BTreeMap<u64, Duration>,
    /// Whether the store may have reserved entries for this worker that are not in flight.
    must_hand_back: bool,
    /// How many entries are being decoded, and when the last one was.
    decoding: usize,
    decoded_at: Duration,
    window_end: Duration,
    /// The numbers of starts in the previous and in the current window.
    starts: (usize, usize),
}

#[derive(Debug)]
struct Tracked {
    serial: u64,
    /// Set while the entry waits for a slot.
    waits_since: Option<Duration>,
    closing: CancellationToken,
}

impl State {
    fn tracked(&mut self, ticket: &Ticket) -> Option<&mut Tracked> {
        self.entries.get_mut(&ticket.number).filter(|tracked| tracked.serial == ticket.serial)
    }

    fn remove(&mut self, number: u64) -> bool {
        let was_unstarted = self.entries.remove(&number).is_some_and(|old| old.waits_since.is_some());
        self.unstarted -= usize::from(was_unstarted);
        was_unstarted
    }
}

impl TakenEntries {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.lock().entries.is_empty()
    }

    /// Adds an entry. Only the first of a run waits for a slot. `closing` is cancelled if the entry is handed back.
    pub(crate) fn insert(
        self: &Arc<Self>,
        number: u64,
        closing: CancellationToken,
        waits_since: Option<Duration>,
    ) -> Ticket {
        let mut state = self.lock();
        state.remove(number);
        state.last_serial += 1;
        state.unstarted += usize::from(waits_since.is_some());
        let serial = state.last_serial;
        state.entries.insert(number, Tracked { serial, waits_since, closing });
        Ticket { taken: Arc::clone(self), number, serial }
    }

    /// Returns how many entries wait for a slot, and how many have recently started within one window.
    pub(crate) fn pace(&self, now: Duration) -> (usize, usize) {
        let mut state = self.lock();
        if now >= state.window_end {
            state.starts = (if now < state.window_end + PACE_WINDOW { state.starts.1 } else { 0 }, 0);
            state.window_end = now + PACE_WINDOW;
        }
        (state.unstarted, state.starts.0.max(state.starts.1))
    }

    pub(crate) fn has_decoded_since(&self, time: Duration) -> bool {
        let state = self.lock();
        state.decoding > 0 || state.decoded_at > time
    }

    /// Withdraws from the worker the entries that have waited for a slot since `cutoff` or earlier.
    pub(crate) fn withdraw_unstarted(&self, cutoff: Duration) {
        let State { entries, unstarted, must_hand_back, .. } = &mut *self.lock();
        entries.retain(|_, tracked| {
            let is_late = tracked.waits_since.is_some_and(|since| since <= cutoff);
            if is_late {
                tracked.closing.cancel();
                (*unstarted, *must_hand_back) = (*unstarted - 1, true);
            }
            !is_late
        });
    }

    pub(crate) fn request_hand_back(&self) {
        self.lock().must_hand_back = true;
    }

    /// Returns whether entries must be handed back, which the caller's next take does.
    pub(crate) fn begin_hand_back(&self) -> bool {
        std::mem::take(&mut self.lock().must_hand_back)
    }

    /// Returns the numbers of the entries that a take must not return, in ascending order.
    pub(crate) fn to_skip(&self, now: Duration) -> Vec<u64> {
        let mut state = self.lock();
        state.declined.retain(|_, until| now < *until);
        let mut numbers: Vec<_> = state.entries.keys().chain(state.declined.keys()).copied().collect();
        numbers.sort_unstable();
        numbers.dedup();
        numbers
    }

    /// Returns the numbers of the entries in flight, in ascending order.
    pub(crate) fn in_flight(&self) -> Vec<u64> {
        self.lock().entries.keys().copied().collect()
    }
}

/// Refers to one delivery of an entry. It has no effect on a later delivery, after the entry was handed back.
#[derive(Clone, Debug)]
pub(crate) struct Ticket {
    taken: Arc<TakenEntries>,
    number: u64,
    serial: u64,
}

impl Ticket {
    /// Records that the entry is being decoded, until the guard is dropped.
    pub(crate) fn decoding<'a>(&'a self, clock: &'a dyn Clock) -> impl Send + 'a {
        self.taken.lock().decoding += 1;
        scopeguard::guard((), move |()| {
            let mut state = self.taken.lock();
            state.decoding -= 1;
            state.decoded_at = clock.monotonic();
        })
    }

    /// Records that the entry has a slot.
    pub(crate) fn start(&self) {
        let mut state = self.taken.lock();
        if state.tracked(self).and_then(|tracked| tracked.waits_since.take()).is_some() {
            state.unstarted -= 1;
            state.starts.1 = state.starts.1.saturating_add(1);
            drop(state);
            self.taken.changed.notify_one();
        }
    }

    /// Records that the entry needs a slot again, for a retry.
    pub(crate) fn wait_for_slot(&self, now: Duration) {
        let mut state = self.taken.lock();
        if state.tracked(self).is_some_and(|tracked| tracked.waits_since.replace(now).is_none()) {
            state.unstarted += 1;
        }
    }

    /// Leaves the entry to the other workers of the pool until `until`, if that is possible.
    pub(crate) fn decline(&self, until: Duration) {
        let mut state = self.taken.lock();
        if state.declined.len() < MAX_DECLINED {
            state.declined.insert(self.number, until);
        }
    }

    pub(crate) fn is_declined(&self) -> bool {
        self.taken.lock().declined.contains_key(&self.number)
    }

    /// Ends the delivery. An entry that is not finished is handed back.
    pub(crate) fn end(&self, is_finished: bool) {
        let mut state = self.taken.lock();
        if state.tracked(self).is_some() && (state.remove(self.number) || !is_finished) {
            if !is_finished {
                state.must_hand_back = true;
                self.taken.poll_now.notify_one();
            }
            self.taken.changed.notify_one();
        }
    }
}
