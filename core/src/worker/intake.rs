//! Receives deliveries from the source while there is capacity, and routes each to its lane or to the unordered
//! dispatcher.

use std::sync::Arc;

use tokio::sync::mpsc;

use super::erased::{AnySource, ErasedIncoming};
use super::in_flight::InFlight;
use super::quota::Amount;
use super::task_queues::TaskQueues;
use super::tasks::Spawner;
use super::unordered::Unordered;
use super::{Lanes, Shared, lane};

/// The most deliveries that are received in one round.
const MAX_BATCH: usize = 64;

/// Runs until the source ends. No delivery is lost if the future is dropped.
///
/// Redriven messages have priority, which is safe because a redrive is rate-limited. They are unordered, because in a
/// lane they would block the broker's messages.
pub(super) async fn run_intake(
    shared: &Arc<Shared>,
    source: &mut dyn AnySource,
    mut redriven: Option<mpsc::Receiver<ErasedIncoming>>,
    lanes: Lanes,
    tasks: Spawner,
) {
    let redrive_dispatcher = Unordered::new(Arc::clone(shared), tasks.clone(), lanes != Lanes::None);
    let (queues, unordered) = (
        Arc::new(TaskQueues::new()),
        Unordered::new(Arc::clone(shared), tasks.clone(), lanes != Lanes::None),
    );
    let (mut arrived, mut ordered) = (Vec::new(), Vec::new());
    loop {
        shared.budget.wait_for_capacity().await;
        let mut next = tokio::select! {
            biased;
            Some(incoming) = async { redriven.as_mut()?.recv().await } => {
                redrive_dispatcher.receive(InFlight::receive(shared, &mut vec![incoming]));
                continue;
            }
            next = source.next() => Some(next),
        };
        let mut capacity = shared.budget.capacity();
        // Also take what is ready without waiting. Sizes are unknown in advance, so one delivery can exceed the byte
        // limit.
        while let Some(Some(incoming)) = next {
            capacity = capacity - Amount::of_one(incoming.message.delivery.size());
            arrived.push(incoming);
            next = if capacity.is_used_up() || arrived.len() == MAX_BATCH { None } else { source.try_next() };
        }
        let (is_full, has_ended) = (arrived.len() == MAX_BATCH, matches!(next, Some(None)));
        let route_to_lane = |item: InFlight| {
            let Some(lane) = lanes.lane_id(&item.message.delivery) else { return Some(item) };
            ordered.push((lane, item));
            None
        };
        unordered
            .receive(InFlight::receive(shared, &mut arrived).into_iter().filter_map(route_to_lane).collect());
        for id in queues.push(ordered.drain(..)) {
            tasks.spawn(lane::process(Arc::clone(shared), Arc::clone(&queues), id));
        }
        if has_ended {
            return;
        }
        // Yield, so that a source that is always ready does not starve other tasks.
        if is_full { tokio::task::yield_now().await } else { tokio::task::coop::consume_budget().await }
    }
}
