//! Computes which offset may be committed for a partition. This is pure arithmetic, without a client.
//!
//! A committed offset means that all earlier messages are settled, so it must never pass an unsettled message, in
//! whatever order messages finish. Only *received* messages count, because compaction and transaction markers leave
//! gaps in a log for which no message ever arrives.
//!
//! Invariant: A committed offset never passes an unsettled message, and never goes backwards within an epoch.
//! Tested by `commit_never_passes_an_unsettled_message_or_goes_backwards`.

mod batches;
pub(crate) mod history;
pub(crate) mod lag;
pub(crate) mod ledger;
mod offloaded;
pub(crate) mod partition;
mod sharing;
mod tombstones;

use std::collections::{BTreeSet, VecDeque};

/// An offset to commit. As in Kafka, this is the offset of the next message to read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct NextOffset(i64);

impl NextOffset {
    /// Returns the commit that makes `offset` the next message to read.
    pub(crate) const fn at(offset: i64) -> Self {
        Self(offset)
    }

    /// Returns the commit that follows `offset`. No other code adds one to an offset.
    const fn after(offset: i64) -> Self {
        Self(offset.saturating_add(1))
    }

    pub(crate) const fn get(self) -> i64 {
        self.0
    }
}

/// How a received offset relates to the earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Received {
    /// The offset is higher than all earlier ones.
    New,
    /// The offset is not higher than an earlier one, and was not recorded.
    Backwards,
}

/// Tracks the received and settled offsets of one partition during one assignment.
#[derive(Debug, Default)]
pub(crate) struct OffsetTracker {
    /// The received offsets from the first unsettled one on, each with whether it is settled.
    received: VecDeque<(i64, bool)>,
    /// The highest received offset.
    last: Option<i64>,
    /// Only offsets above this one are committed. It starts as the first received offset, and then follows the
    /// commits.
    floor: Option<NextOffset>,
    /// The commit whose result has not arrived yet.
    in_flight: Option<NextOffset>,
    /// An offset that must be committed although it is no advance.
    requested: Option<NextOffset>,
    /// The offsets of the unsettled [tombstones] that follow a gap.
    after_gap: BTreeSet<i64>,
}

impl OffsetTracker {
    /// Creates the tracker of a partition whose messages before `offset` are settled.
    fn starting_at(offset: i64) -> Self {
        Self { last: Some(offset.saturating_sub(1)), floor: Some(NextOffset::at(offset)), ..Self::default() }
    }

    /// Returns the settled offsets from the low-water mark on.
    fn settled_early(&self) -> impl Iterator<Item = i64> {
        self.received.iter().filter(|(_, is_settled)| *is_settled).map(|(offset, _)| *offset)
    }

    /// Records that `offset` was received.
    pub(crate) fn received(&mut self, offset: i64) -> Received {
        if self.last.is_some_and(|last| offset <= last) {
            return Received::Backwards;
        }
        self.last = Some(offset);
        self.floor.get_or_insert(NextOffset::at(offset));
        self.received.push_back((offset, false));
        Received::New
    }

    /// Keeps commits inside the gap before `offset` until that is settled, so that the next owner sees the gap too.
    fn mark_after_gap(&mut self, offset: i64) {
        self.after_gap.insert(offset);
    }

    fn is_after_gap(&self, offset: i64) -> bool {
        self.after_gap.contains(&offset)
    }

    /// Returns the first offset that would be new.
    pub(crate) fn end(&self) -> i64 {
        self.last.map_or(0, |last| NextOffset::after(last).get())
    }

    /// Forgets the unsettled `offset` and all later ones, which will be received again. The low-water mark stays the same.
    pub(crate) fn forget_from(&mut self, offset: i64) {
        self.received.truncate(self.received.partition_point(|(received, _)| *received < offset));
        self.last = self.last.min(Some(offset.saturating_sub(1)));
    }

    /// Returns whether nothing has been received yet.
    pub(crate) const fn is_new(&self) -> bool {
        self.last.is_none()
    }

    /// Records that `offset` is settled. Returns false if it was already settled or never received.
    pub(crate) fn settle(&mut self, offset: i64) -> bool {
        let Ok(index) = self.received.binary_search_by_key(&offset, |(offset, _)| *offset) else {
            return false;
        };
        self.after_gap.remove(&offset);
        let was_unsettled =
            self.received.get_mut(index).is_some_and(|(_, is_settled)| !std::mem::replace(is_settled, true));
        while self.received.front().is_some_and(|(_, is_settled)| *is_settled) {
            self.received.pop_front();
        }
        was_unsettled
    }

    /// Returns the number of messages received from the first unsettled one on. A slow message makes this grow.
    pub(crate) fn span(&self) -> usize {
        self.received.len()
    }

    /// Returns the low-water mark: the first unsettled offset, or the offset after the last received one.
    fn low_water_mark(&self) -> Option<NextOffset> {
        let mark = match self.received.front() {
            Some((first_unsettled, _)) => NextOffset::at(*first_unsettled),
            None => NextOffset::after(self.last?),
        };
        Some(if self.is_after_gap(mark.get()) { NextOffset::at(mark.get().saturating_sub(1)) } else { mark })
    }

    /// Returns the offset to commit, if it is higher than the committed one. Returns `None` while a commit is in
    /// flight, because two commits could be reordered by a retry.
    pub(crate) fn due(&self) -> Option<NextOffset> {
        if self.in_flight.is_some() { None } else { self.final_commit_due() }
    }

    /// Returns the offset to commit before the partition is released, even if another commit is in flight.
    pub(crate) fn final_commit_due(&self) -> Option<NextOffset> {
        let advanced = self.low_water_mark().filter(|low_water_mark| Some(*low_water_mark) > self.floor);
        advanced.or(self.requested).filter(|next| Some(*next) > self.in_flight)
    }

    /// Records that a commit of `next` is in flight.
    pub(crate) fn committing(&mut self, next: NextOffset) {
        self.in_flight = Some(next);
    }

    /// Returns the commit in flight.
    pub(crate) const fn in_flight(&self) -> Option<NextOffset> {
        self.in_flight
    }

    /// Records the result of the commit of `next`. A failed commit is not resent, because the next one is computed
    /// from the current low-water mark. Returns false if a later commit has superseded this one.
    pub(crate) fn committed(&mut self, next: NextOffset, ok: bool) -> bool {
        self.requested.take_if(|_| ok);
        if ok && self.low_water_mark().is_some_and(|low_water_mark| next <= low_water_mark) {
            self.floor = self.floor.max(Some(next));
        }
        let was_in_flight = self.in_flight == Some(next);
        if was_in_flight {
            self.in_flight = None;
        }
        was_in_flight
    }

    /// Stops waiting for the result of the commit in flight.
    pub(crate) fn abandon_commit(&mut self) {
        self.in_flight = None;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    fn received(offsets: impl IntoIterator<Item = i64>) -> OffsetTracker {
        let mut tracker = OffsetTracker::default();
        for offset in offsets {
            assert_eq!(tracker.received(offset), Received::New);
        }
        tracker
    }

    fn commit(tracker: &mut OffsetTracker) -> Option<i64> {
        let next = tracker.due()?;
        tracker.committing(next);
        assert!(tracker.committed(next, true));
        Some(next.get())
    }

    /// After the message at offset 5, a restarted consumer must read offset 6, not 5 or 7.
    #[test]
    fn commit_names_the_offset_after_the_last_settled_message() {
        let mut tracker = received([5]);
        assert_eq!(tracker.due(), None, "nothing is settled");
        assert!(tracker.settle(5));
        assert_eq!(commit(&mut tracker), Some(6));
        assert_eq!(commit(&mut tracker), None, "no further commit is due");
    }

    #[test]
    fn unsettled_message_holds_back_the_commit() {
        let mut tracker = received(8..=20);
        for offset in [8, 9, 20, 15, 11, 12] {
            assert!(tracker.settle(offset));
        }
        assert_eq!(commit(&mut tracker), Some(10));
        for offset in [13, 14, 16, 17, 18, 19] {
            tracker.settle(offset);
        }
        assert_eq!((commit(&mut tracker), tracker.span()), (None, 11));
        assert!(tracker.settle(10));
        assert_eq!((commit(&mut tracker), tracker.span()), (Some(21), 0));
    }

    #[test]
    fn gaps_in_the_log_do_not_hold_back_the_commit() {
        let mut tracker = received([3, 40, 41, 1_000_000]);
        tracker.settle(3);
        assert_eq!(commit(&mut tracker), Some(40));
        tracker.settle(1_000_000);
        tracker.settle(40);
        tracker.settle(41);
        assert_eq!(commit(&mut tracker), Some(1_000_001));
    }

    #[test]
    fn only_one_commit_is_in_flight_and_a_failed_one_is_recomputed() {
        let mut tracker = received(0..10);
        tracker.settle(0);
        let first = tracker.due().unwrap();
        tracker.committing(first);
        tracker.settle(1);
        assert_eq!(tracker.due(), None);
        assert_eq!(tracker.final_commit_due().map(NextOffset::get), Some(2));
        assert!(!tracker.committed(NextOffset::at(7), true), "a commit that was never sent must be ignored");
        assert_eq!(tracker.final_commit_due().map(NextOffset::get), Some(2));
        assert!(tracker.committed(first, false));
        assert_eq!(commit(&mut tracker), Some(2), "the failed commit of offset 1 must not be resent");
        assert!(!tracker.committed(first, true), "a late response must be ignored");
        assert_eq!(tracker.due(), None);
    }

    #[test]
    fn unknown_or_already_settled_offset_is_ignored() {
        let mut tracker = received([5, 6, 9]);
        assert!(!tracker.settle(7) && !tracker.settle(4) && !tracker.settle(10));
        assert!(tracker.settle(6));
        assert!(!tracker.settle(6));
        assert!(tracker.settle(5));
        assert!(!tracker.settle(5));
        assert_eq!(tracker.received(6), Received::Backwards);
    }

    #[derive(Clone, Debug)]
    enum Step {
        Receive { gap: u8 },
        Finish { choice: prop::sample::Index },
        Commit { ok: bool },
        Respond { ok: bool },
        Forget { choice: prop::sample::Index },
        Reassign,
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            4 => prop_oneof![4 => Just(0u8), 1 => 0..9u8].prop_map(|gap| Step::Receive { gap }),
            5 => any::<prop::sample::Index>().prop_map(|choice| Step::Finish { choice }),
            2 => any::<bool>().prop_map(|ok| Step::Commit { ok }),
            2 => any::<bool>().prop_map(|ok| Step::Respond { ok }),
            1 => any::<prop::sample::Index>().prop_map(|choice| Step::Forget { choice }),
            1 => Just(Step::Reassign),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2_000))]

        /// Compares the tracker with a model that remembers every offset. Also checks that, once all messages are
        /// settled, a commit reaches the end.
        #[test]
        fn commit_never_passes_an_unsettled_message_or_goes_backwards(steps in proptest::collection::vec(step(), 0..120)) {
            let mut log_end = 0i64;
            // The offsets received in this assignment, and whether each is settled.
            let mut model = BTreeMap::<i64, bool>::new();
            let mut tracker = OffsetTracker::default();
            let mut broker = 0i64;
            let mut confirmed = 0i64;
            let mut pending_commit = None;
            for step in steps {
                match step {
                    Step::Receive { gap } => {
                        log_end += i64::from(gap);
                        prop_assert_eq!(tracker.received(log_end), Received::New);
                        model.insert(log_end, false);
                        log_end += 1;
                    }
                    Step::Finish { choice } => {
                        let open: Vec<i64> = model.iter().filter(|(_, d)| !**d).map(|(o, _)| *o).collect();
                        if !open.is_empty() {
                            let offset = *choice.get(&open);
                            prop_assert!(tracker.settle(offset));
                            model.insert(offset, true);
                        }
                    }
                    Step::Commit { ok } => {
                        if let Some(next) = tracker.due() {
                            prop_assert!(pending_commit.is_none(), "one commit at a time");
                            let unsettled = model.iter().find(|(_, is_settled)| !**is_settled).map(|(o, _)| *o);
                            prop_assert!(unsettled.is_none_or(|first| next.get() <= first));
                            let last = model.keys().next_back().copied();
                            prop_assert!(last.is_some_and(|last| next.get() <= last + 1));
                            prop_assert!(next.get() > confirmed, "the commit does not advance the offset");
                            tracker.committing(next);
                            // The broker can apply a commit whose response is then lost.
                            broker = if ok { next.get() } else { broker };
                            pending_commit = Some(next);
                        }
                    }
                    Step::Respond { ok } => {
                        if let Some(next) = pending_commit.take() {
                            let ok = ok && broker == next.get();
                            prop_assert!(tracker.committed(next, ok));
                            confirmed = if ok { next.get() } else { confirmed };
                        }
                    }
                    Step::Forget { choice } => {
                        let open: Vec<i64> = model.iter().filter(|(_, d)| !**d).map(|(o, _)| *o).collect();
                        if !open.is_empty() {
                            let offset = *choice.get(&open);
                            let before = tracker.low_water_mark();
                            tracker.forget_from(offset);
                            prop_assert_eq!(tracker.low_water_mark(), before);
                            prop_assert_eq!(tracker.received(offset), Received::New);
                            model.retain(|received, _| *received <= offset);
                            log_end = offset + 1;
                        }
                    }
                    Step::Reassign => {
                        tracker = OffsetTracker::default();
                        model.clear();
                        pending_commit = None;
                        confirmed = broker;
                        log_end = broker;
                    }
                }
            }
            let open: Vec<i64> = model.iter().filter(|(_, is_settled)| !**is_settled).map(|(o, _)| *o).collect();
            for offset in open {
                prop_assert!(tracker.settle(offset));
            }
            tracker.abandon_commit();
            if let Some(next) = tracker.due() {
                tracker.committing(next);
                prop_assert!(tracker.committed(next, true));
                confirmed = next.get();
            }
            prop_assert_eq!(model.keys().next_back().map_or(confirmed, |last| last + 1), confirmed);
            prop_assert_eq!((tracker.due(), tracker.span()), (None, 0));
        }
    }
}
