//! Takes deliveries from the source while there is room, and sorts them into lanes.

use std::sync::Arc;

use tokio::sync::mpsc;

use super::erased::{AnySource, erase};
use super::item::Item;
use super::queues::Queues;
use super::quota::Amount;
use super::source::Incoming;
use super::tasks::Spawner;
use super::unordered::Unordered;
use super::{Lanes, Shared, lane};
use crate::jobs::JobAck;

/// The most that are taken in at once.
const AT_ONCE: usize = 64;

/// Ends with the source. Nothing is lost when it is dropped.
///
/// What is `redriven` comes first, for its redrive bounds it. It keeps no order: in a lane it would hold up the broker's messages.
pub(super) async fn take_in(
    shared: &Arc<Shared>,
    source: &mut dyn AnySource,
    mut redriven: mpsc::Receiver<Incoming<JobAck>>,
    lanes: Lanes,
    tasks: Spawner,
) {
    let beside = Unordered::new(Arc::clone(shared), tasks.clone(), lanes != Lanes::None);
    let (queues, unordered) =
        (Arc::new(Queues::new()), Unordered::new(Arc::clone(shared), tasks.clone(), lanes != Lanes::None));
    let (mut arrived, mut ordered) = (Vec::new(), Vec::new());
    loop {
        shared.budget.wait_for_room().await;
        let mut next = tokio::select! {
            biased;
            Some(incoming) = redriven.recv() => {
                beside.receive(Item::receive(shared, &mut vec![erase(incoming)]));
                continue;
            }
            next = source.next() => Some(next),
        };
        let mut room = shared.budget.room();
        // And what is there already. The bound on bytes is passed by at most one, whose size nobody knows before.
        while let Some(Some(incoming)) = next {
            room = room - Amount::of_one(incoming.delivery.size());
            arrived.push(incoming);
            next = if room.is_used_up() || arrived.len() == AT_ONCE { None } else { source.try_next() };
        }
        let (is_full, has_ended) = (arrived.len() == AT_ONCE, matches!(next, Some(None)));
        let sort = |item: Item| {
            let Some(lane) = lanes.of(&item.message.delivery) else { return Some(item) };
            ordered.push((lane, item));
            None
        };
        unordered.receive(Item::receive(shared, &mut arrived).into_iter().filter_map(sort).collect());
        for id in queues.push(ordered.drain(..)) {
            tasks.spawn(lane::process(Arc::clone(shared), Arc::clone(&queues), id));
        }
        if has_ended {
            return;
        }
        // A source that is always ready must leave its thread to the others too.
        if is_full { tokio::task::yield_now().await } else { tokio::task::coop::consume_budget().await }
    }
}
