//! Taking expired records away, by the index of when which keys end.
//!
//! Every batch of writes leaves one list of its keys under the time at which their records end. When a list
//! is due each of its keys is looked at: its record may have been written again since, and is then on a
//! later list. Claims are looked through instead: there are only as many as are in flight or lapsed.

use std::collections::HashSet;
use std::time::Duration;

use super::disk::Batch;
use super::encoding;
use super::shared_state::{SharedState, Step, Write};
use crate::clock::Timestamp;
use crate::error::{StoreError, StoreErrorKind};
use crate::message::id::DedupKey;

/// How many listed keys are looked at for each that may be taken away, and at least.
const CHECKS_PER_REMOVAL: usize = 4;
const MIN_CHECKS: usize = 1024;
/// How many lists are read at once.
const PAGE: usize = 64;

/// What one purge will do.
#[derive(Debug, Default)]
pub(super) struct PurgePlan {
    /// Removals. Their keys are kept from others, so they must be sent.
    pub(super) writes: Vec<Write>,
    /// Lists that are used up, and what is left of others.
    pub(super) index: Batch,
    /// Keys to be listed again, and for when.
    pub(super) relisted: Vec<(Timestamp, DedupKey)>,
    planned: HashSet<DedupKey>,
    pub(super) more: bool,
    /// Why it stopped early.
    pub(super) failed: Option<StoreError>,
}

enum KeyCheck {
    /// It is on the plan, or there is nothing to do.
    Handled,
    /// It has expired, and the plan is full.
    PlanFull,
    /// Nothing can be done now; look again then.
    RetryAt(Timestamp),
}

impl PurgePlan {
    pub(super) fn make(shared: &SharedState, limit: usize, now: Timestamp) -> Self {
        let mut plan = Self::default();
        let lapsed = shared.table.expired(limit.saturating_add(1), now);
        plan.more = lapsed.len() > limit;
        for key in lapsed.iter().take(limit) {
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
            let page = shared.read_disk(|disk| disk.scan(&[encoding::EXPIRY], &after, PAGE))?;
            let Some((last, _)) = page.last() else { break };
            after = last.to_vec();
            for (list_key, list) in page {
                if encoding::due_at(&list_key).is_some_and(|due| due > now) {
                    break 'lists;
                }
                let Some(keys) = encoding::decode_list(&list) else {
                    // A later release's, perhaps. It stays, and its records are absent all the same.
                    tracing::error!("an entry of the expiry index can't be decoded; it is left as it is");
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
                    let rest = (!remaining.is_empty()).then(|| encoding::list(remaining));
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
        // Held: its record on disk is not the latest, and is listed nowhere else until it is settled.
        let held_until = shared.table.lock(key).get(key).map(|entry| entry.record.expires_at);
        if let Some(expires_at) = held_until {
            return Ok(KeyCheck::RetryAt(expires_at.max(now.after(Duration::from_secs(1)))));
        }
        if self.writes.len() >= limit {
            return match shared.read_without_chunks(key) {
                Ok(Some((record, _))) if record.is_expired(now) => Ok(KeyCheck::PlanFull),
                Ok(_) => Ok(KeyCheck::Handled),
                Err(error) => undecodable(error, now),
            };
        }
        match shared.expire(key, now) {
            Ok(Step::Write(_, write)) => {
                self.remove(write);
                Ok(KeyCheck::Handled)
            }
            Ok(Step::Done(_)) => Ok(KeyCheck::Handled),
            Ok(Step::Wait(_)) => Ok(KeyCheck::RetryAt(now.after(Duration::from_secs(1)))),
            Err(error) => undecodable(error, now),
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

/// A record that can't be decoded stays, and stays listed: a later release may know what it is.
fn undecodable(error: StoreError, now: Timestamp) -> Result<KeyCheck, StoreError> {
    if error.kind() == StoreErrorKind::Undecodable {
        return Ok(KeyCheck::RetryAt(now.after(Duration::from_secs(3600))));
    }
    Err(error)
}
