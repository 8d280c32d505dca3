//! Plans the removal of expired records, using the expiry index.
//!
//! Each batch of writes adds a list of its keys to the index, under the time at which their records expire. When a
//! list is due, each of its keys is checked, because the record may have been rewritten since and then also appears
//! in a later list. Claims are not indexed. They are found by scanning the key table, which holds only the claims
//! that are in flight or abandoned. Records that are [counted by period](super::periods) are left to the writer.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use super::disk::{Batch, Log};
use super::shared_state::{SharedState, Step, Write};
use super::{chunks, encoding};
use crate::clock::Timestamp;
use crate::error::{StoreError, StoreErrorKind};
use crate::message::id::{DedupKey, KeyMap};

/// How many indexed keys a purge checks per record that it may remove, and the minimum number that it checks.
const CHECKS_PER_REMOVAL: usize = 4;
const MIN_CHECKS: usize = 1024;
/// The number of expiry lists to read per scan.
const LISTS_PER_SCAN: usize = 64;
/// The log is flushed early once this many records, and a quarter as many as remain, have been removed. Otherwise the
/// database of an idle store would never learn that it can shrink.
const MIN_REMOVALS_PER_FLUSH: u64 = 1024;
/// The minimum time between two such flushes.
const EARLY_FLUSH_INTERVAL: Duration = Duration::from_secs(60);

/// What a store remembers from one purge to the next.
#[derive(Debug, Default)]
pub(super) struct PurgeState {
    /// No expiry list is due earlier. Scans start here, so that they do not step over deleted lists.
    first_list: AtomicU64,
    /// The number of records that have been removed since the last early flush.
    removals: AtomicU64,
    next_early_flush: AtomicU64,
    wants_space: AtomicBool,
}

impl PurgeState {
    /// Makes the next purge scan the lists from `due` on. Call this after a new list has become readable.
    pub(super) fn scan_from(&self, due: Timestamp) {
        self.first_list.fetch_min(due.as_micros(), Ordering::AcqRel);
    }

    pub(super) fn count_removals(&self, records: u64) {
        self.removals.fetch_add(records, Ordering::Relaxed);
    }
}

impl SharedState {
    /// Makes the next purge free as much disk space as the database can, even if that is costly.
    pub(super) fn request_reclaim(&self) {
        self.purge.wants_space.store(true, Ordering::Relaxed);
    }

    fn needs_early_flush(&self) -> bool {
        let PurgeState { removals, next_early_flush, wants_space, .. } = &self.purge;
        wants_space.load(Ordering::Relaxed)
            || (removals.load(Ordering::Relaxed) >= MIN_REMOVALS_PER_FLUSH.max(self.counts.keys() as u64 / 4)
                && self.time.now().as_micros() >= next_early_flush.load(Ordering::Relaxed))
    }

    /// Starts an early flush. Only the writer may call this, between two batches.
    pub(super) fn flush_early(&self, log: &dyn Log) -> Result<(), StoreError> {
        let PurgeState { removals, next_early_flush, wants_space, .. } = &self.purge;
        if log.flush_early(wants_space.load(Ordering::Relaxed))? {
            wants_space.store(false, Ordering::Relaxed);
            removals.store(0, Ordering::Relaxed);
            next_early_flush
                .store(self.time.now().after(EARLY_FLUSH_INTERVAL).as_micros(), Ordering::Relaxed);
        }
        Ok(())
    }
}

/// The changes that one purge will write.
#[derive(Debug, Default)]
pub(super) struct PurgePlan {
    /// The removals. Their keys are reserved, so these writes must be sent to the writer.
    pub(super) writes: Vec<Write>,
    /// Updates of the index, which delete fully processed lists and shorten partly processed lists.
    pub(super) index: Batch,
    /// The keys to add to the index again, with the time at which to check them next.
    pub(super) relisted: Vec<(Timestamp, DedupKey)>,
    /// How many records the writer may purge by period.
    pub(super) period_limit: u64,
    /// How many it has purged.
    pub(super) purged_by_period: Arc<AtomicU64>,
    pub(super) flushes_early: bool,
    /// The keys of `writes`, for fast lookup.
    planned: KeyMap<()>,
    /// Whether planning stopped at a limit, so that more expired records may remain.
    pub(super) more: bool,
    /// The error that ended planning early, if any.
    pub(super) failed: Option<StoreError>,
}

enum KeyCheck {
    /// The removal is planned, or the key needs no action.
    Handled,
    /// The record has expired, but the plan has reached its limit.
    PlanFull,
    /// The key cannot be handled now. Check it again at this time.
    RetryAt(Timestamp),
}

impl PurgePlan {
    pub(super) fn make(shared: &SharedState, limit: usize, now: Timestamp) -> Self {
        let mut plan = Self::default();
        let until = shared.downtime.timeline.purge_until(now);
        let expired_claims = shared.table.expired(limit.saturating_add(1), now);
        plan.more = expired_claims.len() > limit;
        for key in expired_claims.iter().take(limit) {
            match shared.expire(key, now) {
                Ok(Step::Write(_, write)) => plan.remove(write),
                Ok(Step::Done(_) | Step::Wait(_)) => {}
                Err(error) => plan.failed = Some(error),
            }
        }
        if !plan.more && plan.failed.is_none() {
            // Reset the start before the scan, so that a list that the writer adds meanwhile lowers it again.
            let start = Timestamp::from_micros(shared.purge.first_list.swap(u64::MAX, Ordering::AcqRel));
            let next = if start > now { Ok(start) } else { plan.scan_index(shared, start, limit, now) };
            shared.purge.scan_from(*next.as_ref().unwrap_or(&start));
            plan.failed = next.err();
        }
        if shared.periods.as_ref().is_some_and(|periods| periods.is_due(until)) {
            plan.period_limit = limit.saturating_sub(plan.writes.len()) as u64;
        }
        plan.flushes_early = !plan.more && shared.needs_early_flush();
        plan
    }

    /// Processes the lists from `start` on, and returns the due time of the first list that remains.
    fn scan_index(
        &mut self,
        shared: &SharedState,
        start: Timestamp,
        limit: usize,
        now: Timestamp,
    ) -> Result<Timestamp, StoreError> {
        let mut checks_left = limit.saturating_mul(CHECKS_PER_REMOVAL).max(MIN_CHECKS);
        // The sequence numbers of lists start at 1.
        let mut after = encoding::expiry_key(start, 0);
        loop {
            let page = shared.read_disk(|disk| disk.scan(&[encoding::EXPIRY], &after, LISTS_PER_SCAN))?;
            let Some((last, _)) = page.last() else { return Ok(Timestamp::MAX) };
            after = last.to_vec();
            for (list_key, list) in page {
                let due = encoding::due_at(&list_key).unwrap_or(start);
                if due > now {
                    return Ok(due);
                }
                let Some(keys) = encoding::decode_list(&list) else {
                    // A newer version may have written this list, so keep it. Its expired records still read as
                    // absent.
                    tracing::error!("an entry of the expiry index cannot be decoded and is left unchanged");
                    continue;
                };
                let mut remaining = keys.as_slice();
                while let [key, rest @ ..] = remaining {
                    if checks_left == 0 {
                        self.more = true;
                        break;
                    }
                    checks_left -= 1;
                    match self.check_key(shared, key, limit, now)? {
                        KeyCheck::Handled => {}
                        KeyCheck::PlanFull => {
                            self.more = true;
                            break;
                        }
                        KeyCheck::RetryAt(then) => self.relisted.push((then, key.clone())),
                    }
                    remaining = rest;
                }
                if remaining.len() < keys.len() {
                    let rest =
                        (!remaining.is_empty()).then(|| encoding::encode_list(shared.format, remaining));
                    self.index.insert(list_key.to_vec(), rest);
                }
                if self.more {
                    return Ok(due);
                }
            }
        }
    }

    fn check_key(
        &mut self,
        shared: &SharedState,
        key: &DedupKey,
        limit: usize,
        now: Timestamp,
    ) -> Result<KeyCheck, StoreError> {
        if self.planned.contains_key(key) {
            return Ok(KeyCheck::Handled);
        }
        // The key is claimed, so its record on disk is outdated. Keep it indexed, because no other list covers it
        // until the claim writes a new record.
        let claim_expires_at = shared.table.lock(key).get(key).map(|entry| entry.record.expires_at);
        if let Some(expires_at) = claim_expires_at {
            return Ok(KeyCheck::RetryAt(expires_at.max(now.after(Duration::from_secs(1)))));
        }
        if self.writes.len() >= limit {
            return match shared.read_without_chunks(key) {
                Ok(Some((record, _))) if record.is_expired(now) => Ok(KeyCheck::PlanFull),
                Ok(_) => retry_if_extended(shared, key, now),
                Err(error) => retry_if_undecodable(error, now),
            };
        }
        match shared.expire(key, now) {
            Ok(Step::Write(_, write)) => {
                self.remove(write);
                Ok(KeyCheck::Handled)
            }
            Ok(Step::Done(_)) => retry_if_extended(shared, key, now),
            Ok(Step::Wait(_)) => Ok(KeyCheck::RetryAt(now.after(Duration::from_secs(1)))),
            Err(error) => retry_if_undecodable(error, now),
        }
    }

    fn remove(&mut self, write: Write) {
        self.planned.insert(write.key.clone(), ());
        self.writes.push(write);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.writes.is_empty()
            && self.index.is_empty()
            && self.relisted.is_empty()
            && self.period_limit == 0
            && !self.flushes_early
    }
}

/// Keeps a record in the index if only a downtime has kept it from expiring. Any other live record is in a later list.
fn retry_if_extended(shared: &SharedState, key: &DedupKey, now: Timestamp) -> Result<KeyCheck, StoreError> {
    let timeline = &shared.downtime.timeline;
    if timeline.purge_until(now) == now {
        return Ok(KeyCheck::Handled);
    }
    let value = shared.read_disk(|disk| disk.get(&encoding::record_key(shared.format, key)))?;
    let indexed = value.filter(|value| shared.period_of(value).is_none());
    Ok(match indexed.as_deref().and_then(chunks::decode) {
        Some((stored, _)) if stored.is_expired(now) => {
            let end = timeline.end_of(stored.first_at, stored.expires_at);
            KeyCheck::RetryAt(end.max(now.after(Duration::from_secs(1))))
        }
        _ => KeyCheck::Handled,
    })
}

/// Keeps an undecodable record and checks it again in an hour, because a newer version may be able to read it.
fn retry_if_undecodable(error: StoreError, now: Timestamp) -> Result<KeyCheck, StoreError> {
    if error.kind() == StoreErrorKind::Undecodable {
        return Ok(KeyCheck::RetryAt(now.after(Duration::from_secs(3600))));
    }
    Err(error)
}
