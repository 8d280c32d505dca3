//! Remembers the errors of recent attempts in memory, in case their message becomes a dead letter.
//!
//! A success does not remove its message's errors, because that would cost every message a lock. Old entries are
//! dropped by size instead.
//!
//! The errors are not stored, because a key's record has no field for them, and another location would add a write to
//! every retry.

use std::collections::HashMap;

use crate::claim::Fence;
use crate::dead_letter::FailedAttempt;
use crate::error::without_middle;
use crate::message::id::DedupKey;

/// The number of attempts that are retained for one operation: the first, and the most recent ones.
const MAX_ATTEMPTS: usize = 10;
/// The size limits for the error chain of the last attempt, and of each earlier one.
const MAX_LAST_LEN: usize = 16 << 10;
const MAX_EARLIER_LEN: usize = 1 << 10;
/// The approximate size at which `recent` replaces `older`.
const MAX_RECENT_BYTES: usize = 2 << 20;

/// A key and its generation.
type Operation = (DedupKey, Fence);

#[derive(Debug, Default)]
pub(in crate::flow) struct FailedAttempts {
    recent: HashMap<Operation, Vec<FailedAttempt>>,
    recent_bytes: usize,
    older: HashMap<Operation, Vec<FailedAttempt>>,
    /// The error of the latest attempt of any operation.
    pub(in crate::flow) latest: Option<String>,
}

impl FailedAttempts {
    pub(in crate::flow) fn add(&mut self, operation: Operation, mut failed: FailedAttempt) {
        let mut attempts = self.remove(&operation);
        // An attempt is repeated under the same number if the store did not count it.
        attempts.retain(|earlier| earlier.attempt < failed.attempt);
        if attempts.len() >= MAX_ATTEMPTS {
            attempts.remove(1);
        }
        if let Some(previous) = attempts.last_mut() {
            shorten(&mut previous.chain, MAX_EARLIER_LEN);
        }
        shorten(&mut failed.chain, MAX_LAST_LEN);
        self.latest = Some(failed.chain.join(": "));
        attempts.push(failed);
        if self.recent_bytes >= MAX_RECENT_BYTES {
            (self.older, self.recent_bytes) = (std::mem::take(&mut self.recent), 0);
        }
        self.recent_bytes += size(&attempts);
        self.recent.insert(operation, attempts);
    }

    pub(in crate::flow) fn get(&self, operation: &Operation) -> Vec<FailedAttempt> {
        self.recent.get(operation).or_else(|| self.older.get(operation)).cloned().unwrap_or_default()
    }

    pub(in crate::flow) fn remove(&mut self, operation: &Operation) -> Vec<FailedAttempt> {
        let recent = self.recent.remove(operation).inspect(|attempts| self.recent_bytes -= size(attempts));
        recent.or_else(|| self.older.remove(operation)).unwrap_or_default()
    }
}

/// Estimates the memory of an entry, including its key and allocations.
fn size(attempts: &[FailedAttempt]) -> usize {
    256 + attempts.iter().flat_map(|failed| &failed.chain).map(|cause| 64 + cause.len()).sum::<usize>()
}

/// Shortens the long causes of `chain`, so that every cause remains.
fn shorten(chain: &mut [String], max_len: usize) {
    if chain.iter().map(String::len).sum::<usize>() > max_len {
        let share = max_len / chain.len();
        chain.iter_mut().for_each(|cause| *cause = without_middle(cause, share));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{MessageId, Scope, Timestamp};

    #[test]
    fn attempts_and_memory_are_limited() {
        let key = DedupKey::new(Scope::new("s").unwrap(), MessageId::new("k").unwrap());
        let operation = |generation| (key.clone(), Fence::new(generation));
        let chain = vec!["x".repeat(50_000), "root".to_owned()];
        let failed = |attempt| FailedAttempt { attempt, at: Timestamp::MIN, chain: chain.clone() };
        let mut all = FailedAttempts::default();
        for attempt in 1..=1000 {
            all.add(operation(0), failed(attempt));
            all.add(operation(attempt.into()), failed(1));
        }
        let retained = all.get(&operation(0));
        assert!(retained.iter().map(|failed| failed.attempt).eq([1].into_iter().chain(992..=1000)));
        assert!(retained.iter().all(|failed| failed.chain[1] == "root") && size(&retained) < 32 << 10);
        assert_eq!([1, 900].map(|generation| all.get(&operation(generation)).len()), [0, 1]);
    }
}
