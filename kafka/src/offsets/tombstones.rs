//! Finds the tombstones that follow a gap in the offsets. Debezium writes a delete event directly before each tombstone,
//! and compaction removes it, so its format dead-letters such a tombstone.
//!
//! Transaction markers and aborted records leave gaps too. They hide nothing if the record before them is the
//! tombstone's own delete event.

use einmal::__private::is_debezium_deletion;
use einmal::Delivery;

/// The retained record counts towards no limit. After a larger one, a gap causes a harmless dead letter.
const MAX_RETAINED: usize = 64 << 10;

/// What precedes the next record of one partition, during one assignment.
#[derive(Debug, Default)]
pub(super) struct Predecessor {
    /// The record with the highest offset.
    last: Option<Delivery>,
    /// The offset of the assignment's first record, if that is a tombstone.
    first_tombstone: Option<i64>,
    /// The group's offset at the start of the assignment. A group without one has read no row that it could delete.
    pub(super) committed: Option<i64>,
}

impl Predecessor {
    /// Records a new delivery, and returns whether it is a tombstone whose delete event may be missing. `expected` is the
    /// offset after the previous record, or `None` for the first.
    pub(super) fn receive(&mut self, delivery: &Delivery, offset: i64, expected: Option<i64>) -> bool {
        let retained =
            (delivery.key().is_some() && delivery.size() <= MAX_RETAINED).then(|| delivery.clone());
        let last = std::mem::replace(&mut self.last, retained);
        if delivery.payload().is_some() || delivery.key().is_none() {
            return false;
        }
        let Some(expected) = expected else {
            self.first_tombstone = Some(offset);
            return false;
        };
        let is_own_deletion = |last: Delivery| {
            // After a seek, `last` can be a record that has yet to be read again.
            last.position().offset() < Some(expected)
                && last.key() == delivery.key()
                && is_debezium_deletion(&last)
        };
        offset > expected && !last.is_some_and(is_own_deletion)
    }

    /// Returns whether the assignment begins with a gap and then the tombstone at `offset`. The committed offset can
    /// arrive after that record, but not after its dispatch.
    pub(super) fn starts_with_gap(&self, offset: i64) -> bool {
        self.first_tombstone == Some(offset) && self.committed.is_some_and(|committed| committed < offset)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use einmal::__private::quota::Amount;
    use einmal::Position;
    use einmal::format::{Debezium, Format};
    use einmal::worker::Ack;

    use super::*;
    use crate::offsets::ledger::Ledger;
    use crate::offsets::partition::StartCheck;
    use crate::source::AckSender;

    const MANY: Amount = Amount { messages: 100, bytes: 1 << 20 };
    const TOMBSTONE: &str = "";

    /// Returns a ledger that has received these offsets, keys and operations.
    fn ledger(committed: Option<i64>, records: &[(i64, &'static str, &str)]) -> Ledger {
        let mut ledger = Ledger::new(AckSender::new(std::sync::mpsc::channel().0), None, MANY);
        ledger.assign("t", 0, StartCheck::Checked);
        for &(offset, key, op) in records {
            let source = r#"{"connector":"postgresql","name":"n","db":"d","schema":"s","table":"t","lsn":1}"#;
            let value = (op != TOMBSTONE).then(|| format!(r#"{{"op":"{op}","source":{source}}}"#).into());
            let record = Delivery::new(Position::in_log("t", 0, offset), value).with_key(Some(key.into()));
            ledger.receive("t", record, Duration::ZERO);
        }
        ledger.iter_mut().for_each(|partition| partition.set_start_offset(committed));
        ledger
    }

    #[tokio::test]
    async fn tombstone_is_refused_only_if_a_gap_can_hide_its_deletion() {
        let cases: [(&str, _, &[_], _); 9] = [
            ("no gap", None, &[(0, "a", "d"), (1, "a", TOMBSTONE)], false),
            ("a transaction marker", None, &[(0, "a", "d"), (2, "a", TOMBSTONE)], false),
            ("a gap before the deletion", Some(0), &[(5, "a", "d"), (6, "a", TOMBSTONE)], false),
            ("a rebalance after the deletion", Some(6), &[(6, "a", TOMBSTONE)], false),
            ("a new group", None, &[(6, "a", TOMBSTONE)], false),
            ("an offset reset", Some(9), &[(6, "a", TOMBSTONE)], false),
            ("compaction after an update", None, &[(0, "a", "u"), (2, "a", TOMBSTONE)], true),
            ("compaction after another deletion", None, &[(0, "b", "d"), (2, "a", TOMBSTONE)], true),
            ("compaction while the group was stopped", Some(5), &[(6, "a", TOMBSTONE)], true),
        ];
        for (case, committed, records, is_refused) in cases {
            let tombstone = ledger(committed, records).dispatch(MANY).pop().unwrap().delivery;
            assert_eq!(Debezium.decode(&tombstone).await.is_err(), is_refused, "{case}");
        }
    }

    #[test]
    fn commit_stays_in_the_gap_until_its_tombstone_is_settled() {
        let mut ledger = ledger(None, &[(0, "a", "u"), (7, "a", TOMBSTONE)]);
        let mut commits = Vec::new();
        for incoming in ledger.dispatch(MANY) {
            incoming.ack.settle();
            ledger.apply_settled();
            let commit = ledger.commit(Duration::ZERO, Duration::ZERO).pop().unwrap();
            ledger.committed(&commit.tp, commit.epoch, commit.next, true, Duration::ZERO);
            commits.push(commit.next.get());
        }
        assert_eq!(commits, [6, 8]);
    }
}
