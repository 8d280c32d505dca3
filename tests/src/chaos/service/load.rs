//! Generates the payments of a run, and their duplicates.

use std::collections::HashMap;
use std::ops::Range;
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
/// The number of busy accounts that a bad deploy affects too. All their later payments queue up in the store.
const AFFECTED_ACCOUNTS: i64 = 10;
/// The worker offloads the messages of a key once that has run for a second. Rejections that all took the same time
/// would end together, and so would mostly miss those moments together.
const REJECTION_MILLIS: Range<u64> = 1_050..1_350;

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
        (0..count).map(|_| self.message()).collect()
    }

    /// Returns the backlog of a bad deploy. Between ordinary messages, it has two payments for each of `accounts` new
    /// accounts, of which the first is affected. Call it only once, because an account's dead letter holds back any
    /// further affected payment.
    pub(super) fn backlog(&mut self, accounts: usize) -> Vec<Payment> {
        let mut backlog = Vec::from_iter((0..AFFECTED_ACCOUNTS).map(|account| self.payment(account, true)));
        for account in (ACCOUNTS..).take(accounts) {
            backlog.push(self.payment(account, true));
            backlog.push(self.payment(account, false));
            backlog.push(self.message());
        }
        self.messages += backlog.len();
        backlog
    }

    fn message(&mut self) -> Payment {
        self.duplicate().unwrap_or_else(|| self.original())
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
        self.payment(account, false)
    }

    fn payment(&mut self, account: i64, is_affected: bool) -> Payment {
        let sequence = self.sequences.entry(account).or_default();
        *sequence += 1;
        let fails = self.random.random_bool(self.failing_share);
        let payment = Payment {
            id: format!("{account}-{sequence}"),
            account,
            sequence: *sequence,
            failures: if fails { self.random.random_range(1..=MAX_FAILURES) } else { 0 },
            rejection_millis: is_affected.then(|| self.random.random_range(REJECTION_MILLIS)),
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
