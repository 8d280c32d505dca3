//! Plans the removal of expired records, using the expiry index.
//!
//! Each batch of writes adds a list of its keys to the index, under the time at which their records expire. When a
//! list is due, each of its keys is checked, because the record may have been rewritten since and then also appears
//! in a later list. Claims are not indexed. They are found by scanning the key table, which holds only the claims
//! that are in flight or abandoned.

use std::collections::HashSet;
use std::time::Duration;

use super::disk::Batch;
use super::encoding;
use super::shared_state::{SharedState, Step, Write};
use crate::clock::Timestamp;
use crate::error::{StoreError, StoreErrorKind};
use crate::message::id::DedupKey;

/// How many indexed keys a purge checks per record that it may remove, and the minimum number that it checks.
const CHECKS_PER_REMOVAL: usize = 4;
const MIN_CHECKS: usize = 1024;
/// The number of expiry lists to read per scan.
const LISTS_PER_SCAN: usize = 64;

/// The changes that one purge will write.
#[derive(Debug, Default)]
pub(super) struct PurgePlan {
    /// The removals. Their keys are reserved, so these writes must be sent to the writer.
    pub(super) writes: Vec<Write>,
    /// Updates of the index, which delete fully processed lists and shorten partly processed lists.
    pub(super) index: Batch,
    /// The keys to add to the index again, with the time at which to check them next.
    pub(super) relisted: Vec<(Timestamp, DedupKey)>,
    /// The keys of `writes`, for fast lookup.
    planned: HashSet<DedupKey>,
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
        let expired_claims = shared.table.expired(limit.saturating_add(1), now);
        plan.more = expired_claims.len() > limit;
        for key in expired_claims.iter().take(limit) {
            match shared.expire(key, now) {
                Ok(Step::Write(_, write)) => plan.remove(write),
                Ok(Step::Done(_) | Step::Wait(_)) => {}
                Err(error) => plan.failed = Some(error),
            }
        }
        if !plan.more
            && plan.failed.is_none()
            && let Err(error) = plan.scan_index(shared, limit, now)
        {
            plan.failed = Some(error);
        }
        plan
    }

    fn scan_index(&mut self, shared: &SharedState, limit: usize, now: Timestamp) -> Result<(), StoreError> {
        let mut checks_left = limit.saturating_mul(CHECKS_PER_REMOVAL).max(MIN_CHECKS);
        let mut after = Vec::new();
        'lists: loop {
            let page = shared.read_disk(|disk| disk.scan(&[encoding::EXPIRY], &after, LISTS_PER_SCAN))?;
            let Some((last, _)) = page.last() else { break };
            after = last.to_vec();
            for (list_key, list) in page {
                if encoding::due_at(&list_key).is_some_and(|due| due > now) {
                    break 'lists;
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
                    let rest = (!remaining.is_empty()).then(|| encoding::encode_list(remaining));
                    self.index.insert(list_key.to_vec(), rest);
                }
                if self.more {
                    break 'lists;
                }
            }
        }
        Ok(())
    }

    fn check_key(
        &mut self,
        shared: &SharedState,
        key: &DedupKey,
        limit: usize,
        now: Timestamp,
    ) -> Result<KeyCheck, StoreError> {
        if self.planned.contains(key) {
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
                Ok(_) => Ok(KeyCheck::Handled),
                Err(error) => retry_if_undecodable(error, now),
            };
        }
        match shared.expire(key, now) {
            Ok(Step::Write(_, write)) => {
                self.remove(write);
                Ok(KeyCheck::Handled)
            }
            Ok(Step::Done(_)) => Ok(KeyCheck::Handled),
            Ok(Step::Wait(_)) => Ok(KeyCheck::RetryAt(now.after(Duration::from_secs(1)))),
            Err(error) => retry_if_undecodable(error, now),
        }
    }

    fn remove(&mut self, write: Write) {
        self.planned.insert(write.key.clone());
        self.writes.push(write);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.writes.is_empty() && self.index.is_empty() && self.relisted.is_empty()
    }
}

/// Keeps an undecodable record and checks it again in an hour, because a newer version may be able to read it.
fn retry_if_undecodable(error: StoreError, now: Timestamp) -> Result<KeyCheck, StoreError> {
    if error.kind() == StoreErrorKind::Undecodable {
        return Ok(KeyCheck::RetryAt(now.after(Duration::from_secs(3600))));
    }
    Err(error)
}
