//! Behind a router that shares transactions, passes each key on by the route of its next message.
//!
//! Invariant: A route that can't share a transaction keeps its concurrency.
//! Tested by `other_routes_keep_their_concurrency`.

use std::time::Duration;

use super::ReadyKeys;
use super::batches::Batches;
use super::keys::{Key, Keys};
use super::singles::Singles;
use crate::worker::state::in_flight::InFlight;
use crate::worker::state::ticket::PartitionId;

pub(super) struct ByRoute {
    pub(super) batches: Batches,
    pub(super) singles: Singles,
}

impl ReadyKeys for ByRoute {
    fn add(&mut self, keys: &Keys, key: usize) -> bool {
        if keys.head(key).is_some_and(InFlight::runs_singly) {
            self.singles.add(keys, key)
        } else {
            self.batches.add(keys, key)
        }
    }

    fn record_arrival(&mut self, key: &Key) {
        if !key.waiting.front().is_some_and(InFlight::runs_singly) {
            self.batches.record_arrival(key);
        }
    }

    fn record_batch_end(&mut self, partition: &PartitionId) {
        self.batches.record_batch_end(partition);
    }

    fn retain(&mut self, keys: &mut Keys, stays: fn(&mut Keys, usize) -> bool) {
        self.batches.retain(keys, stays);
        self.singles.retain(keys, stays);
    }

    fn start(&mut self, keys: &mut Keys, now: Duration) -> Option<Duration> {
        let batches_at = self.batches.start(keys, now);
        let singles_at = self.singles.start(keys, now);
        batches_at.into_iter().chain(singles_at).min()
    }

    async fn slot_freed(&mut self) {
        tokio::select! {
            biased;
            () = self.batches.slot_freed() => {}
            () = self.singles.slot_freed() => {}
        }
    }
}
