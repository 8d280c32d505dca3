//! Receives deliveries from the source while there is capacity, and routes each to its lane, to the key gate or to
//! the unordered dispatcher.

pub(super) mod budget;
pub(super) mod in_flight;

use std::sync::Arc;

use tokio::sync::mpsc;

use self::in_flight::InFlight;
use super::input::erased::{AnySource, ErasedIncoming};
use super::lifecycle::tasks::Spawner;
use super::processing::key_gate::KeyGate;
use super::processing::lane;
use super::processing::ordering::LaneId;
use super::processing::task_queues::TaskQueues;
use super::processing::unordered::Unordered;
use super::quota::Amount;
use super::reports::missing_keys::MissingKeys;
use super::{Lanes, Shared};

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
    let stored_dispatcher = Unordered::new(Arc::clone(shared), tasks.clone(), lanes != Lanes::None);
    let queues = Arc::new(TaskQueues::new());
    let unordered = Unordered::new(Arc::clone(shared), tasks.clone(), lanes != Lanes::None);
    let gate = shared.order_rule.orders_by_key().then(|| KeyGate::start(shared, &tasks, &unordered));
    let mut arrived = Vec::new();
    let mut ordered = Vec::new();
    let mut missing_keys = MissingKeys::new(&shared.health, lanes == Lanes::Key);
    let mut route = |arrived: &mut Vec<ErasedIncoming>, unordered: &Arc<Unordered>| {
        let mut gated = Vec::with_capacity(gate.as_ref().map_or(0, |_| arrived.len()));
        let route_to_lane = |item: InFlight| {
            let lane = match item.message.queued() {
                Some(entry) => entry.run.lane.map(LaneId::from_run),
                None => {
                    let lane = shared.order_rule.lane_id(lanes, &item.message.delivery);
                    missing_keys.observe(item.message.delivery.position().source(), lane.is_some());
                    lane
                }
            };
            let Some(lane) = lane else { return Some(item) };
            let next = if gate.is_some() && lane.is_record_key() { &mut gated } else { &mut ordered };
            next.push((lane, item));
            None
        };
        unordered.receive(InFlight::receive(shared, arrived).into_iter().filter_map(route_to_lane).collect());
        if let Some(gate) = &gate {
            gate.receive(gated);
        }
        for id in queues.push(ordered.drain(..)) {
            tasks.spawn(lane::process(Arc::clone(shared), Arc::clone(&queues), id, None));
        }
    };
    loop {
        let mut next = tokio::select! {
            biased;
            Some(1..) = async { Some(stored.as_mut()?.recv_many(&mut arrived, usize::MAX).await) } => {
                route(&mut arrived, &stored_dispatcher);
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
            capacity = capacity - Amount::of_one(incoming.message.delivery.footprint());
            arrived.push(incoming);
            next = if capacity.is_used_up() || arrived.len() == MAX_BATCH { None } else { source.try_next() };
        }
        let is_full = arrived.len() == MAX_BATCH;
        let has_ended = matches!(next, Some(None));
        route(&mut arrived, &unordered);
        if has_ended {
            return;
        }
        // Yield, so that a source that is always ready does not starve other tasks.
        if is_full { tokio::task::yield_now().await } else { tokio::task::coop::consume_budget().await }
    }
}
