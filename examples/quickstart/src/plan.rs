//! Generates the payment events from a seed, including their duplicates.

use std::collections::HashSet;

use anyhow::{Result, ensure};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};

pub(crate) const PARTITIONS: i32 = 6;
/// The size limit for a partition. The mock cluster silently drops data once a partition exceeds 5 MiB.
const MAX_PARTITION_BYTES: usize = 4 * 1024 * 1024;
/// A generous estimate of a record's size in the log, excluding its payload.
const RECORD_OVERHEAD: usize = 120;
const ACCOUNTS: u64 = 500;

/// The payload of an event.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Payment {
    pub(crate) account: u64,
    pub(crate) cents: i64,
}

/// A record to produce.
#[derive(Clone, Debug)]
pub(crate) struct Record {
    pub(crate) id: String,
    pub(crate) partition: i32,
    pub(crate) payment: Payment,
}

impl Record {
    pub(crate) fn payload(&self) -> Result<String> {
        Ok(serde_json::to_string(&self.payment)?)
    }
}

/// All records in the order in which they are produced.
#[derive(Debug)]
pub(crate) struct Plan {
    pub(crate) records: Vec<Record>,
    pub(crate) ids: HashSet<String>,
}

impl Plan {
    /// Generates `messages` records, of which `duplicate_percent` percent are duplicates. A duplicate follows its
    /// original immediately or much later, and some duplicates go to another partition.
    pub(crate) fn new(messages: usize, duplicate_percent: usize, seed: u64) -> Result<Self> {
        let mut random = StdRng::seed_from_u64(seed);
        let duplicates = messages * duplicate_percent / 100;
        let distinct = messages - duplicates;
        ensure!(distinct > 0, "--messages and --duplicates leave no original message");
        let mut records: Vec<Record> = Vec::with_capacity(messages);
        let mut originals_added = 0;
        let mut duplicates_added = 0;
        while records.len() < messages {
            let is_duplicate = originals_added > 0
                && duplicates_added < duplicates
                && (originals_added == distinct || random.random_range(0..messages) < duplicates);
            if !is_duplicate {
                records.push(new_record(&mut random, seed, originals_added));
                originals_added += 1;
                continue;
            }
            duplicates_added += 1;
            let behind = match random.random_range(0..3) {
                0 | 1 => 1,
                _ => random.random_range(1..=records.len()),
            };
            let Some(mut duplicate) = records.get(records.len() - behind).cloned() else { continue };
            if random.random_bool(0.33) {
                duplicate.partition = (duplicate.partition + 1) % PARTITIONS;
            }
            records.push(duplicate);
        }
        let plan = Self { ids: records.iter().map(|record| record.id.clone()).collect(), records };
        plan.check_size()?;
        Ok(plan)
    }

    fn check_size(&self) -> Result<()> {
        for partition in 0..PARTITIONS {
            let records = self.records.iter().filter(|record| record.partition == partition);
            // A payload takes at most 40 bytes.
            let bytes: usize = records.map(|record| record.id.len() + RECORD_OVERHEAD + 40).sum();
            ensure!(
                bytes <= MAX_PARTITION_BYTES,
                "--messages {} is too many: the built-in mock broker holds {} MiB per partition; \
                 at most about {} messages fit",
                self.records.len(),
                MAX_PARTITION_BYTES / 1024 / 1024,
                self.records.len() * MAX_PARTITION_BYTES / bytes,
            );
        }
        Ok(())
    }

    /// Returns each partition's end offset, which is its number of records.
    pub(crate) fn end_offsets(&self) -> Vec<i64> {
        let mut end_offsets = vec![0; usize::try_from(PARTITIONS).unwrap_or_default()];
        for record in &self.records {
            if let Some(end) =
                usize::try_from(record.partition).ok().and_then(|index| end_offsets.get_mut(index))
            {
                *end += 1;
            }
        }
        end_offsets
    }
}

fn new_record(random: &mut StdRng, seed: u64, number: usize) -> Record {
    let account = random.random_range(0..ACCOUNTS);
    Record {
        id: format!("evt-{seed:x}-{number:06}"),
        partition: i32::try_from(account % u64::from(PARTITIONS.unsigned_abs())).unwrap_or_default(),
        payment: Payment { account, cents: random.random_range(1..100_000) },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plan_is_deterministic_and_has_the_exact_duplicate_share() {
        let plan = Plan::new(20_000, 30, 7).unwrap();
        assert_eq!((plan.records.len(), plan.ids.len()), (20_000, 14_000));
        assert_eq!(plan.end_offsets().iter().sum::<i64>(), 20_000);
        let again = Plan::new(20_000, 30, 7).unwrap();
        assert!(plan.records.iter().zip(&again.records).all(|(a, b)| a.id == b.id));
        assert_eq!(Plan::new(10, 0, 1).unwrap().ids.len(), 10);
    }

    #[test]
    fn oversized_plan_is_refused_with_the_limit() {
        let error = Plan::new(1_000_000, 30, 7).unwrap_err().to_string();
        assert!(error.contains("4 MiB") && error.contains("at most about"), "{error}");
        assert!(Plan::new(10, 100, 1).is_err());
    }
}
