//! The messages of the benchmark, and the check that each ID runs once and in the order of its key.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::num::NonZeroU64;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use anyhow::{Result, ensure};
use einmal_bench::kafka::Record;

use crate::PARTITIONS;

/// The types that have a route.
pub(crate) const ROUTES: [&str; 5] = ["charge", "refund", "fee", "payout", "transfer"];

#[derive(serde::Deserialize)]
pub(crate) struct Payment {
    pub(crate) id: String,
    number: u64,
    account: usize,
    pub(crate) cents: i64,
}

/// Maps the number of a duplicate to that of its original, and any other number to itself.
fn original(number: u64) -> u64 {
    match number % 10 {
        3 => number - 1,
        6 => number - 5,
        9 => original(number / 2),
        _ => number,
    }
}

fn random(number: u64, salt: u8) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one((number, salt))
}

/// Returns the route of the message with this number. Half of the messages have none.
fn route(number: u64) -> Option<&'static str> {
    let index = usize::try_from(random(number, 4) % (2 * ROUTES.len() as u64)).ok()?;
    ROUTES.get(index).copied()
}

/// The contents of a topic.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Load {
    pub(crate) messages: u64,
    pub(crate) keys: Option<NonZeroU64>,
    pub(crate) has_duplicates: bool,
    /// Whether each message has a field `type`.
    pub(crate) has_types: bool,
}

impl Load {
    /// Returns the number of distinct IDs that reach a handler.
    pub(crate) fn handled_ids(self) -> u64 {
        let originals =
            (0..self.messages).filter(|number| !self.has_duplicates || original(*number) == *number);
        originals.filter(|number| !self.has_types || route(*number).is_some()).count() as u64
    }

    /// Returns the message with this number. Its ID and its account are random, but the same in every run.
    pub(crate) fn record(self, number: u64) -> Record {
        let number = if self.has_duplicates { original(number) } else { number };
        let random = |salt: u8| random(number, salt);
        let id = einmal_bench::uuid(u128::from(random(0)) << 64 | u128::from(random(1)));
        let partitions = u64::from(PARTITIONS.unsigned_abs());
        let account = match self.keys {
            None => number,
            Some(keys) if self.has_duplicates => random(2) % keys,
            // These topics are short, so random partitions would be uneven, and slow down a loop per partition.
            Some(keys) => (random(2) % keys / partitions * partitions + number % partitions) % keys,
        };
        let cents = random(3) % 100_000;
        let kind = match self.has_types {
            true => format!(r#","type":"{}""#, route(number).unwrap_or("other")),
            false => String::new(),
        };
        let json = format!(
            r#"{{"id":"{id}","number":{number},"account":{account},"cents":{cents},"unit":"EUR"{kind}}}"#
        );
        Record { id: None, key: Some(account.to_string()), shard: account, payload: json.into() }
    }
}

/// The calls of a handler.
pub(crate) struct Calls {
    /// For each account, the number after that of its latest payment.
    next: Vec<AtomicU64>,
    in_order: AtomicU64,
    others: AtomicU64,
}

impl Calls {
    pub(crate) fn new(accounts: u64) -> Self {
        Self { next: (0..accounts).map(|_| 0.into()).collect(), in_order: 0.into(), others: 0.into() }
    }

    pub(crate) fn record(&self, &Payment { number, account, .. }: &Payment) {
        let is_next =
            self.next.get(account).is_some_and(|next| next.fetch_max(number + 1, Relaxed) <= number);
        if is_next { &self.in_order } else { &self.others }.fetch_add(1, Relaxed);
    }

    pub(crate) fn check(&self, ids: u64) -> Result<()> {
        let (in_order, others) = (self.in_order.load(Relaxed), self.others.load(Relaxed));
        ensure!(
            (in_order, others) == (ids, 0),
            "{in_order} of {ids} IDs ran in order, and {others} ran again or too late"
        );
        Ok(())
    }
}
