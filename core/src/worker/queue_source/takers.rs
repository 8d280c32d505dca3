//! The three ways to take entries: a consumer's stored messages, jobs from a pool, and either from shards.

use super::demand::{Demand, Need, SWEEP_INTERVAL};
use super::runs::{self, Group};
use super::share::Share;
use super::{InFlightEntries, MAX_BATCH, MAX_BATCH_BYTES, QueueSource, Role, lock};
use crate::error::StoreError;
use crate::health::QueueIssueKind;
use crate::store::queue::{Take, Taken, TakenBatch};

/// The result of one take.
#[derive(Default)]
pub(super) struct Batch {
    pub(super) groups: Vec<Group>,
    /// Whether an immediate next take may return more.
    pub(super) more: bool,
}

impl From<TakenBatch> for Batch {
    fn from(TakenBatch { entries, more }: TakenBatch) -> Self {
        Self { groups: entries.into_iter().map(Group::single).collect(), more }
    }
}

impl QueueSource<'_> {
    fn request(&self, skip: Vec<u64>, limit: usize) -> Take {
        let (queue, shards) = (self.in_flight.queue.clone(), lock(&self.shards).clone());
        Take { queue, shards, skip, limit, bytes: MAX_BATCH_BYTES }
    }

    pub(super) async fn take_from_shards(&self) -> Result<TakenBatch, StoreError> {
        let InFlightEntries { store, taken, .. } = &*self.in_flight;
        let mut take = self.request(taken.to_skip(store.clock.monotonic()), MAX_BATCH);
        if self.role == Role::Consumer {
            // The intake applies no backpressure to these entries.
            let (limits, (count, bytes, _)) = (self.shared.budget.limits(), self.shared.budget.usage());
            let is_full = !take.skip.is_empty() && (count >= limits.deliveries || bytes >= limits.bytes);
            take.limit = if is_full { 0 } else { MAX_BATCH.min(limits.deliveries) };
        }
        if take.shards.is_empty() || take.limit == 0 {
            return Ok(TakenBatch::default());
        }
        store.call(store.queue_store()?.take(take)).await
    }

    async fn take_from_pool(&self, take: Take) -> Result<TakenBatch, StoreError> {
        let store = &self.in_flight.store;
        let bytes = take.bytes;
        match store.in_order() {
            Some(queue) => Ok(runs::limit(store.call(queue.take_in_order(self.holder, take)).await?, bytes)),
            None => store.call(store.queue_store()?.take_pooled(self.holder, take)).await,
        }
    }

    async fn hand_back(&self) -> Result<(), StoreError> {
        let taken = &self.in_flight.taken;
        if taken.begin_hand_back() {
            // This is a separate call, because skipping a declined entry would keep its reservation.
            self.take_from_pool(self.request(taken.in_flight(), 0)).await?;
            self.issue(QueueIssueKind::Take).clear();
            self.arrivals.notify_waiters();
        }
        Ok(())
    }

    fn runs_per_slot(&self) -> usize {
        self.shared.batch.map_or(1, |(size, _)| size)
    }

    /// Takes what fits into a consumer's `share`. Returns `None` if nothing does.
    pub(super) async fn take_stored(
        &self,
        demand: &Demand<'_>,
        share: &mut Share<'_>,
    ) -> Result<Option<Batch>, StoreError> {
        let (flow, taken) = (&self.shared.flow, &self.in_flight.taken);
        if flow.pause.is_paused() {
            taken.withdraw_unstarted(flow.clock.monotonic());
        }
        self.hand_back().await?;
        let need = match (share.free_slots(), share.room()) {
            _ if flow.pause.is_paused() => Need::Resumption,
            (slots @ 1.., Ok(room)) if !room.is_used_up() => {
                let limit = slots.saturating_mul(self.runs_per_slot()).min(room.messages);
                let take =
                    Take { bytes: room.bytes, ..self.request(taken.to_skip(flow.clock.monotonic()), limit) };
                let TakenBatch { entries, more } = self.take_from_pool(take).await?;
                let groups =
                    runs::group(runs::split(entries, room.messages), self.runs_per_slot(), Some(share));
                return Ok(Some(Batch { groups, more }));
            }
            (1.., Err(wait)) => Need::Time(wait),
            _ => Need::Time(SWEEP_INTERVAL),
        };
        demand.wait(need).await;
        Ok(None)
    }

    /// Hands back the jobs that the worker can't start, and takes those that it can. Returns `None` if it needs none now.
    pub(super) async fn take_jobs(
        &self,
        demand: &mut Demand<'_>,
        share: &mut Share<'_>,
        can_receive: bool,
    ) -> Result<Option<Batch>, StoreError> {
        let InFlightEntries { store, taken, .. } = &*self.in_flight;
        let take = |limit| self.take_from_pool(self.request(taken.to_skip(store.clock.monotonic()), limit));
        demand.sweep();
        self.hand_back().await?;
        let per_slot = self.runs_per_slot();
        let max_retries = share.free_slots().saturating_mul(per_slot);
        let need = match demand.need() {
            _ if !can_receive => return Ok(None),
            Need::Entries(limit) if store.in_order().is_none() => return Ok(Some(take(limit).await?.into())),
            Need::Entries(limit) => {
                // The store gives half of the limit to due retries, even if none of them may start.
                let TakenBatch { entries, more } =
                    take(if max_retries == 0 { 2 * limit } else { limit }).await?;
                let mut new = runs::split(entries, MAX_BATCH);
                let taken_count = new.len();
                let is_retry = |run: &mut Vec<Taken>| run.iter().any(|entry| entry.history.failures > 0);
                let mut retries: Vec<_> = new.extract_if(.., is_retry).collect();
                retries.truncate(max_retries);
                new.truncate(limit);
                let has_surplus = retries.len() + new.len() < taken_count;
                let mut groups = runs::group(retries, per_slot, Some(share));
                groups.extend(runs::group(new, per_slot, None));
                if has_surplus {
                    taken.request_hand_back();
                }
                if !has_surplus || !groups.is_empty() {
                    return Ok(Some(Batch { groups, more: more || has_surplus }));
                }
                self.hand_back().await?;
                Need::Time(SWEEP_INTERVAL)
            }
            Need::Probe => {
                let mut batch = take(MAX_BATCH).await?;
                batch.more |= batch.entries.len() > 1;
                demand.select_probe(&mut batch.entries);
                return Ok(Some(batch.into()));
            }
            need => need,
        };
        // This worker may have received a wake-up that another can use.
        self.arrivals.notify_waiters();
        demand.wait(need).await;
        Ok(None)
    }
}
