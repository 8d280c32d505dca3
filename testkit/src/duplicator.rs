//! [`Duplicator`] simulates at-least-once delivery by adding duplicates to a list of messages.

use std::collections::HashSet;
use std::hash::Hash;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// Adds duplicates to a list of messages. The same seed always produces the same stream.
///
/// There are three kinds of duplicates, each with its own rate:
///
/// - *adjacent*: the duplicate follows immediately, as after a producer's retry.
/// - *far*: the duplicate arrives up to `distance` messages later, as after a rebalance.
/// - *repeated*: many duplicates arrive in a row, as for a consumer that never acknowledges.
///
/// First deliveries keep their order, and no message is lost.
///
/// # Examples
///
/// ```
/// use einmal_testkit::Duplicator;
///
/// let redelivered = Duplicator::new(7).adjacent(0.2).far(0.1, 20).apply(0..100, |id| *id);
/// assert_eq!(redelivered.distinct.len(), 100);
/// assert!(redelivered.stream.len() > 100);
/// ```
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Duplicator {
    seed: u64,
    adjacent: f64,
    /// The rate, and the maximum distance.
    far: (f64, usize),
    /// The rate, and the number of duplicates.
    repeated: (f64, usize),
}

/// The output of a [`Duplicator`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Redelivered<T, I> {
    /// The messages in delivery order, including duplicates.
    pub stream: Vec<T>,
    /// The distinct IDs, in the order of their first delivery. Each of them should run exactly once.
    pub distinct: Vec<I>,
}

impl<T, I> Redelivered<T, I> {
    /// Returns the number of duplicates in the stream.
    #[doc(alias = "duplicates")]
    #[must_use]
    pub const fn repeats(&self) -> usize {
        self.stream.len().saturating_sub(self.distinct.len())
    }
}

impl Duplicator {
    /// Creates a duplicator with all rates set to zero.
    #[must_use]
    pub const fn new(seed: u64) -> Self {
        Self { seed, adjacent: 0.0, far: (0.0, 0), repeated: (0.0, 0) }
    }

    /// Sets the probability (0 to 1) that a message is immediately followed by a duplicate.
    #[must_use]
    pub const fn adjacent(mut self, rate: f64) -> Self {
        self.adjacent = rate;
        self
    }

    /// Sets the probability that a message is delivered again 1 to `distance` messages later.
    #[must_use]
    pub const fn far(mut self, rate: f64, distance: usize) -> Self {
        self.far = (rate, distance);
        self
    }

    /// Sets the probability that a message is followed by `times` duplicates.
    #[must_use]
    pub const fn repeated(mut self, rate: f64, times: usize) -> Self {
        self.repeated = (rate, times);
        self
    }

    /// Returns `messages` with duplicates added. `id` returns a message's ID.
    pub fn apply<T: Clone, I: Eq + Hash + Clone>(
        &self,
        messages: impl IntoIterator<Item = T>,
        id: impl Fn(&T) -> I,
    ) -> Redelivered<T, I> {
        let mut random = StdRng::seed_from_u64(self.seed);
        // A rate below 0 acts like 0, and a rate above 1 acts like 1.
        let mut happens = |rate: f64| random.random::<f64>() < rate;
        let mut offsets = StdRng::seed_from_u64(self.seed.wrapping_add(1));
        let mut stream = Vec::new();
        let mut distinct = Vec::new();
        let mut seen = HashSet::new();
        let mut waiting: Vec<(usize, T)> = Vec::new();
        for (index, message) in messages.into_iter().enumerate() {
            let id = id(&message);
            if seen.insert(id.clone()) {
                distinct.push(id);
            }
            let copies = usize::from(happens(self.adjacent))
                + if happens(self.repeated.0) { self.repeated.1 } else { 0 };
            let far = happens(self.far.0) && self.far.1 > 0;
            stream.extend(std::iter::repeat_n(message.clone(), 1 + copies));
            waiting.extend(redelivery_index(index, far, self.far.1, &mut offsets).map(|due| (due, message)));
            let (due, later) = waiting.into_iter().partition(|(due, _)| *due <= index);
            waiting = later;
            stream.extend(Vec::into_iter(due).map(|(_, message)| message));
        }
        stream.extend(waiting.into_iter().map(|(_, message)| message));
        Redelivered { stream, distinct }
    }
}

fn redelivery_index(index: usize, far: bool, distance: usize, random: &mut StdRng) -> Option<usize> {
    far.then(|| index + random.random_range(1..=distance))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all_kinds(seed: u64) -> Duplicator {
        Duplicator::new(seed).adjacent(0.1).far(0.2, 50).repeated(0.02, 5)
    }

    #[test]
    fn stream_is_determined_by_the_seed() {
        let stream = |seed| all_kinds(seed).apply(0..1000, |n| *n).stream;
        assert_eq!(stream(1), stream(1));
        assert_ne!(stream(1), stream(2));
    }

    #[test]
    fn nothing_is_lost_and_first_arrivals_keep_their_order() {
        let made = all_kinds(7).apply(0..1000, |n| *n);
        let mut seen = HashSet::new();
        let first: Vec<i32> = made.stream.iter().copied().filter(|n| seen.insert(*n)).collect();
        assert_eq!(first, (0..1000).collect::<Vec<_>>());
        assert_eq!(made.distinct, first);
        assert!(made.repeats() > 100, "{}", made.repeats());
    }

    #[test]
    fn each_kind_of_duplicate_has_its_documented_pattern() {
        let adjacent = Duplicator::new(1).adjacent(1.0).apply([1, 2], |n| *n);
        assert_eq!(adjacent.stream, [1, 1, 2, 2]);
        let repeated = Duplicator::new(1).repeated(1.0, 3).apply([1, 2], |n| *n);
        assert_eq!(repeated.stream, [1, 1, 1, 1, 2, 2, 2, 2]);
        let far = Duplicator::new(1).far(1.0, 1).apply([1, 2, 3], |n| *n);
        assert_eq!(far.stream, [1, 2, 1, 3, 2, 3]);
        assert_eq!(Duplicator::new(1).apply([1, 1], |n| *n).distinct, [1]);
    }
}
