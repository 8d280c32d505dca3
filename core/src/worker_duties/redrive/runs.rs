//! The runs that a redrive has enqueued, and which of them snooze. A snooze can last for hours and says nothing about
//! whether the fix works, so it must not delay the other dead letters.

use std::collections::{BTreeMap, BTreeSet};

use xxhash_rust::xxh3::xxh3_64;

use crate::claim::{EndedBy, Phase, Record};
use crate::message::id::DedupKey;
use crate::operator::redrive::candidate::Candidate;
use crate::operator::redrive::progress::RunOutcome;
use crate::queue_format::redrive_key;

/// The runs of one dead letter: that of its message, or one for each event.
pub(super) struct Runs {
    /// The keys that have no outcome yet.
    pub(super) keys: Vec<DedupKey>,
    /// The worst outcome so far.
    pub(super) outcome: RunOutcome,
    /// Whether one of the keys was snoozing when it was last read.
    pub(super) is_snoozing: bool,
    /// The hashes of their ordering keys.
    pub(super) orders: BTreeSet<u64>,
}

impl Runs {
    pub(super) fn new<'a>(parts: impl IntoIterator<Item = &'a Candidate>) -> Self {
        let mut keys = Vec::new();
        let mut orders = BTreeSet::new();
        for part in parts {
            keys.push(part.key.clone());
            if let Some(ordering_key) = redrive_key(part.key.scope(), &part.stored.delivery) {
                orders.insert(xxh3_64(&ordering_key));
            }
        }
        Self { keys, outcome: RunOutcome::Done, is_snoozing: false, orders }
    }
}

/// Returns whether the last attempt of a key has ended without an outcome, and did not count as a failure.
pub(super) fn is_snoozing(record: &Record) -> bool {
    matches!(record.phase, Phase::Released { .. })
        && record.ended.as_ref().is_some_and(|ended| ended.by == EndedBy::Release)
}

/// The indexes of the open dead letters that wait because of a snooze.
pub(super) struct Snoozed {
    snoozing: Vec<u32>,
    /// Those that are held behind a snoozing message of their ordering key.
    held: Vec<u32>,
}

impl Snoozed {
    /// `in_order` is whether the messages of one key run one at a time.
    pub(super) fn new(open: &BTreeMap<u32, Runs>, in_order: bool) -> Self {
        let mut snoozing = Vec::new();
        let mut held = Vec::new();
        let mut blocked = BTreeSet::<u64>::new();
        for (&index, runs) in open {
            if runs.is_snoozing {
                snoozing.push(index);
                blocked.extend(runs.orders.iter().copied());
            } else if in_order && !runs.orders.is_disjoint(&blocked) {
                held.push(index);
            }
        }
        Self { snoozing, held }
    }

    pub(super) const fn count(&self) -> usize {
        self.snoozing.len() + self.held.len()
    }

    /// Returns those that a full redrive stops waiting for. The held ones go first, because later messages of their
    /// key are known to be held only while the snoozing one is open.
    pub(super) fn into_dispensable(self) -> Vec<u32> {
        if self.held.is_empty() { self.snoozing } else { self.held }
    }
}
