//! Passes the next message of each ready key to the unordered dispatcher, as slots become free.
//!
//! Invariant: A ready key gets a slot as soon as its own lane would.
//! Tested by `keys_without_a_backlog_get_their_share_of_busy_handlers`.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::sync::{AcquireError, OwnedSemaphorePermit};
use tokio::task::coop::unconstrained;

use super::keys::{Key, Keys};
use super::{ReadyKeys, prefers_lane};
use crate::flow::admission::control::Admission;
use crate::worker::Shared;
use crate::worker::intake::in_flight::InFlight;
use crate::worker::processing::unordered::{MAX_CLAIM_BATCH, SLOT_LINGER, Unordered};

pub(super) struct Singles {
    unordered: Arc<Unordered>,
    ready: VecDeque<usize>,
    slots: Option<OwnedSemaphorePermit>,
    /// A place in the semaphore's queue for each ready key that has no slot yet.
    places: FuturesUnordered<BoxFuture<'static, Result<OwnedSemaphorePermit, AcquireError>>>,
    /// When the wait for more slots ends.
    linger_end: Option<Duration>,
}

impl Singles {
    pub(super) fn new(unordered: Arc<Unordered>) -> Self {
        Self {
            unordered,
            ready: VecDeque::new(),
            slots: None,
            places: FuturesUnordered::new(),
            linger_end: None,
        }
    }

    fn slot_count(&self) -> usize {
        self.slots.as_ref().map_or(0, OwnedSemaphorePermit::num_permits)
    }

    fn add_slots(&mut self, more: OwnedSemaphorePermit) {
        match &mut self.slots {
            Some(slots) => slots.merge(more),
            None => self.slots = Some(more),
        }
    }

    fn collect_slots(&mut self, shared: &Shared) {
        for _ in self.slot_count() + self.places.len()..self.ready.len() {
            match Arc::clone(&shared.slots).try_acquire_owned() {
                Ok(slot) => self.add_slots(slot),
                Err(_) => self.places.push(Box::pin(Arc::clone(&shared.slots).acquire_owned())),
            }
        }
        while let Some(Some(Ok(slot))) = unconstrained(self.places.next()).now_or_never() {
            self.add_slots(slot);
        }
    }

    /// Starts a key for each of `slots`. Those that are not admitted now wait in their lanes.
    fn start_with(&mut self, slots: OwnedSemaphorePermit, keys: &mut Keys, now: Duration) {
        let count = slots.num_permits();
        let mut admitted = unconstrained(Admission::acquire(&keys.shared.flow)).now_or_never();
        let max = admitted.as_mut().map_or(0, |(admission, _)| admission.extend_to(count, false));
        let mut items = Vec::with_capacity(max);
        for key in self.ready.drain(..count) {
            if items.len() < max && !keys.head(key).is_some_and(InFlight::is_key_held) {
                keys.take(key, 1, now, &mut items);
            } else {
                keys.start_lane(key);
            }
        }
        if let Some((admission, permit)) = admitted.filter(|_| !items.is_empty()) {
            keys.tasks.spawn(Arc::clone(&self.unordered).run_concurrently(items, slots, admission, permit));
        }
    }
}

impl ReadyKeys for Singles {
    fn add(&mut self, keys: &Keys, key: usize) -> bool {
        let (Some(Key { id, waiting, .. }), Some(head)) = (keys.get(key), keys.head(key)) else {
            return false;
        };
        let needs_lane = prefers_lane(&keys.shared, waiting.len())
            || keys.shared.slow_lanes.contains(id)
            || head.is_offloaded()
            || !keys.shared.flow.identifier.is_cheap(&head.message.delivery)
            || head.awaits_held_keys()
            || head.is_key_held();
        self.ready.extend((!needs_lane).then_some(key));
        !needs_lane
    }

    fn retain(&mut self, keys: &mut Keys, stays: fn(&mut Keys, usize) -> bool) {
        self.ready.retain(|&key| stays(keys, key));
    }

    fn start(&mut self, keys: &mut Keys, now: Duration) -> Option<Duration> {
        self.collect_slots(&keys.shared);
        let wanted = self.ready.len().min(keys.shared.handlers / 2);
        if (1..wanted).contains(&self.slot_count())
            && keys.shared.handler.commits_on_server()
            && now < *self.linger_end.get_or_insert(now + SLOT_LINGER)
        {
            return self.linger_end;
        }
        self.linger_end = None;
        if let Some(mut slots) = self.slots.take() {
            while let count @ 1.. = slots.num_permits().min(self.ready.len()).min(MAX_CLAIM_BATCH) {
                self.start_with(slots.split(count)?, keys, now);
            }
        }
        if self.ready.is_empty() && !self.places.is_empty() {
            self.places.clear();
        }
        None
    }

    async fn slot_freed(&mut self) {
        match self.places.next().await {
            Some(Ok(slot)) => self.add_slots(slot),
            _ => std::future::pending().await,
        }
    }
}
