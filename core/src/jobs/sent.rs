//! Turns a job that was stored with a transaction into an accepted job, so that it can be cancelled or rescheduled.
//!
//! Such a job has an entry, but no record yet. Its copy is accepted before that entry is removed, so a crash in between
//! leaves a duplicate and loses nothing. A worker that has already taken the entry is stopped by the record.

use std::time::Duration;

use super::Jobs;
use crate::claim::{Fence, Phase, Record, Transition};
use crate::error::StoreError;
use crate::message::id::DedupKey;
use crate::operator::Operator;
use crate::policy::Policy;
use crate::queue_format::{DecodedEntry, entry_id, order_hash, sent_entry_id};
use crate::store::DedupStoreExt;
use crate::store::queue::{
    AcceptAnswer, AcceptRequest, DelayEnd, EndDelayRequest, Entry, EntryLocation, Listed, NoteRequest, Shard,
    Verdict, Wake,
};

impl Jobs {
    /// Replaces all sent entries of `key` with one accepted entry, which is due at the same time.
    pub(super) async fn accept_sent(&self, key: &DedupKey, will_cancel: bool) -> Result<(), StoreError> {
        let store = &self.shared.store;
        let queue_store = store.queue_store()?;
        let id = sent_entry_id(key);
        let mut after = 0;
        // An entry that becomes due meanwhile gets a higher number, and is found again.
        while let Some((sent, remaining)) =
            store.call(queue_store.__private_next_with_id(&self.shared.queue, id, after)).await?
        {
            after = sent.number;
            let Some(mut request) = self.copy(key, &sent) else { continue };
            request.entry.delay = remaining.max(self.release_retry(key).await?);
            let response = store.call(queue_store.accept(vec![request])).await?.pop();
            let is_obsolete = match response.ok_or_else(crate::store::missing_response)? {
                AcceptAnswer::Accepted(_) => true,
                AcceptAnswer::Known(record) if matches!(record.phase, Phase::Released { .. }) => {
                    self.has_accepted_entry(key).await?
                }
                // A due entry may be running, or hold the key of a dead letter. A delayed entry could outlive the record, and then run.
                AcceptAnswer::Known(_) | AcceptAnswer::Conflict => will_cancel && !remaining.is_zero(),
            };
            if is_obsolete {
                self.remove(&sent, remaining).await?;
            }
        }
        Ok(())
    }

    async fn has_accepted_entry(&self, key: &DedupKey) -> Result<bool, StoreError> {
        let store = &self.shared.store;
        Ok(store.call(store.queue_store()?.note(entry_id(key), NoteRequest::Read)).await?.is_some())
    }

    /// A worker's claim gives the record of a sent job the lifetime of an accepted one, for which `accept` stores no
    /// entry. If the job waits for a retry, this gives the record an ordinary retention, and returns the time until that
    /// retry. A worker would otherwise run the copy before it is amended.
    async fn release_retry(&self, key: &DedupKey) -> Result<Duration, StoreError> {
        let store = &self.shared.store;
        let record = store.call(store.get(key)).await?;
        let Some(Phase::Released { not_before }) =
            record.filter(Record::is_accepted).map(|record| record.phase)
        else {
            return Ok(Duration::ZERO);
        };
        if self.has_accepted_entry(key).await? {
            return Ok(Duration::ZERO);
        }
        let delay = not_before.since(store.call(store.store_time()).await?);
        let retention = Policy::default().rules().retention;
        if let Ok(claim) = Operator::from_timed(store.clone()).claim_retaining(key, retention).await? {
            // The delay is the copy's, because the rules of this claim allow none.
            store.call(store.settle(&claim, Transition::Release { delay: Duration::ZERO })).await?;
        }
        Ok(delay)
    }

    fn copy(&self, key: &DedupKey, sent: &Listed) -> Option<AcceptRequest> {
        let queue = self.shared.queue.clone();
        let stored = DecodedEntry::read(&queue, &sent.body)?.key_and_fingerprint;
        let (key, fingerprint) = stored.filter(|(stored, _)| stored == key)?;
        let id = entry_id(&key);
        let order = order_hash(id, &sent.body)?;
        let entry = Entry { queue, id, order, delay: Duration::ZERO, body: sent.body.clone() };
        Some(AcceptRequest { key, fingerprint, failed_in: None, entry })
    }

    async fn remove(&self, sent: &Listed, remaining: Duration) -> Result<(), StoreError> {
        let store = &self.shared.store;
        let queue_store = store.queue_store()?;
        let queue = &self.shared.queue;
        let number = sent.number;
        let Some(order) = order_hash(sent.id, &sent.body) else { return Ok(()) };
        let location = EntryLocation { shard: Shard { number: 0, fence: Fence::default() }, number, order };
        let first = store.call(queue_store.first_entries(queue, vec![order])).await?.pop().flatten();
        if first.is_some_and(|first| first.listed.number == number) {
            store.call(queue_store.finish_pooled(queue, vec![(location, Verdict::Done)])).await?;
            // The delay of the ordering key belonged to this entry.
            return store.call(queue_store.wake(queue, Wake::Keys(vec![order]))).await.map(drop);
        }
        if remaining.is_zero() {
            store.call(queue_store.finish_pooled(queue, vec![(location, Verdict::Done)])).await?;
        }
        // An entry that is due stays delayed until a worker reads the queue.
        if self.is_still_waiting(sent).await? {
            let request =
                EndDelayRequest { queue: queue.clone(), number, order, remaining, end: DelayEnd::Remove };
            store.call(queue_store.end_delay(request)).await?;
        }
        Ok(())
    }

    /// An embedded store would read all delayed entries in search of one that is gone.
    async fn is_still_waiting(&self, sent: &Listed) -> Result<bool, StoreError> {
        let queue_store = self.shared.store.queue_store()?;
        let next =
            queue_store.__private_next_with_id(&self.shared.queue, sent.id, sent.number.saturating_sub(1));
        Ok(self.shared.store.call(next).await?.is_some_and(|(next, _)| next.number == sent.number))
    }
}
