//! The writes that the store may still lose, and the acks that wait for them. `handover/sync.rs` has the rules.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::Handovers;
use crate::flow::Flow;
use crate::flow::disposition::Settled;
use crate::message::delivery::Position;
use crate::process_state::SYNC_TIME;
use crate::process_state::write_checks::SafeWrites;
use crate::store::queue::{EntryId, Handover, HandoverKind, HandoverResponse, History};
use crate::unwind::caught_at;
use crate::worker::source::erased::AnyAck;
use crate::worker::state::Shared;
use crate::worker::state::counters::FinalResult;
use crate::worker::state::in_flight::InFlight;

/// The handovers that the store may still lose, and the acks that wait for them. The number of unsettled deliveries that
/// the source allows limits both.
#[derive(Default)]
pub(in crate::worker) struct Unsynced {
    state: Mutex<State>,
    pub(in crate::worker) added: Notify,
    settled: Notify,
}

/// An ack is added after its write, so it is never due before it.
#[derive(Default)]
struct State {
    writes: VecDeque<Write>,
    acks: VecDeque<DelayedAck>,
    has_ended: bool,
}

/// The requests of one [`Handovers::send`].
pub(in crate::worker) struct Write {
    pub(in crate::worker) requests: Vec<Handover>,
    pub(in crate::worker) holds_keys: bool,
    /// The store's count of connections before the call.
    connections: u64,
    due: Due,
}

/// What a write or an ack waits for: a time, and a [check](crate::process_state::write_checks) that covers a mark.
#[derive(Clone, Copy, Default)]
struct Due {
    at: Duration,
    mark: u64,
}

impl Due {
    /// For a write that the store has just confirmed.
    fn new(flow: &Flow) -> Self {
        Self { at: flow.clock.monotonic() + SYNC_TIME, mark: flow.client.store.local().write_checks().mark() }
    }

    fn is_reached(self, now: Duration, safe: Option<SafeWrites>) -> bool {
        self.at <= now && safe.is_none_or(|safe| self.mark < safe.before_check)
    }
}

struct DelayedAck {
    ack: Box<dyn AnyAck>,
    /// Set if the stored entry is the placeholder of this dead letter.
    dead_letter: Option<Settled>,
    result: FinalResult,
    position: Position,
    lost: CancellationToken,
    received_at: Duration,
    due: Due,
}

impl Write {
    /// Returns `None` if the store loses no write that it has confirmed.
    pub(in crate::worker) fn begin(flow: &Flow, requests: &[Handover], holds_keys: bool) -> Option<Self> {
        let local = flow.client.store.local();
        local.delays_acks().then(|| Self {
            requests: requests.to_vec(),
            holds_keys,
            connections: local.connections(),
            due: Due::default(),
        })
    }

    /// Retains the requests whose responses are `wanted`. A response that is missing is `None`.
    pub(in crate::worker) fn retain(
        &mut self,
        responses: &[HandoverResponse],
        wanted: fn(Option<&HandoverResponse>) -> bool,
    ) {
        let mut responses = responses.iter();
        self.requests.retain(|_| wanted(responses.next()));
    }
}

/// Changes `request` so that it can be repeated, whichever of the latest writes the store has lost.
fn prepare_repetition(request: &mut Handover) {
    match request.kind {
        // The store must take it even if its key is no longer blocked.
        HandoverKind::Follower => request.kind = HandoverKind::Retry,
        // The failure and the dead letter may be lost too. Without its mark, the entry is claimed, which repeats what is
        // missing and marks it again. As a `Retry`, it would be refused for as long as its dead letter is pending.
        HandoverKind::Placeholder => request.history = History::default(),
        HandoverKind::Retry => {}
    }
}

const fn has_entry(response: Option<&HandoverResponse>) -> bool {
    matches!(response, Some(HandoverResponse::Stored | HandoverResponse::Known))
}

pub(in crate::worker) const fn needs_another_try(response: Option<&HandoverResponse>) -> bool {
    !has_entry(response) && !matches!(response, Some(HandoverResponse::Finished))
}

impl DelayedAck {
    fn settle(self, shared: &Shared) {
        let Self { ack, dead_letter, result, position, lost, received_at, .. } = self;
        if lost.is_cancelled() {
            return shared.counters.record_result(FinalResult::Unsettled);
        }
        let _ = caught_at(&position, || match &dead_letter {
            Some(settled) => ack.settle(settled),
            None => ack.settle_stored(),
        });
        shared.record_settled(result, received_at);
    }
}

impl Unsynced {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the requests of `write` that the store has taken.
    pub(in crate::worker) fn record(&self, flow: &Flow, mut write: Write, responses: &[HandoverResponse]) {
        write.retain(responses, has_entry);
        if write.requests.is_empty() {
            return;
        }
        write.requests.iter_mut().for_each(prepare_repetition);
        let mut state = self.lock();
        state.writes.push_back(Write { due: Due::new(flow), ..write });
        self.added.notify_one();
    }

    pub(in crate::worker) fn next_due_at(&self) -> Option<Duration> {
        let state = self.lock();
        let write = state.writes.front().map(|write| write.due.at);
        write.into_iter().chain(state.acks.front().map(|ack| ack.due.at)).min()
    }

    pub(in crate::worker) fn first_due_entry(&self, now: Duration) -> Option<EntryId> {
        let state = self.lock();
        let write = state.writes.front().filter(|write| write.due.at <= now)?;
        Some(write.requests.first()?.request.entry.id)
    }

    /// Removes the writes that were sent before the store had this many `connections`.
    pub(in crate::worker) fn take_doubtful(&self, connections: u64) -> Vec<Write> {
        let mut state = self.lock();
        let writes = std::mem::take(&mut state.writes).into_iter();
        let (doubtful, current): (Vec<_>, Vec<_>) =
            writes.partition(|write| write.connections != connections);
        state.writes = current.into();
        doubtful
    }

    /// Makes all acks wait for the writes that have just been repeated, and for the `unfinished` ones.
    pub(in crate::worker) fn restart(&self, flow: &Flow, unfinished: Vec<Write>) {
        let mut state = self.lock();
        for ack in &mut state.acks {
            ack.due = Due::new(flow);
        }
        for write in unfinished.into_iter().rev() {
            state.writes.push_front(Write { due: Due::default(), ..write });
        }
    }

    pub(in crate::worker) fn settle_due(&self, shared: &Shared, now: Duration, safe: Option<SafeWrites>) {
        let mut state = self.lock();
        state.writes.retain(|write| !write.due.is_reached(now, safe));
        let count = state.acks.partition_point(|ack| ack.due.is_reached(now, safe));
        let due: Vec<_> = state.acks.drain(..count).collect();
        drop(state);
        for ack in due {
            ack.settle(shared);
        }
        self.settled.notify_one();
    }

    /// Leaves all messages to be redelivered, including those that are stored from now on.
    pub(in crate::worker) fn end(&self, shared: &Shared) {
        let ended = std::mem::replace(&mut *self.lock(), State { has_ended: true, ..State::default() });
        for _ in ended.acks {
            shared.counters.record_result(FinalResult::Unsettled);
        }
        self.settled.notify_one();
    }
}

impl Shared {
    /// Returns the number of stored messages whose acks wait.
    pub(in crate::worker) fn delayed_acks(&self) -> usize {
        self.handover.as_ref().map_or(0, |handovers| handovers.unsynced.lock().acks.len())
    }

    /// Waits until no ack waits any more. This is for one caller at a time.
    pub(in crate::worker) async fn wait_for_delayed_acks(&self) {
        while let Some(handovers) = self.handover.as_ref().filter(|_| self.delayed_acks() > 0) {
            handovers.unsynced.settled.notified().await;
        }
    }
}

impl InFlight {
    /// Returns whether its ack must wait for a sync or a replica, if it has just moved into the store.
    pub(in crate::worker) fn awaits_sync(&self) -> bool {
        self.shared.flow.client.store.local().delays_acks()
            && self.shared.handover.is_some()
            && !self.message.is_queued()
    }

    /// Frees all that it holds in the worker, and settles it after [`SYNC_TIME`] at the earliest.
    pub(in crate::worker) fn settle_after_sync(mut self, result: FinalResult, dead_letter: Option<Settled>) {
        let Some(Handovers { unsynced, .. }) = &self.shared.handover else { return };
        let mut state = unsynced.lock();
        let Some(ack) = self.ack.take_if(|_| !state.has_ended) else { return };
        state.acks.push_back(DelayedAck {
            ack,
            dead_letter,
            result,
            position: self.position().clone(),
            lost: self.assignment.lost.clone(),
            received_at: self.received_at,
            due: Due::new(&self.shared.flow),
        });
        unsynced.added.notify_one();
    }
}
