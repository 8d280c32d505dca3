//! Checks whether a [`placeholder`] must still hold its key.
//!
//! Workers poll for this, so a key is released whichever program or version removes its dead letter, and wherever that
//! program crashes. A redrive and archiving also [wake](crate::operator::queues::holder_wakes) the key.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::InFlightEntries;
use super::ack::QueueAck;
use crate::claim::Phase;
use crate::error::StoreError;
use crate::flow::outcome::retries::placeholder::{self, CHECK_INTERVAL};
use crate::message::id::DedupKey;
use crate::message::stand_in::StandInKey;
use crate::operator::Operator;
use crate::process_state::server::{PerServer, ServerId};
use crate::queue_format::{entry_id, successors};
use crate::store::queue::{EntryId, History, Verdict};
use crate::task;

/// The interval grows by this much for each held key, which limits the checks to 20 a second.
const INTERVAL_PER_KEY: Duration = Duration::from_millis(50);
const MAX_INTERVAL: Duration = Duration::from_secs(600);
/// A message that has been due for this long is probably no redrive, but was forced and enqueued behind the placeholder.
const STRANDED_AFTER: Duration = Duration::from_secs(300);

/// A cache of the entry IDs of the queue's dead letters.
#[derive(Default)]
pub(super) struct DeadLetterIds {
    started_reads: AtomicU64,
    /// An upper bound on the number of placeholders.
    held_keys: AtomicU64,
    cached: tokio::sync::Mutex<PerServer<Cached>>,
}

#[derive(Default)]
struct Cached {
    by_number: BTreeMap<u64, EntryId>,
    by_id: HashMap<EntryId, u64>,
    /// The number of the last complete read, and the monotonic time of its end.
    read: (u64, Duration),
}

impl QueueAck {
    /// Leaves the entry in its queue as a placeholder.
    pub(super) fn hold_key(self) {
        let verdict = self.in_flight.keep_holding();
        self.entry.run.closing.cancel();
        self.finish_in_background(verdict);
    }

    /// Wakes the key that this job's dead letter has held. `Jobs::redrive` can't, because it does not wait for the run.
    pub(super) fn wake_held_key(&self) {
        let Some(order) = self.order_held_by_dead_letter else { return };
        let in_flight = Arc::clone(&self.in_flight);
        task::spawn(async move {
            Operator::from_timed(in_flight.store.clone()).wake_held_keys(&in_flight.queue, vec![order]).await;
            in_flight.schedule.expect_due(Duration::ZERO);
        });
    }

    /// Removes this placeholder, unless the dead letter of `key` still exists or is being redriven.
    pub(super) fn check_placeholder(self, key: DedupKey) {
        let in_flight = Arc::clone(&self.in_flight);
        task::spawn(async move {
            let server = self.entry.run.server;
            let check = async {
                match &self.entry.stand_in {
                    Some(stand_in) => in_flight.check_stand_in(stand_in, server).await,
                    None => in_flight.check(&key, server).await,
                }
            };
            let Some(checked) = in_flight.local.while_on(server, check).await else { return };
            let verdict = checked.unwrap_or_else(|error| {
                tracing::warn!(%key, %error, "a dead letter can't be checked, so it goes on holding its key");
                in_flight.keep_holding()
            });
            self.finish_in_background(verdict);
        });
    }
}

impl InFlightEntries {
    fn keep_holding(&self) -> Verdict {
        let held_keys =
            u32::try_from(self.dead_letters.held_keys.load(Ordering::Relaxed)).unwrap_or(u32::MAX);
        let delay = INTERVAL_PER_KEY.saturating_mul(held_keys).clamp(CHECK_INTERVAL, MAX_INTERVAL);
        Verdict::Wait { delay, history: placeholder::history() }
    }

    /// A redrive stores the successors before it removes the dead letter, so they are read after it.
    async fn check_stand_in(
        &self,
        stand_in: &StandInKey,
        server: Option<ServerId>,
    ) -> Result<Verdict, StoreError> {
        let key = stand_in.key();
        let store = &self.store;
        let verdict = self.check(key, server).await?;
        if verdict != Verdict::Done {
            return Ok(verdict);
        }
        for successor in successors::read(store, stand_in).await? {
            let verdict = self.check(&successor, server).await?;
            // The entry is about to run in place of a stranded successor, which its own failure would prevent.
            if matches!(verdict, Verdict::Wait { delay: Duration::ZERO, .. }) {
                store.call(store.forget(key)).await?;
            }
            if verdict != Verdict::Done {
                return Ok(verdict);
            }
        }
        Ok(Verdict::Done)
    }

    async fn check(&self, key: &DedupKey, server: Option<ServerId>) -> Result<Verdict, StoreError> {
        let read_record = || self.store.call(self.store.get(key));
        let record = read_record().await?;
        let age_of = |at| match self.store.timeline() {
            Some(timeline) => timeline.age_of(at),
            None => self.store.clock.wall().since(at),
        };
        let is_held = match record.as_ref().map(|record| (&record.phase, record.is_accepted())) {
            Some((Phase::Completed(_), _)) => false,
            // The entry runs in place of the stranded one, and the claim makes that a duplicate.
            Some((Phase::Released { not_before }, true)) if age_of(*not_before) >= STRANDED_AFTER => {
                return Ok(Verdict::Wait { delay: Duration::ZERO, history: History::default() });
            }
            // A redrive that begins meanwhile removes the dead letter too, but changes the record first.
            None | Some((Phase::Failed(_), _) | (_, false)) => {
                self.has_dead_letter(entry_id(key), server).await? || read_record().await? != record
            }
            Some((_, true)) => true,
        };
        Ok(if is_held { self.keep_holding() } else { Verdict::Done })
    }

    /// Returns what was true at some time during this call, because a wake must not be spent on an outdated cache.
    async fn has_dead_letter(&self, id: EntryId, server: Option<ServerId>) -> Result<bool, StoreError> {
        let store = &self.store;
        let operator = Operator::from_timed(store.clone());
        let DeadLetterIds { started_reads, held_keys, cached } = &self.dead_letters;
        let started_before = started_reads.load(Ordering::SeqCst);
        let recent_row = cached.lock().await.on(server).recent_row(id, store.clock.monotonic());
        if let Some(row) = recent_row
            && operator.removed_rows(&self.queue, &[row]).await?.is_empty()
        {
            return Ok(true);
        }
        let mut cached = cached.lock().await;
        let cached = cached.on(server);
        // Concurrent calls share a read that began after them.
        let (last_read, _) = cached.read;
        if last_read <= started_before {
            let number = started_reads.fetch_add(1, Ordering::SeqCst) + 1;
            operator.refresh_dead_letters(&self.queue, &mut cached.by_number, |row| row.id).await?;
            cached.by_id = cached.by_number.iter().map(|(row, id)| (*id, *row)).collect();
            cached.read = (number, store.clock.monotonic());
            let blocked = store.call(store.queue_store()?.count_blocked_keys(&self.queue)).await?;
            held_keys.store(blocked.min(cached.by_id.len() as u64), Ordering::Relaxed);
        }
        Ok(cached.by_id.contains_key(&id))
    }
}

impl Cached {
    /// Returns the number of the dead letter `id`, unless the cache is due for a refresh.
    fn recent_row(&self, id: EntryId, now: Duration) -> Option<u64> {
        let (_, read_at) = self.read;
        self.by_id.get(&id).copied().filter(|_| now < read_at + CHECK_INTERVAL)
    }
}
