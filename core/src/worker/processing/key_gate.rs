//! Keeps each key's order under `order_by_key`, and lets different keys share claims, writes and batches.
//!
//! The gate runs nothing itself. When nothing of a key is running, it passes the key's next messages on:
//!
//! | case | to |
//! |---|---|
//! | The handler takes batches, or shares transactions. | A mixed lane of their partition ([`batches`]). |
//! | The key has only a few messages. | `Unordered::run_concurrently`, one message at a time ([`singles`]). |
//! | The key has a backlog, is slow, or must wait for anything but a slot. | A [lane](super::lane) of its own. |
//!
//! Behind a router, the [route](routes) of the key's next message decides whether the first case applies.
//!
//! A message that can't finish in the first two ways moves into the store if it has durable retries. Otherwise it
//! returns to the gate and waits in its key's own lane, as it does under plain `Lanes::Key`, which has no gate.
//!
//! Invariant: A key passes the gate only when each of its earlier messages is settled or has returned.
//! Tested by `keys_keep_their_order_through_failures_in_shared_claims_and_batches`.

mod batches;
mod keys;
mod routes;
mod singles;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use self::batches::Batches;
use self::keys::{Key, Keys};
use self::routes::ByRoute;
use self::singles::Singles;
use super::unordered::Unordered;
use crate::worker::state::Shared;
use crate::worker::state::in_flight::InFlight;
use crate::worker::state::lane_id::LaneId;
use crate::worker::state::ticket::{Event, PartitionId};
use crate::worker::tasks::Spawner;
use crate::worker::wait::offload::OFFER_INTERVAL;

/// From this many waiting messages on, a key is faster in its own lane, which need not wait for each outcome.
const MIN_LANE_BACKLOG: usize = 4;

/// Returns whether a healthy key with this many waiting messages belongs in its own lane.
pub(in crate::worker) const fn prefers_lane(shared: &Shared, waiting: usize) -> bool {
    shared.batch.is_none() && waiting >= MIN_LANE_BACKLOG
}

/// The intake's handle. When it is dropped, the gate finishes the messages that it has, and ends.
pub(in crate::worker) struct KeyGate(UnboundedSender<Event>);

impl KeyGate {
    pub(in crate::worker) fn start(
        shared: &Arc<Shared>,
        tasks: &Spawner,
        unordered: &Arc<Unordered>,
    ) -> Self {
        let (sender, events) = unbounded_channel();
        let keys = Keys::new(Arc::clone(shared), tasks.clone(), sender.clone());
        let singles = || Singles::new(Arc::clone(unordered));
        match shared.batch {
            Some(batch) if batch.is_routed => {
                tasks.spawn(run(keys, ByRoute { batches: Batches::new(batch), singles: singles() }, events));
            }
            Some(batch) => tasks.spawn(run(keys, Batches::new(batch), events)),
            None => tasks.spawn(run(keys, singles(), events)),
        }
        Self(sender)
    }

    pub(in crate::worker) fn receive(&self, items: Vec<(LaneId, InFlight)>) {
        if !items.is_empty() {
            let _ = self.0.send(Event::Arrived(items));
        }
    }
}

impl Drop for KeyGate {
    fn drop(&mut self) {
        let _ = self.0.send(Event::IntakeEnded);
    }
}

/// The keys whose next messages may run together with those of other keys.
trait ReadyKeys: Send {
    /// Adds a key, or returns `false` if it needs its own lane.
    fn add(&mut self, keys: &Keys, key: usize) -> bool;

    /// Records that a key that was added has one more message.
    fn record_arrival(&mut self, _: &Key) {}

    fn record_batch_end(&mut self, _: &PartitionId) {}

    /// Removes the keys for which `stays` returns `false`.
    fn retain(&mut self, keys: &mut Keys, stays: fn(&mut Keys, usize) -> bool);

    /// Starts what can start. Returns when to call this again, unless something happens earlier.
    fn start(&mut self, keys: &mut Keys, now: Duration) -> Option<Duration>;

    /// Completes when a slot has become free. This is cancel safe.
    fn slot_freed(&mut self) -> impl Future<Output = ()> + Send;
}

async fn run(mut keys: Keys, mut ready: impl ReadyKeys, mut events: UnboundedReceiver<Event>) {
    let flow = Arc::clone(&keys.shared.flow);
    let mut received = Vec::new();
    let mut freed = Vec::new();
    let mut has_intake = true;
    let mut sweep_at = Duration::ZERO;
    loop {
        for event in received.drain(..) {
            match event {
                Event::Arrived(items) => {
                    let new = items.into_iter().filter_map(|(id, item)| keys.push(id, item, &mut ready));
                    freed.extend(new);
                }
                Event::Returned(returned) => keys.put_back(returned.0, returned.1),
                Event::TicketEnded { key, was_slow } => freed.extend(keys.end_ticket(key, was_slow)),
                Event::BatchEnded(partition) => ready.record_batch_end(&partition),
                Event::IntakeEnded => (has_intake, sweep_at) = (false, Duration::ZERO),
            }
        }
        freed.drain(..).for_each(|key| keys.route(key, &mut ready));
        if !has_intake && keys.is_empty() {
            return;
        }
        let now = flow.clock.monotonic();
        if sweep_at <= now {
            keys.sweep(&mut ready, now);
            sweep_at = now + OFFER_INTERVAL;
        }
        let start_at = ready.start(&mut keys, now);
        let _scheduled = start_at.map(|_| flow.client.activity.progressing());
        let pause = start_at.unwrap_or(sweep_at).min(sweep_at).saturating_sub(now);
        tokio::select! {
            biased;
            () = ready.slot_freed() => {}
            _ = events.recv_many(&mut received, usize::MAX) => {}
            () = async { flow.clock.sleep(pause).await }, if !keys.are_all_in_lanes() => {}
        }
    }
}
