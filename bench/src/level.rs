//! Decides whether a resource has levelled off. The first third of a run is its warm-up. The other two are compared by
//! their peaks, because compaction makes a level resource rise and fall.

/// The highest samples in two parts of a run.
#[derive(Clone, Copy, Debug)]
pub struct Peaks {
    /// The peak of the middle third.
    pub middle: u64,
    /// The peak of the last third.
    pub last: u64,
}

impl Peaks {
    /// Returns the peaks of evenly spaced samples, or `None` if there are too few.
    #[must_use]
    pub fn new(samples: &[u64]) -> Option<Self> {
        let mut peaks = samples.rchunks((samples.len() / 3).max(1)).filter_map(|third| third.iter().max());
        Some(Self { last: *peaks.next()?, middle: *peaks.next()? })
    }

    /// Returns whether the peak rose by at most a tenth, or by at most `slack`.
    #[must_use]
    pub fn is_level(self, slack: u64) -> bool {
        self.last <= self.middle + slack.max(self.middle / 10)
    }
}
