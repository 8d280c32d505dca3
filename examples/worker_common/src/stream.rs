//! Generates payments from a seed. The same seed yields the same payments, so a second run produces only duplicates.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::handler::Payment;

const ACCOUNTS: u64 = 500;

/// An iterator over payments with an exact share of duplicates.
#[derive(Debug)]
pub struct PaymentGenerator {
    seed: u64,
    bad: u8,
    random: StdRng,
    /// The number of distinct payments generated so far.
    distinct: u64,
    left: u64,
    duplicates_left: u64,
}

impl PaymentGenerator {
    /// Creates a generator. `duplicates` is the percentage of messages that are duplicates, and `bad` is the
    /// percentage of distinct payments with an invalid amount.
    pub fn new(messages: u64, duplicates: u8, bad: u8, seed: u64) -> Self {
        let duplicates_left =
            messages / 100 * u64::from(duplicates) + messages % 100 * u64::from(duplicates) / 100;
        Self { seed, bad, random: StdRng::seed_from_u64(seed), distinct: 0, left: messages, duplicates_left }
    }

    /// Derives a payment from the seed and its number, so that duplicates need no stored payments.
    fn payment(&self, number: u64) -> Payment {
        let mut random = StdRng::seed_from_u64(self.seed.rotate_left(32) ^ number);
        let account = random.random_range(0..ACCOUNTS);
        let cents = random.random_range(1..100_000);
        let bad = random.random_range(0..100) < self.bad;
        Payment {
            id: format!("pay-{:x}-{number:06}", self.seed),
            account,
            cents: if bad { 0 } else { cents },
        }
    }
}

impl Iterator for PaymentGenerator {
    type Item = (Payment, bool);

    /// Returns the next payment, and whether it is a duplicate.
    fn next(&mut self) -> Option<Self::Item> {
        if self.left == 0 {
            return None;
        }
        let is_duplicate = self.distinct > 0 && self.random.random_range(0..self.left) < self.duplicates_left;
        self.left -= 1;
        if !is_duplicate {
            self.distinct += 1;
            return Some((self.payment(self.distinct - 1), false));
        }
        self.duplicates_left -= 1;
        // Half of the duplicates follow immediately, as after a producer's timeout. The others repeat any earlier
        // payment.
        let number = if self.random.random_bool(0.5) {
            self.distinct - 1
        } else {
            self.random.random_range(0..self.distinct)
        };
        Some((self.payment(number), true))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;

    #[test]
    fn duplicate_share_is_exact_and_duplicates_equal_their_originals() {
        let all: Vec<_> = PaymentGenerator::new(10_000, 30, 2, 7).collect();
        let mut first: HashMap<&str, &Payment> = HashMap::new();
        for (payment, is_duplicate) in &all {
            let seen = first.insert(&payment.id, payment);
            assert_eq!(seen.is_some(), *is_duplicate, "{payment:?}");
            assert!(seen.is_none_or(|seen| seen == payment), "{payment:?}");
        }
        assert_eq!((all.len(), first.len()), (10_000, 7_000));
        let bad = first.values().filter(|payment| payment.cents == 0).count();
        assert!((70..280).contains(&bad), "{bad}");
        assert!(all.iter().eq(PaymentGenerator::new(10_000, 30, 2, 7).collect::<Vec<_>>().iter()));
        assert_eq!(PaymentGenerator::new(1, 90, 0, 1).count(), 1);
    }
}
