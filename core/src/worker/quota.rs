//! For adapters: shares one buffer limit among partitions or queues. Use the [`Scheduler`].

pub use crate::scheduler::{Amount, Scheduler, Standing};

/// A limit that all partitions share, and their total usage. A partition may grow until it uses as much as is still
/// free, so one partition can take half of the limit, two can take a third each, and so on.
///
/// Prefer the [`Scheduler`], which leaves less capacity idle and keeps its reserve however many partitions stall.
#[derive(Clone, Copy, Debug)]
pub struct Quota {
    limit: Amount,
    used: Amount,
}

impl Quota {
    /// Creates an empty quota with the limit `bound`.
    #[must_use]
    pub const fn new(bound: Amount) -> Self {
        Self { limit: bound, used: Amount { messages: 0, bytes: 0 } }
    }

    /// Returns the total usage.
    #[must_use]
    pub const fn used(&self) -> Amount {
        self.used
    }

    /// Records that a partition's usage has changed from `before` to `now`.
    pub fn changed(&mut self, before: Amount, now: Amount) {
        self.used = self.used - before + now;
    }

    /// Returns whether a partition that uses `partition_usage` may take another message of any size. If it is the
    /// only partition, it may use the whole limit.
    #[must_use]
    pub fn may_take(&self, partition_usage: Amount, is_only_one: bool) -> bool {
        if is_only_one {
            self.used.is_below(self.limit)
        } else {
            partition_usage.is_below(self.limit - self.used)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill_partitions(bound: usize, partitions: usize) -> Vec<usize> {
        let mut quota = Quota::new(Amount { messages: bound, bytes: usize::MAX });
        let mut usages = vec![Amount::default(); partitions];
        let mut more = true;
        while more {
            more = false;
            for partition_usage in &mut usages {
                if quota.may_take(*partition_usage, false) {
                    let before = *partition_usage;
                    *partition_usage = before + Amount::of_one(10);
                    quota.changed(before, *partition_usage);
                    more = true;
                }
            }
        }
        usages.into_iter().map(|partition_usage| partition_usage.messages).collect()
    }

    #[test]
    fn partitions_always_leave_capacity_for_another() {
        assert_eq!(fill_partitions(1024, 1), [512]);
        assert_eq!(fill_partitions(1024, 3), [256; 3]);
        for partitions in 1..20 {
            let usages = fill_partitions(1024, partitions);
            assert!(
                usages.iter().all(|partition_usage| *partition_usage >= 1024 / (partitions + 1)),
                "{usages:?}"
            );
            assert!(usages.iter().sum::<usize>() < 1024, "{usages:?}");
        }
    }

    #[test]
    fn byte_limit_applies_and_a_sole_partition_gets_everything() {
        let mut quota = Quota::new(Amount { messages: 100, bytes: 1_000 });
        let large = Amount::of_one(600);
        quota.changed(Amount::default(), large);
        assert!(!quota.may_take(large, false) && quota.may_take(large, true));
        assert!(quota.may_take(Amount::default(), false), "another partition still has capacity");
        quota.changed(large, large.twice());
        assert!(!quota.may_take(Amount::default(), false) && !quota.may_take(large.twice(), true));
        quota.changed(large.twice(), Amount::default());
        assert_eq!(quota.used(), Amount::default());
    }
}
