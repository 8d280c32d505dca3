//! The state of each key that has a message in flight.

use std::collections::VecDeque;
use std::collections::hash_map::{Entry, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use slab::Slab;
use tokio::sync::mpsc::UnboundedSender;

use super::ReadyKeys;
use crate::flow::disposition::Later;
use crate::worker::processing::lane;
use crate::worker::processing::task_queues::TaskQueues;
use crate::worker::state::Shared;
use crate::worker::state::in_flight::InFlight;
use crate::worker::state::lane_id::LaneId;
use crate::worker::state::ticket::{Event, KeyTicket, Resume};
use crate::worker::state::wait_state::Wait;
use crate::worker::tasks::Spawner;
use crate::worker::wait::offload::{OFFLOAD_AFTER, offload_delay};

pub(super) struct Keys {
    pub(super) shared: Arc<Shared>,
    pub(super) tasks: Spawner,
    pub(super) events: UnboundedSender<Event>,
    /// The messages of the keys that are in their own lanes.
    pub(super) queues: Arc<TaskQueues<LaneId, InFlight>>,
    indexes: HashMap<LaneId, usize>,
    keys: Slab<Key>,
    in_lanes: usize,
}

pub(super) struct Key {
    pub(super) id: LaneId,
    pub(super) waiting: VecDeque<InFlight>,
    state: State,
    /// Set if a returned message needs the key's own lane.
    needs_lane: bool,
    wait_reason: Option<Box<Wait>>,
}

impl Key {
    /// Returns how many of its next messages, from one to `max`, can go into one batch.
    pub(super) fn batch_len(&self, max: usize) -> usize {
        1 + self.waiting.iter().take(max).skip(1).take_while(|item| !item.runs_singly()).count()
    }
}

enum State {
    /// It is about to be [routed](Keys::route).
    Free,
    /// It is one of the [`ReadyKeys`].
    Ready,
    /// Some of its messages run together with those of other keys.
    Running {
        tickets: usize,
        since: Duration,
    },
    InLane,
}

impl Keys {
    pub(super) fn new(shared: Arc<Shared>, tasks: Spawner, events: UnboundedSender<Event>) -> Self {
        let queues = Arc::new(TaskQueues::new());
        Self { shared, tasks, events, queues, indexes: HashMap::new(), keys: Slab::new(), in_lanes: 0 }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    pub(super) fn are_all_in_lanes(&self) -> bool {
        self.in_lanes == self.keys.len()
    }

    pub(super) fn get(&self, index: usize) -> Option<&Key> {
        self.keys.get(index)
    }

    pub(super) fn head(&self, index: usize) -> Option<&InFlight> {
        self.keys.get(index)?.waiting.front()
    }

    /// Appends `item` to its key. Returns the key if it is new, and so free.
    pub(super) fn push(&mut self, id: LaneId, item: InFlight, ready: &mut impl ReadyKeys) -> Option<usize> {
        let key = match self.indexes.entry(id) {
            Entry::Occupied(index) => self.keys.get_mut(*index.get())?,
            Entry::Vacant(new) => {
                let id = new.key().clone();
                let waiting = VecDeque::from([item]);
                let key = Key { id, waiting, state: State::Free, needs_lane: false, wait_reason: None };
                self.shared.broker_lanes.fetch_add(1, Relaxed);
                return Some(*new.insert(self.keys.insert(key)));
            }
        };
        match key.state {
            // If the lane has just ended, the end of its ticket takes the message back.
            State::InLane => _ = self.queues.push([(key.id.clone(), item)]),
            State::Ready => {
                key.waiting.push_back(item);
                ready.record_arrival(key);
            }
            State::Free | State::Running { .. } => key.waiting.push_back(item),
        }
        None
    }

    pub(super) fn put_back(&mut self, mut item: InFlight, resume: Resume) {
        let Some(key) = item.ticket.take().and_then(|ticket| self.keys.get_mut(ticket.key)) else { return };
        key.waiting.push_front(item);
        if let Resume::InLane(wait_reason) = resume {
            // A snooze also holds the duplicates in front of its message.
            let is_delay = |reason: &mut Box<_>| matches!(**reason, Wait::Later { why: Later::NotYet, .. });
            (key.needs_lane, key.wait_reason) =
                (true, wait_reason.map(Box::new).or(key.wait_reason.take_if(is_delay)));
        }
    }

    /// Returns the key if it is free now.
    pub(super) fn end_ticket(&mut self, index: usize, was_slow: bool) -> Option<usize> {
        let key = self.keys.get_mut(index)?;
        if was_slow {
            self.shared.slow_lanes.record(&key.id, true);
        }
        match &mut key.state {
            State::Running { tickets: tickets @ 2.., .. } => {
                *tickets -= 1;
                return None;
            }
            State::InLane => {
                key.waiting = self.queues.remove(&key.id);
                self.in_lanes -= 1;
            }
            _ => {}
        }
        key.state = State::Free;
        Some(index)
    }

    /// Decides how a free key continues, or removes it if it has no message.
    pub(super) fn route(&mut self, index: usize, ready: &mut impl ReadyKeys) {
        let Some(key) = self.keys.get_mut(index) else { return };
        key.state = State::Ready;
        let Some(head) = key.waiting.front() else {
            self.indexes.remove(&self.keys.remove(index).id);
            self.shared.broker_lanes.fetch_sub(1, Relaxed);
            return;
        };
        let needs_lane = key.needs_lane || head.is_closing() || !self.shared.flow.mode.get().is_enforced();
        if needs_lane || !ready.add(self, index) {
            self.start_lane(index);
        }
    }

    pub(super) fn start_lane(&mut self, index: usize) {
        let Some(key) = self.keys.get_mut(index) else { return };
        (key.state, key.needs_lane) = (State::InLane, false);
        self.in_lanes += 1;
        self.queues.insert(key.id.clone(), std::mem::take(&mut key.waiting));
        let ticket =
            KeyTicket { events: self.events.clone(), key: index, index_in_batch: 0, was_slow: false };
        let gated = Some(lane::GatedKey { ticket, first_wait: key.wait_reason.take() });
        self.tasks.spawn(lane::process(
            Arc::clone(&self.shared),
            Arc::clone(&self.queues),
            key.id.clone(),
            gated,
        ));
    }

    /// Moves from one to `max` messages of a ready key into `items`, each with a ticket. Returns how many it had.
    pub(super) fn take(
        &mut self,
        index: usize,
        max: usize,
        now: Duration,
        items: &mut Vec<InFlight>,
    ) -> usize {
        let Some(key) = self.keys.get_mut(index) else { return 0 };
        let len = key.waiting.len();
        key.state = State::Running { tickets: len.min(max), since: now };
        for mut item in key.waiting.drain(..len.min(max)) {
            item.ticket = Some(KeyTicket {
                events: self.events.clone(),
                key: index,
                index_in_batch: items.len(),
                was_slow: false,
            });
            items.push(item);
        }
        len
    }

    /// Offloads the messages behind slow ones, and gives closing messages to lanes, which drop them. The revocation of
    /// a partition waits until its messages are gone.
    pub(super) fn sweep(&mut self, ready: &mut impl ReadyKeys, now: Duration) {
        let delay = offload_delay(&self.shared);
        let batch_size = self.shared.batch.map_or(0, |batch| batch.max_len);
        for (_, key) in &mut self.keys {
            // A key with a whole batch waiting would take the capacity of the others.
            let slow_after = if key.waiting.len() >= batch_size { OFFLOAD_AFTER } else { delay };
            if matches!(key.state, State::Running { since, .. } if since + slow_after <= now) {
                // A message that has just returned needs its content to begin its wait.
                let behind = key.waiting.iter_mut().skip(key.needs_lane.into());
                behind.rev().all(|item| item.can_offload() && item.offload());
            }
        }
        ready.retain(self, |keys, index| {
            let is_closing = keys.head(index).is_some_and(InFlight::is_closing);
            if is_closing {
                keys.start_lane(index);
            }
            !is_closing
        });
    }
}
