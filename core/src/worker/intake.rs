//! Receives deliveries from the source while there is capacity, and routes each to its lane, to the key gate or to
//! the unordered dispatcher.

use std::sync::Arc;

use tokio::sync::mpsc;

use crate::flow::ordering::LaneKind;
use crate::flow::ordering::Lanes;
use crate::worker::processing::key_gate::KeyGate;
use crate::worker::processing::lane;
use crate::worker::processing::task_queues::TaskQueues;
use crate::worker::processing::unordered::Unordered;
use crate::worker::quota::Amount;
use crate::worker::reports::missing_keys::MissingKeys;
use crate::worker::source::erased::{AnySource, ErasedIncoming};
use crate::worker::state::Shared;
use crate::worker::state::in_flight::InFlight;
use crate::worker::state::lane_id::LaneId;
use crate::worker::tasks::Spawner;

/// The most deliveries that are received in one round.
const MAX_BATCH: usize = 64;

/// Runs until the source ends. No delivery is lost if the future is dropped.
///
/// `stored` brings a consumer's stored and redriven messages. They never share a lane with the broker's messages. They
/// have a limit of their own and ignore backpressure, which may end only when they have drained.
pub(super) async fn run_intake(
    shared: &Arc<Shared>,
    source: &mut dyn AnySource,
    mut stored: Option<mpsc::Receiver<ErasedIncoming>>,
    lanes: Lanes,
    tasks: Spawner,
) {
    let mut router = Router::new(shared, lanes, &tasks);
    loop {
        let mut next = tokio::select! {
            biased;
            Some(1..) = async { Some(stored.as_mut()?.recv_many(&mut router.arrived, usize::MAX).await) } => {
                router.route(Origin::Store);
                continue;
            }
            next = async {
                shared.budget.wait_for_capacity().await;
                source.next().await
            } => Some(next),
        };
        let mut capacity = shared.budget.capacity();
        // Also take what is ready without waiting. Sizes are unknown in advance, so one delivery can exceed the byte
        // limit.
        while let Some(Some(incoming)) = next {
            capacity = capacity - Amount::of_one(incoming.delivery.footprint());
            router.arrived.push(incoming);
            next = if capacity.is_used_up() || router.arrived.len() == MAX_BATCH {
                None
            } else {
                source.try_next()
            };
        }
        let is_full = router.arrived.len() == MAX_BATCH;
        let has_ended = matches!(next, Some(None));
        router.route(Origin::Source);
        if has_ended {
            return;
        }
        // Yield, so that a source that is always ready does not starve other tasks.
        if is_full { tokio::task::yield_now().await } else { tokio::task::coop::consume_budget().await }
    }
}

/// Where the deliveries of one round come from.
#[derive(Clone, Copy)]
enum Origin {
    Source,
    Store,
}

/// Passes each delivery to the executor that its order requires.
struct Router<'a> {
    shared: &'a Arc<Shared>,
    lanes: Lanes,
    tasks: &'a Spawner,
    missing_keys: MissingKeys,
    /// The deliveries of this round that go to lanes. It is a field only so that its memory is reused.
    ordered: Vec<(LaneId, InFlight)>,
    /// The deliveries of this round.
    arrived: Vec<ErasedIncoming>,
    gate: Option<KeyGate>,
    unordered: Arc<Unordered>,
    queues: Arc<TaskQueues<LaneId, InFlight>>,
    /// Runs the unordered messages from the store.
    stored_dispatcher: Arc<Unordered>,
}

impl<'a> Router<'a> {
    fn new(shared: &'a Arc<Shared>, lanes: Lanes, tasks: &'a Spawner) -> Self {
        let stored_dispatcher = Unordered::new(Arc::clone(shared), tasks.clone(), lanes != Lanes::None);
        let queues = Arc::new(TaskQueues::new());
        let unordered = Unordered::new(Arc::clone(shared), tasks.clone(), lanes != Lanes::None);
        let gate = shared.flow.order_rule.orders_by_key().then(|| KeyGate::start(shared, tasks, &unordered));
        let missing_keys =
            MissingKeys::new(&shared.health, lanes == Lanes::Key, shared.flow.identifier.order_field.clone());
        Self {
            shared,
            lanes,
            tasks,
            missing_keys,
            ordered: Vec::new(),
            arrived: Vec::new(),
            gate,
            unordered,
            queues,
            stored_dispatcher,
        }
    }

    /// Routes the deliveries in `arrived`, and empties it.
    fn route(&mut self, origin: Origin) {
        let mut gated = Vec::with_capacity(if self.gate.is_some() { self.arrived.len() } else { 0 });
        let received = InFlight::receive(self.shared, self.lanes, &mut self.arrived);
        // Unlike a loop, this reuses the vector's memory for the unordered deliveries.
        let unordered = Vec::from_iter(received.into_iter().filter_map(|item| {
            self.check_key(&item);
            let Some(lane) = LaneId::new(item.message.order().lane, item.position()) else {
                return Some(item);
            };
            let is_gated = self.gate.is_some() && lane.is_record_key();
            let next = if is_gated { &mut gated } else { &mut self.ordered };
            next.push((lane, item));
            None
        }));
        match origin {
            Origin::Source => self.unordered.receive(unordered),
            Origin::Store => self.stored_dispatcher.receive(unordered),
        }
        if let Some(gate) = &self.gate {
            gate.receive(gated);
        }
        // Only a lane that was idle needs a new task.
        for id in self.queues.push(self.ordered.drain(..)) {
            self.tasks.spawn(lane::process(Arc::clone(self.shared), Arc::clone(&self.queues), id, None));
        }
    }

    /// Notes a broker's delivery that lacks the key by which it should be ordered.
    fn check_key(&self, item: &InFlight) {
        let Some(delivery) = item.content.loaded().filter(|_| !item.message.is_queued()) else { return };
        // The order of its partition would hide a wrong pointer, until a message fails and others overtake it.
        let needs_key = delivery.is_ordered_by_field() || delivery.position().partition().is_none();
        let has_order = match item.message.order().lane {
            LaneKind::None => false,
            LaneKind::Partition => !needs_key,
            LaneKind::Key(_) | LaneKind::Run(_) => true,
        };
        self.missing_keys.observe(
            delivery.position().source(),
            has_order,
            delivery.marks().shares_missing_key,
        );
    }
}
