//! Keeps the key of a dead letter without an ID held while its message is redriven under another ID.

use super::candidate::Candidate;
use crate::claim::Fence;
use crate::error::StoreError;
use crate::message::stand_in::StandInKey;
use crate::operator::{Operator, join_calls};
use crate::queue_format::{order_hash, successors};
use crate::store::queue::{Entry, EntryId, QueueName};

impl Candidate {
    /// Returns the key of the dead letter itself, if that has a stand-in ID.
    pub(super) fn stand_in(&self) -> Option<StandInKey> {
        StandInKey::parse(&self.stored.key()?)
    }
}

impl Operator {
    /// Enqueues `candidate` although a duplicate has its key. The claim makes that duplicate skip its run.
    pub(crate) async fn pass_duplicate(
        &self,
        candidate: &Candidate,
        queue: &QueueName,
        in_order: bool,
    ) -> Result<(), StoreError> {
        let entry = candidate.request(queue, None, in_order)?.entry;
        // The duplicate has the usual entry ID.
        let id = EntryId::named(&candidate.key, Fence::default(), "einmal:successor");
        let order = order_hash(id, &entry.body).unwrap_or(entry.order);
        self.call(self.queue()?.push(vec![Entry { id, order, ..entry }])).await
    }

    /// Stores the [`successors`] of those `candidates` that have a stand-in ID. Call it before they are enqueued.
    pub(crate) async fn store_successors(&self, candidates: Vec<&Candidate>) -> Result<(), StoreError> {
        let mut calls = Vec::new();
        for candidate in candidates {
            let Some(stand_in) = candidate.stand_in() else { continue };
            // An event without an ID becomes a dead letter of its own.
            let key_of = |part: &Candidate| {
                if part.lacks_key(None) { part.stored.key() } else { Some(part.key.clone()) }
            };
            let keys: Vec<_> =
                candidate.parts().iter().filter_map(key_of).filter(|key| key != stand_in.key()).collect();
            if !keys.is_empty() {
                calls.push(async move { successors::write(&self.store, &stand_in, &keys).await });
            }
        }
        join_calls(calls).await.map(drop)
    }
}
