//! Generates the payments of a run, and their duplicates.

use std::collections::HashMap;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::payment::Payment;

const ACCOUNTS: i64 = 100;
const DUPLICATE_SHARE: f64 = 0.2;
/// Half of the duplicates are of this many latest payments, which may still be running or waiting for a retry.
const RECENT: usize = 50;
/// With the default backoff, this many failed attempts take some seconds.
const MAX_FAILURES: u32 = 3;

/// The messages of a run, which depend only on the seed.
pub(super) struct Load {
    random: StdRng,
    failing_share: f64,
    work: Duration,
    originals: Vec<Payment>,
    /// The number of payments of each account.
    sequences: HashMap<i64, i64>,
    messages: usize,
}

impl Load {
    pub(super) fn new(seed: u64, failing_share: f64, work: Duration) -> Self {
        Self {
            random: StdRng::seed_from_u64(seed),
            failing_share,
            work,
            originals: Vec::new(),
            sequences: HashMap::new(),
            messages: 0,
        }
    }

    /// Returns the next `count` messages.
    pub(super) fn take(&mut self, count: usize) -> Vec<Payment> {
        self.messages += count;
        (0..count).map(|_| self.duplicate().unwrap_or_else(|| self.original())).collect()
    }

    fn duplicate(&mut self) -> Option<Payment> {
        if !self.random.random_bool(DUPLICATE_SHARE) {
            return None;
        }
        let first = if self.random.random() { self.originals.len().saturating_sub(RECENT) } else { 0 };
        self.originals.get(first..)?.choose(&mut self.random).cloned()
    }

    fn original(&mut self) -> Payment {
        let account = self.random.random_range(0..ACCOUNTS);
        let sequence = self.sequences.entry(account).or_default();
        *sequence += 1;
        let fails = self.random.random_bool(self.failing_share);
        let payment = Payment {
            id: format!("{account}-{sequence}"),
            account,
            sequence: *sequence,
            failures: if fails { self.random.random_range(1..=MAX_FAILURES) } else { 0 },
            work_millis: u64::try_from(self.work.as_millis()).unwrap_or(u64::MAX),
        };
        self.originals.push(payment.clone());
        payment
    }

    /// Returns the number of messages so far, including duplicates.
    pub(super) const fn messages(&self) -> usize {
        self.messages
    }

    /// Returns the number of distinct payments so far.
    pub(super) const fn payments(&self) -> usize {
        self.originals.len()
    }

    /// Returns each payment once.
    pub(super) fn originals(&self) -> &[Payment] {
        &self.originals
    }
}
