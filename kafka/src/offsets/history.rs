//! What this process has settled in one partition. It lasts as long as the assignment, through the epochs that failovers
//! begin.

use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Default)]
pub(crate) struct History {
    /// All messages before this offset were settled in an earlier epoch, and so were `settled_early`.
    settled_before: i64,
    settled_early: BTreeSet<i64>,
    /// The messages that the handler has ignored, as one bit for each of 64 offsets. There can be millions.
    ignored: BTreeMap<i64, u64>,
}

impl History {
    /// Records that all messages before `offset` are settled, and that the `early` ones are too.
    pub(crate) fn record_settled(&mut self, offset: i64, early: impl IntoIterator<Item = i64>) {
        self.settled_before = self.settled_before.max(offset);
        self.settled_early.extend(early);
        self.settled_early = self.settled_early.split_off(&self.settled_before);
    }

    pub(super) fn was_settled(&self, offset: i64) -> bool {
        offset < self.settled_before || self.settled_early.contains(&offset)
    }

    /// Returns the offset after the highest settled one.
    pub(crate) fn settled_end(&self) -> i64 {
        self.settled_early.last().map_or(self.settled_before, |last| last.saturating_add(1))
    }

    pub(super) fn record_ignored(&mut self, offset: i64) {
        *self.ignored.entry(offset / 64).or_default() |= 1 << offset.rem_euclid(64);
    }

    pub(super) fn was_ignored(&self, offset: i64) -> bool {
        self.ignored.get(&(offset / 64)).is_some_and(|bits| bits & (1 << offset.rem_euclid(64)) != 0)
    }

    pub(crate) fn forget_ignored_before(&mut self, offset: i64) {
        self.ignored = self.ignored.split_off(&(offset / 64));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignored_messages_are_remembered_for_as_long_as_a_reread_can_reach_them() {
        let mut history = History::default();
        [1001, 1063, 90_000].into_iter().for_each(|offset| history.record_ignored(offset));
        history.forget_ignored_before(1001);
        assert_eq!(Vec::from_iter((0..2000).filter(|offset| history.was_ignored(*offset))), [1001, 1063]);
        history.forget_ignored_before(80_000);
        assert!(!history.was_ignored(1001) && history.was_ignored(90_000));
    }

    #[test]
    fn only_settled_messages_below_the_end_count_as_settled() {
        let mut history = History::default();
        history.record_settled(2, [4]);
        history.record_settled(1, []);
        assert_eq!(Vec::from_iter((0..9).filter(|offset| history.was_settled(*offset))), [0, 1, 4]);
        assert_eq!(history.settled_end(), 5);
    }
}
