//! The two ways to take entries from a pool: a consumer's stored messages, and jobs.

use super::demand::{Demand, Need, SWEEP_INTERVAL};
use super::next::{self, Capacity, Choice, Kind};
use super::runs::{self, Group, Run};
use super::share::{FreeSlots, Share};
use super::{InFlightEntries, MAX_BATCH, MAX_BATCH_BYTES, QueueSource, Role};
use crate::error::StoreError;
use crate::health::QueueIssueKind;
use crate::queue_format::DecodedEntry;
use crate::store::queue::{Take, Taken, TakenBatch};
use crate::worker::quota::Amount;

/// A batch handler gets the keys of one take in this many concurrent batches, even if they would fit into fewer. One
/// batch at a time may be slower than the messages arrive.
const MAX_PARTIAL_BATCHES: usize = 8;

/// The result of one take.
#[derive(Default)]
pub(super) struct Batch {
    pub(super) groups: Vec<Group>,
    /// Whether an immediate next take may return more.
    pub(super) more: bool,
}

impl From<TakenBatch> for Batch {
    fn from(TakenBatch { entries, more }: TakenBatch) -> Self {
        Self { groups: entries.into_iter().map(|entry| Group::new(vec![vec![entry]])).collect(), more }
    }
}

impl QueueSource<'_> {
    fn request(&self, skip: Vec<u64>, limit: usize) -> Take {
        let queue = self.in_flight.queue.clone();
        Take { queue, shards: Vec::new(), skip, limit, bytes: MAX_BATCH_BYTES }
    }

    async fn take_from_pool(&self, take: Take) -> Result<TakenBatch, StoreError> {
        let store = &self.in_flight.store;
        let bytes = take.bytes;
        let batch = store.call(store.queue_store()?.take_in_order(self.holder.token, take)).await?;
        Ok(runs::limit(batch, bytes))
    }

    pub(super) async fn hand_back(&self) -> Result<(), StoreError> {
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
        self.shared.uniform_batch_len().unwrap_or(1)
    }

    /// Takes up to `limit` runs. Overdue first retries go first if `retry_runs` retries may start.
    async fn take_runs(
        &self,
        limit: usize,
        bytes: usize,
        retry_runs: usize,
        refused: &[u64],
    ) -> Result<(Vec<(Kind, Run)>, bool), StoreError> {
        let InFlightEntries { store, queue, taken, schedule, .. } = &*self.in_flight;
        let first_retries = schedule.recent().take_overdue(retry_runs.min(limit), store.clock.monotonic());
        if !first_retries.is_empty()
            && let Err(error) = store.call(store.queue_store()?.prioritize(queue, first_retries)).await
        {
            tracing::debug!(%error, "first retries can't be moved ahead of other retries");
        }
        let mut take = Take { bytes, ..self.request(taken.to_skip(store.clock.monotonic()), limit) };
        take.skip.extend(refused);
        take.skip.sort_unstable();
        let TakenBatch { entries, more } = self.take_from_pool(take).await?;
        Ok((runs::split(entries).into_iter().map(|run| (self.kind_of(&run), run)).collect(), more))
    }

    fn kind_of(&self, run: &Run) -> Kind {
        let is_redriven = |first: &Taken| {
            DecodedEntry::read(&self.in_flight.queue, &first.body)
                .is_some_and(|entry| !entry.is_stored_message())
        };
        if run.iter().any(|entry| entry.history.failures > 0) {
            Kind::Retry
        } else if self.role == Role::Consumer && run.first().is_some_and(is_redriven) {
            Kind::Redrive
        } else {
            Kind::Ordinary
        }
    }

    /// Assigns the chosen runs to slots, of which each takes `ordinary_per_slot` ordinary runs.
    fn assign(&self, choice: Choice, ordinary_per_slot: usize, share: &mut Share<'_>) -> Vec<Group> {
        let flow = &self.shared.flow;
        let mut groups = Vec::new();
        for retry in choice.retries.iter().flatten() {
            flow.schedule.recent().record_start(retry.place.order, flow.clock.monotonic());
        }
        let kinds = [
            (Kind::Retry, choice.retries, self.runs_per_slot()),
            (Kind::Ordinary, choice.ordinary, ordinary_per_slot),
        ];
        for (kind, runs, per_slot) in kinds {
            let mut rest = runs.into_iter();
            while rest.len() > 0 {
                let mut group = Group::new(rest.by_ref().take(per_slot).collect());
                if kind == Kind::Retry || self.role == Role::Consumer {
                    group.permit = Some(share.acquire(kind, runs::amount(group.runs.iter().flatten())));
                }
                if kind == Kind::Ordinary && self.role == Role::Consumer && self.shared.has_order {
                    // A key keeps its lane between runs, so that a slow one leaves the reserve to others.
                    group.lane = group.runs.iter().flatten().next().map(|first| first.place.order);
                }
                groups.push(group);
            }
        }
        groups
    }

    /// Takes what fits into a consumer's `share`. Returns `None` if nothing does.
    pub(super) async fn take_stored(
        &self,
        demand: &Demand<'_>,
        share: &mut Share<'_>,
    ) -> Result<Option<Batch>, StoreError> {
        let flow = &self.shared.flow;
        let taken = &self.in_flight.taken;
        if flow.pause.is_paused() {
            taken.withdraw_unstarted(flow.clock.monotonic());
        }
        self.hand_back().await?;
        share.wait_for_demand().await;
        // A run may have ended meanwhile.
        self.hand_back().await?;
        share.yield_to_others().await;
        let free = share.free_slots();
        let need = match share.room(Amount::default()) {
            _ if flow.pause.is_paused() => Need::Resumption,
            // Without an ordinary slot, a retry would find no free handler either.
            Ok(room) if free.ordinary > 0 && !room.is_used_up() => {
                return self.fill(free, room, share).await.map(Some);
            }
            Ok(_) => Need::Time(SWEEP_INTERVAL),
            Err(wait) => Need::Time(wait),
        };
        demand.wait(need).await;
        Ok(None)
    }

    async fn fill(&self, free: FreeSlots, room: Amount, share: &mut Share<'_>) -> Result<Batch, StoreError> {
        let per_slot = self.runs_per_slot();
        let retry_runs =
            free.retries.saturating_mul(per_slot).min(room.messages).min(share.room_for_retries());
        let (look_ahead, refused) = share.look_ahead.plan(retry_runs, self.shared.flow.clock.monotonic());
        let limit = free.ordinary.saturating_mul(per_slot).min(room.messages).min(retry_runs + look_ahead);
        // The store gives half of the limit to due retries, even if none of them may start.
        let limit = limit.max(if retry_runs == 0 { 2 } else { 1 });
        let (offered, more) = self.take_runs(limit, room.bytes, retry_runs, refused).await?;
        // Long runs must leave capacity for one entry in each other slot.
        let other_slots = free.ordinary.saturating_sub(offered.len());
        let entry = runs::amount(offered.first().and_then(|(_, run)| run.first()));
        let kept = Amount { messages: other_slots, bytes: entry.bytes.saturating_mul(other_slots) };
        let entries = share.room(kept).unwrap_or_default();
        let capacity = Capacity { ordinary_runs: limit, retry_runs, entries, preferred: share.preferred };
        let choice = next::choose(offered, capacity);
        if !choice.surplus.is_empty() {
            self.in_flight.taken.request_hand_back();
        }
        if !choice.retries.is_empty() {
            share.preferred = if share.preferred == Kind::Retry { Kind::Redrive } else { Kind::Retry };
        }
        let more = share.look_ahead.record(&choice, retry_runs) || more;
        share.was_drained = !more;
        let full_batches = choice.ordinary.iter().flatten().count() / per_slot;
        let slots = self.batch_count(full_batches).min(free.ordinary);
        let per_slot = choice.ordinary.len().div_ceil(slots).min(per_slot);
        Ok(Batch { groups: self.assign(choice, per_slot, share), more })
    }

    /// Returns into how many batches to divide a take that has entries for this many `full_batches`.
    fn batch_count(&self, full_batches: usize) -> usize {
        let flow = &self.shared.flow;
        if flow.batches.window.is_shrunk() {
            full_batches.max(1)
        } else if flow.batches.outage.is_recent(flow.clock.monotonic()) {
            // A dependency that has just recovered gets no more calls than the backlog needs.
            full_batches + 1
        } else {
            full_batches.max(MAX_PARTIAL_BATCHES)
        }
    }

    /// Hands back the jobs that the worker can't start, and takes those that it can. Returns `None` if it needs none now.
    pub(super) async fn take_jobs(
        &self,
        demand: &mut Demand<'_>,
        share: &mut Share<'_>,
        can_receive: bool,
    ) -> Result<Option<Batch>, StoreError> {
        let InFlightEntries { store, taken, .. } = &*self.in_flight;
        demand.sweep();
        self.hand_back().await?;
        let per_slot = self.runs_per_slot();
        let retry_runs = share.free_slots().retries.saturating_mul(per_slot);
        let need = match demand.need() {
            _ if !can_receive => return Ok(None),
            Need::Entries(limit) => {
                // The store gives half of the limit to due retries, even if none of them may start.
                let wanted = if retry_runs == 0 { 2 * limit } else { limit };
                let (offered, more) = self.take_runs(wanted, MAX_BATCH_BYTES, retry_runs, &[]).await?;
                let entries = Amount { messages: MAX_BATCH / 2, bytes: usize::MAX };
                let capacity = Capacity { ordinary_runs: limit, retry_runs, entries, preferred: Kind::Retry };
                let choice = next::choose(offered, capacity);
                let has_surplus = !choice.surplus.is_empty();
                let groups = self.assign(choice, per_slot, share);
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
                let take = self.request(taken.to_skip(store.clock.monotonic()), MAX_BATCH);
                let mut batch = self.take_from_pool(take).await?;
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
