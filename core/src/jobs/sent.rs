//! Turns a job that was stored with a transaction into an accepted job, so that it can be cancelled or rescheduled.
//!
//! Such a job has an entry, but no record yet. Its copy is accepted before that entry is removed, so a crash in between
//! leaves a duplicate and loses nothing. A worker that has already taken the entry is stopped by the record.

use std::time::Duration;

use super::Jobs;
use crate::claim::{Fence, Phase};
use crate::error::StoreError;
use crate::message::id::DedupKey;
use crate::queue_format::{DecodedEntry, entry_id, order_hash, sent_entry_id};
use crate::store::queue::{
    AcceptAnswer, AcceptRequest, DelayEnd, EndDelayRequest, Entry, EntryLocation, InOrderQueue, Listed,
    Shard, Verdict, Wake,
};

impl Jobs {
    /// Replaces all sent entries of `key` with one accepted entry. `new_delay` is `None` if the job will be cancelled.
    pub(super) async fn accept_sent(
        &self,
        key: &DedupKey,
        new_delay: Option<Duration>,
    ) -> Result<(), StoreError> {
        let store = &self.shared.store;
        let Some(in_order) = store.in_order() else { return Ok(()) };
        let id = sent_entry_id(key);
        let is_cancelled = new_delay.is_none();
        let mut after = 0;
        // An entry that becomes due meanwhile gets a higher number, and is found again.
        while let Some((sent, remaining)) =
            store.call(in_order.__private_next_with_id(&self.shared.queue, id, after)).await?
        {
            after = sent.number;
            let Some(request) = self.copy(key, &sent, new_delay.unwrap_or(remaining)) else { continue };
            let response = store.call(store.queue_store()?.accept(vec![request])).await?.pop();
            let is_obsolete = match response.ok_or_else(crate::store::missing_response)? {
                AcceptAnswer::Accepted(_) => true,
                AcceptAnswer::Known(record) if matches!(record.phase, Phase::Released { .. }) => true,
                // A due entry may be running, or hold the key of a dead letter. A delayed entry could outlive the record.
                AcceptAnswer::Known(_) | AcceptAnswer::Conflict => is_cancelled && !remaining.is_zero(),
            };
            if is_obsolete {
                self.remove(in_order, &sent, remaining).await?;
            }
        }
        Ok(())
    }

    fn copy(&self, key: &DedupKey, sent: &Listed, delay: Duration) -> Option<AcceptRequest> {
        let queue = self.shared.queue.clone();
        let stored = DecodedEntry::read(&queue, &sent.body)?.key_and_fingerprint;
        let (key, fingerprint) = stored.filter(|(stored, _)| stored == key)?;
        let id = entry_id(&key);
        let entry = Entry { queue, id, order: order_hash(id, &sent.body)?, delay, body: sent.body.clone() };
        Some(AcceptRequest { key, fingerprint, failed_in: None, entry })
    }

    async fn remove(
        &self,
        in_order: &dyn InOrderQueue,
        sent: &Listed,
        remaining: Duration,
    ) -> Result<(), StoreError> {
        let store = &self.shared.store;
        let queue = &self.shared.queue;
        let number = sent.number;
        let Some(order) = order_hash(sent.id, &sent.body) else { return Ok(()) };
        let location = EntryLocation { shard: Shard { number: 0, fence: Fence::default() }, number, order };
        let first = store.call(in_order.first_entries(queue, vec![order])).await?.pop().flatten();
        if first.is_some_and(|first| first.listed.number == number) {
            store.call(store.queue_store()?.finish_pooled(queue, vec![(location, Verdict::Done)])).await?;
            // The delay of the ordering key belonged to this entry.
            return store.call(in_order.wake(queue, Wake::Keys(vec![order]))).await.map(drop);
        }
        if remaining.is_zero() {
            store.call(store.queue_store()?.finish_pooled(queue, vec![(location, Verdict::Done)])).await?;
        }
        // An entry that is due stays delayed until a worker reads the queue.
        if self.is_still_waiting(in_order, sent).await? {
            let request =
                EndDelayRequest { queue: queue.clone(), number, order, remaining, end: DelayEnd::Remove };
            store.call(store.queue_store()?.end_delay(request)).await?;
        }
        Ok(())
    }

    /// An embedded store would read all delayed entries in search of one that is gone.
    async fn is_still_waiting(&self, in_order: &dyn InOrderQueue, sent: &Listed) -> Result<bool, StoreError> {
        let next =
            in_order.__private_next_with_id(&self.shared.queue, sent.id, sent.number.saturating_sub(1));
        Ok(self.shared.store.call(next).await?.is_some_and(|(next, _)| next.number == sent.number))
    }
}
