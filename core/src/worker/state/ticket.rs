//! The ticket of a message that has passed the [key gate](crate::worker::processing::key_gate), and its way back.

use tokio::sync::mpsc::UnboundedSender;

use super::in_flight::InFlight;
use super::lane_id::LaneId;
use super::wait_state::Wait;

/// What the gate is told.
pub(in crate::worker) enum Event {
    Arrived(Vec<(LaneId, InFlight)>),
    Returned(Box<(InFlight, Resume)>),
    TicketEnded { key: usize, was_slow: bool },
    BatchEnded(PartitionId),
    IntakeEnded,
}

/// The keys of a partition that can share a batch.
///
/// Keys that must be fetched again form batches of their own, so that the others don't wait for the broker.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::worker) struct PartitionId {
    pub(in crate::worker) lane: LaneId,
    pub(in crate::worker) is_offloaded: bool,
}

/// How a message continues after it has returned.
pub(in crate::worker) enum Resume {
    AtGate,
    /// In its key's own lane, where it first waits if there is a reason.
    InLane(Option<Wait>),
}

/// A *ticket* is the right to run an ordering key, and blocks the later messages of that key until it is dropped. It
/// belongs to a message, or to the key's own lane.
pub(in crate::worker) struct KeyTicket {
    pub(in crate::worker) events: UnboundedSender<Event>,
    /// The gate's index of the ordering key.
    pub(in crate::worker) key: usize,
    pub(in crate::worker) index_in_batch: usize,
    pub(in crate::worker) was_slow: bool,
}

impl Drop for KeyTicket {
    fn drop(&mut self) {
        let _ = self.events.send(Event::TicketEnded { key: self.key, was_slow: self.was_slow });
    }
}

impl InFlight {
    /// Puts a message that has a ticket back in front of its key. Return several in reverse order.
    pub(in crate::worker) fn return_to_gate(self, resume: Resume) {
        if let Some(events) = self.ticket.as_ref().map(|ticket| ticket.events.clone()) {
            let _ = events.send(Event::Returned(Box::new((self, resume))));
        }
    }
}
