//! The samples that a consumer has passed. All times are this process's monotonic time.

use std::time::Duration;

const MAX_PASSES: usize = 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Pass {
    /// When the sample was requested.
    pub(super) sampled_at: Duration,
    /// When the consumer was known to have passed it.
    pub(super) passed_at: Duration,
}

/// A job uses the first pass that covers it. With the latest, it would wait forever for a key that is always busy.
#[derive(Default)]
pub(super) struct Passes(Vec<Pass>);

impl Passes {
    /// Adds a pass that is later than all others.
    pub(super) fn push(&mut self, pass: Pass) {
        if self.0.len() >= MAX_PASSES {
            // A job whose pass is removed uses a later one, which is safe.
            self.0 = self.0.iter().skip(1).step_by(2).copied().collect();
        }
        self.0.push(pass);
    }

    /// Returns the first pass of a sample that was requested after `due_at`.
    pub(super) fn covering(&self, due_at: Duration) -> Option<Pass> {
        self.0.get(self.0.partition_point(|pass| pass.sampled_at < due_at)).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn job_is_never_covered_by_an_earlier_sample() {
        let second = Duration::from_secs;
        let mut passes = Passes::default();
        for sample in 1..=5000 {
            passes.push(Pass { sampled_at: second(sample), passed_at: second(sample + 1) });
        }
        assert!(passes.0.len() <= MAX_PASSES);
        for due in 0..=5000 {
            assert!(passes.covering(second(due)).unwrap().sampled_at >= second(due));
        }
        assert_eq!(passes.covering(second(4990)).unwrap().sampled_at, second(4990));
        assert_eq!(passes.covering(second(5001)), None);
    }
}
