//! What this process has committed and settled in one partition, and where the partition continues after a failover.
//!
//! The history lasts as long as the assignment, through the epochs that failovers begin.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// A failover that has lost more than this is treated as a restore, at which somebody is present.
const MAX_GAP: Duration = Duration::from_mins(10);
/// Commits that follow each other more closely are remembered as one.
const RESOLUTION: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(crate) struct History {
    /// The confirmed commits of the last [`MAX_GAP`] and the one before them, oldest first, with their times.
    commits: VecDeque<(Duration, i64)>,
    /// The lowest offset that this assignment has read from.
    pub(super) first: Option<i64>,
    /// No reread goes below this offset, because the messages before it were skipped or have no records. If it is
    /// `None`, that is true of the first offset.
    floor: Option<i64>,
    /// The offset before which the broker has deleted all messages.
    pub(super) log_start: i64,
    /// Set once the partition has seen a failover: the commits after this time are in doubt.
    pub(crate) doubted_since: Option<Duration>,
    /// The offset of the last commit, if its metadata names a lower position.
    pub(crate) unnamed: Option<i64>,
    /// All messages before this offset were settled in an earlier epoch, and so were `settled_early`.
    settled_before: i64,
    settled_early: BTreeSet<i64>,
    /// The messages that the handler has ignored, as one bit for each of 64 offsets. There can be millions.
    ignored: BTreeMap<i64, u64>,
    /// The offset of the last confirmed commit. During a reread, that is below the last of `commits`.
    committed: Option<i64>,
}

/// What the store has of a partition.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stored {
    pub(crate) offset: i64,
    /// The time since the store's last save in this topic.
    pub(crate) age: Duration,
}

impl History {
    /// Records a confirmed commit, and returns whether its offset is another than that of the previous one.
    pub(crate) fn record_commit(&mut self, now: Duration, next: i64) -> bool {
        let is_new = self.committed.replace(next) != Some(next);
        // A reread must not make old messages look recent, or the next would read them again until their IDs expire.
        if self.commits.back().is_some_and(|(_, last)| next <= *last) {
            return is_new;
        }
        if self.commits.iter().nth_back(1).is_some_and(|(at, _)| now < *at + RESOLUTION) {
            self.commits.pop_back();
        }
        self.commits.push_back((now, next));
        while self.commits.get(1).is_some_and(|(at, _)| *at + MAX_GAP <= now) {
            self.commits.pop_front();
            let oldest = self.commits.front().map_or(0, |(_, next)| *next);
            self.ignored = self.ignored.split_off(&(oldest / 64));
        }
        true
    }

    pub(crate) fn floor(&self) -> i64 {
        self.floor.or(self.first).unwrap_or(0)
    }

    pub(crate) fn raise_floor(&mut self, offset: i64) {
        self.floor = self.floor.max(Some(offset));
    }

    /// Records that all messages before `offset` are settled, and that the `early` ones are too.
    pub(crate) fn record_settled(&mut self, offset: i64, early: impl IntoIterator<Item = i64>) {
        self.settled_before = self.settled_before.max(offset);
        self.settled_early.extend(early);
        self.settled_early = self.settled_early.split_off(&self.settled_before);
    }

    pub(super) fn was_settled(&self, offset: i64) -> bool {
        offset < self.settled_before || self.settled_early.contains(&offset)
    }

    pub(super) fn record_ignored(&mut self, offset: i64) {
        *self.ignored.entry(offset / 64).or_default() |= 1 << offset.rem_euclid(64);
    }

    pub(super) fn was_ignored(&self, offset: i64) -> bool {
        self.ignored.get(&(offset / 64)).is_some_and(|bits| bits & (1 << offset.rem_euclid(64)) != 0)
    }

    /// Records that the partition is read again from `offset`.
    pub(super) fn go_back_to(&mut self, offset: i64) {
        self.floor = Some(self.floor());
        self.first = Some(self.first.map_or(offset, |first| first.min(offset)));
    }

    /// Returns whether a store that is known to be behind lacks more than a failover would lose.
    pub(crate) fn is_long_gap(&self, stored: Stored) -> bool {
        let offset = stored.offset.max(self.floor());
        match self.commits.front().zip(self.commits.back()) {
            Some((&(from, oldest), &(to, _))) if from + MAX_GAP <= to => offset < oldest,
            // A partition that was just assigned can lose the commits of its previous owner.
            _ => self.first.is_none_or(|first| offset < first) && stored.age > MAX_GAP,
        }
    }

    /// Returns the offset from which messages may be lost, given the position that the store has.
    ///
    /// Behind a pooler, a save can reach the new server unnoticed, so the position alone could hide the loss.
    pub(crate) fn first_in_doubt(&self, stored: Option<i64>) -> Option<i64> {
        let own = self.doubted_since.and_then(|since| {
            let earlier = self.commits.iter().rfind(|(at, _)| *at <= since);
            earlier.map(|(_, next)| *next).or(self.first)
        });
        Some(own.into_iter().chain(stored).min()?.max(self.floor()).max(self.log_start))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn second(count: u64) -> Duration {
        Duration::from_secs(count)
    }

    /// Starts at offset 1,000, and commits ten messages in each second.
    fn busy_for(seconds: u64) -> History {
        let mut history = History { first: Some(1000), floor: Some(0), ..History::default() };
        for now in 1..=seconds {
            assert!(history.record_commit(second(now), 1000 + 10 * now.cast_signed()));
        }
        history
    }

    #[test]
    fn reread_starts_at_the_lower_of_the_position_and_an_earlier_commit() {
        let mut history = busy_for(3600);
        assert!(history.commits.len() < 200);
        assert_eq!(history.first_in_doubt(Some(36_990)), Some(36_990), "no failover was seen");
        history.doubted_since = Some(second(3540));
        let own = history.first_in_doubt(Some(36_990)).unwrap();
        assert!((36_350..=36_400).contains(&own), "{own}");
        assert_eq!(history.first_in_doubt(None), Some(own));
        assert_eq!(history.first_in_doubt(Some(35_000)), Some(35_000));
        history.log_start = 36_500;
        assert_eq!(history.first_in_doubt(Some(35_000)), Some(36_500));
    }

    #[test]
    fn messages_of_long_ago_are_not_read_again_after_a_quiet_time() {
        let mut history = busy_for(3);
        history.record_commit(second(900_000), 1031);
        history.doubted_since = Some(second(899_940));
        assert_eq!(history.first_in_doubt(None), Some(1030));
        assert!(!history.is_long_gap(Stored { offset: 1030, age: second(900_000) }));
    }

    #[test]
    fn reread_does_not_make_old_messages_recent() {
        let mut history = busy_for(3);
        history.go_back_to(1000);
        assert!(history.record_commit(second(3000), 1000) && history.record_commit(second(3001), 1030));
        history.doubted_since = Some(second(2941));
        assert_eq!(history.first_in_doubt(None), Some(1030));
    }

    #[test]
    fn ignored_messages_are_remembered_for_as_long_as_a_reread_can_reach_them() {
        let mut history = busy_for(3);
        [1001, 1063, 90_000].into_iter().for_each(|offset| history.record_ignored(offset));
        assert_eq!(Vec::from_iter((0..2000).filter(|offset| history.was_ignored(*offset))), [1001, 1063]);
        history.record_commit(second(1000), 80_000);
        history.record_commit(second(2000), 90_001);
        assert!(!history.was_ignored(1001) && history.was_ignored(90_000));
    }

    #[test]
    fn messages_that_a_reset_has_skipped_are_not_read() {
        let mut history = History { floor: None, doubted_since: Some(Duration::ZERO), ..busy_for(3) };
        assert_eq!(history.first_in_doubt(Some(20)), Some(1000));
        assert!(!history.is_long_gap(Stored { offset: 20, age: second(900_000) }));
        history.go_back_to(1000);
        assert_eq!(history.first_in_doubt(Some(20)), Some(1000));
    }

    #[test]
    fn gap_of_more_than_ten_minutes_is_long() {
        let is_long =
            |history: History, offset, age| history.is_long_gap(Stored { offset, age: second(age) });
        assert!(is_long(busy_for(3600), 30_000, 0));
        assert!(!is_long(busy_for(3600), 31_100, 3600), "the failover itself may have taken long");
        assert!(!is_long(busy_for(3), 900, 30));
        assert!(is_long(busy_for(3), 900, 3600));
    }
}
