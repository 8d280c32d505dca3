//! Decides where a partition continues, from its record and the store's position. This is a pure function.
//!
//! Invariant: A consumer does not go on past messages whose save was lost, unless it reports them or that is confirmed.
//! Tested by `first_matching_case_decides`.

use std::ops::Range;
use std::time::Duration;

use super::record::CommitRecord;
use crate::clock::Timestamp;
use crate::process_state::server::ServerId;

/// What is known of a partition, apart from its record.
#[derive(Clone, Copy, Debug)]
pub(super) struct Facts {
    /// The group's offset.
    pub(super) commit: i64,
    /// The store's position, which it may lack.
    pub(super) position: Option<i64>,
    pub(super) generation: u64,
    /// Whether a missing position can have been lost. It can't in a later generation, or in a new store.
    pub(super) expects_position: bool,
    /// The server that was read, if the consumer rereads.
    pub(super) server: Option<ServerId>,
    pub(super) is_embedded: bool,
    /// Outside `Enforce`, nothing stops, and a reread would run its duplicates.
    pub(super) is_enforced: bool,
    pub(super) is_loss_confirmed: bool,
    pub(super) now: Timestamp,
    /// A message that was committed this long ago is still sure to have its ID.
    pub(super) max_age: Duration,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Decision {
    pub(super) action: Action,
    /// The record from now on. After a reread, it is valid only with the rewound offset.
    pub(super) record: CommitRecord,
    /// Whether the store lacks a save. Only a writable server proves that, because a standby is behind without a loss.
    pub(super) is_lost: bool,
    pub(super) gap: Option<Gap>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Continue,
    Reread { from: i64 },
    Stop,
}

/// Committed messages whose writes the store may lack, and which are not read again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Gap {
    pub(super) offsets: Range<i64>,
    pub(super) cause: GapCause,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GapCause {
    /// The consumer stops, or an operator has confirmed the loss.
    Restore,
    NoReread,
    BelowFloor,
    TooOld,
    NoPosition,
    /// The broker has deleted the messages.
    Deleted,
}

impl Gap {
    pub(super) fn new(offsets: Range<i64>, cause: GapCause) -> Option<Self> {
        (!offsets.is_empty()).then_some(Self { offsets, cause })
    }
}

impl Facts {
    fn new_record(&self) -> CommitRecord {
        let saved = self.position.unwrap_or(0).min(self.commit);
        let short = CommitRecord::short(self.generation, saved, self.server);
        // The position may be only seconds old, so losing it would not show a restore.
        let mut record = CommitRecord { floor: self.commit, safe: 0, ..short };
        record.set_time(self.now);
        record
    }
}

impl Decision {
    const fn continue_with(record: CommitRecord) -> Self {
        Self { action: Action::Continue, record, is_lost: false, gap: None }
    }
}

pub(super) fn decide(record: Option<CommitRecord>, facts: &Facts) -> Decision {
    let Some(record) = record.filter(|record| record.generation == facts.generation) else {
        return Decision::continue_with(facts.new_record());
    };
    let is_same_server = record.server.is_some() && record.server == facts.server;
    let renewed = CommitRecord { until: record.until, ..facts.new_record() };
    // Old rows are removed, so a missing position never stops the consumer.
    let position = match facts.position {
        Some(position) => position,
        None if is_same_server => return Decision::continue_with(record),
        None if !facts.expects_position || facts.is_embedded => return Decision::continue_with(renewed),
        None if record.floor >= record.safe => record.floor,
        None => {
            let gap = Gap::new(record.floor..facts.commit, GapCause::NoPosition);
            let gap = gap.filter(|_| record.server.is_some());
            return Decision { gap, ..Decision::continue_with(renewed) };
        }
    };
    let is_lost = position < record.saved;
    let restore = Gap::new(position..facts.commit.max(record.saved), GapCause::Restore);
    if is_lost && facts.is_loss_confirmed {
        return Decision { action: Action::Continue, record: renewed, is_lost, gap: restore };
    }
    if is_lost && facts.is_enforced && (facts.is_embedded || position < record.safe) {
        return Decision { action: Action::Stop, record, is_lost, gap: restore };
    }
    decide_reread(record, position, facts)
}

/// Decides for a store that has lost no save, or only recent ones.
fn decide_reread(old: CommitRecord, position: i64, facts: &Facts) -> Decision {
    let commit = facts.commit;
    let is_lost = position < old.saved;
    let has_moved = old.server.is_some() && old.server != facts.server;
    // A position above the commit is from before a tool's rewind, and says nothing about the messages since then.
    let from = if position > commit { old.safe } else { position }.max(old.floor);
    // The position 0 is saved before the first message, whose offset can be higher.
    let first_lost = if position == 0 { old.floor } else { position };
    let lost_before = |end, cause| Gap::new(first_lost..end, cause).filter(|_| is_lost);

    let mut record = CommitRecord { server: facts.server, ..old };
    record.lower_to(position);
    let mut action = Action::Continue;
    let gap = if facts.server.is_none() || !facts.is_enforced {
        lost_before(commit, GapCause::NoReread)
    } else if !is_lost && !has_moved {
        None
    } else if from >= commit {
        lost_before(commit, GapCause::BelowFloor)
    } else if old.age(facts.now) > facts.max_age {
        record.floor = commit;
        Gap::new(if is_lost { first_lost } else { from }..commit, GapCause::TooOld)
    } else {
        action = Action::Reread { from };
        record.lower_to(from);
        record.until = record.until.max(commit);
        lost_before(from, GapCause::BelowFloor)
    };
    // Without a server, the record did not promise that the messages since its floor may run again.
    if old.server.is_none() && facts.server.is_some() {
        record.floor = record.floor.max(if action == Action::Continue { commit } else { from });
    }
    Decision { action, record, is_lost, gap }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The floor is 10, `safe` 20, `next` 30 and `saved` 40, on the server `a`.
    const USUAL: &str = "7.40@a,10,20,30,900";

    /// The commit is 50, the time 1,000, and the server `b`.
    fn facts(position: Option<i64>) -> Facts {
        Facts {
            commit: 50,
            position,
            generation: 7,
            expects_position: true,
            server: Some(ServerId(0xb)),
            is_embedded: false,
            is_enforced: true,
            is_loss_confirmed: false,
            now: Timestamp::MIN.after(Duration::from_secs(1000)),
            max_age: Duration::from_secs(500),
        }
    }

    fn describe(record: &str, facts: &Facts) -> String {
        let Decision { action, record, gap, .. } = decide(CommitRecord::parse(record), facts);
        let gap = gap.map(|Gap { offsets, cause }| format!(", {cause:?} {offsets:?}")).unwrap_or_default();
        format!("{action:?}, {record}{gap}")
    }

    #[test]
    fn first_matching_case_decides() {
        let at = |position| facts(Some(position));
        let same_server = |position| Facts { server: Some(ServerId(0xa)), ..facts(position) };
        let no_reread = |position| Facts { server: None, ..facts(position) };
        let confirmed = |position| Facts { is_loss_confirmed: true, ..at(position) };
        let cases = [
            ("", at(8), "Continue, 7.8@b,50,0,8,1000"),
            ("6.40@a,10,20,30,900", at(90), "Continue, 7.50@b,50,0,50,1000"),
            (USUAL, confirmed(15), "Continue, 7.15@b,50,0,15,1000, Restore 15..50"),
            (USUAL, confirmed(45), "Reread { from: 45 }, 7.40@b,10,20,30,900,50"),
            (USUAL, at(19), "Stop, 7.40@a,10,20,30,900, Restore 19..50"),
            (USUAL, no_reread(Some(19)), "Stop, 7.40@a,10,20,30,900, Restore 19..50"),
            ("7.40,0,0,0,900", Facts { is_embedded: true, ..at(39) }, "Stop, 7.40,0,0,0,900, Restore 39..50"),
            (USUAL, no_reread(Some(25)), "Continue, 7.25,10,20,25,900, NoReread 25..50"),
            (USUAL, no_reread(Some(40)), "Continue, 7.40,10,20,30,900"),
            (USUAL, Facts { is_enforced: false, ..at(15) }, "Continue, 7.15@b,10,15,15,900, NoReread 15..50"),
            (USUAL, same_server(Some(40)), "Continue, 7.40@a,10,20,30,900"),
            (USUAL, same_server(Some(25)), "Reread { from: 25 }, 7.25@a,10,20,25,900,50"),
            (USUAL, at(50), "Continue, 7.40@b,10,20,30,900"),
            (USUAL, at(20), "Reread { from: 20 }, 7.20@b,10,20,20,900,50"),
            (USUAL, at(90), "Reread { from: 20 }, 7.20@b,10,20,20,900,50"),
            ("7.40@a,10,20,30,900,70", at(40), "Reread { from: 40 }, 7.40@b,10,20,30,900,70"),
            ("7.40@a,10,20,30,499", at(25), "Continue, 7.25@b,50,20,25,499, TooOld 25..50"),
            ("7.40@a,10,20,30,499", at(45), "Continue, 7.40@b,50,20,30,499, TooOld 45..50"),
            // The floor
            ("7.8@a,35,0,8,900", at(8), "Reread { from: 35 }, 7.8@b,35,0,8,900,50"),
            ("7.40@a,35,0,8,900", at(8), "Reread { from: 35 }, 7.8@b,35,0,8,900,50, BelowFloor 8..35"),
            ("7.40@a,35,0,0,900", at(0), "Reread { from: 35 }, 7.0@b,35,0,0,900,50"),
            ("7.40@a,60,0,8,900", at(8), "Continue, 7.8@b,60,0,8,900, BelowFloor 8..50"),
            // A missing position
            ("7.40@a,10,0,0,900", facts(None), "Reread { from: 10 }, 7.10@b,10,0,0,900,50"),
            ("7.40,10,0,0,900", no_reread(None), "Continue, 7.10,10,0,0,900, NoReread 10..50"),
            ("7.40@a,10,20,30,900,70", facts(None), "Continue, 7.0@b,50,0,0,1000,70, NoPosition 10..50"),
            (
                "7.40@a,10,0,0,900",
                Facts { expects_position: false, ..facts(None) },
                "Continue, 7.0@b,50,0,0,1000",
            ),
            ("7.40,10,0,0,900", Facts { is_embedded: true, ..no_reread(None) }, "Continue, 7.0,50,0,0,1000"),
            (USUAL, same_server(None), "Continue, 7.40@a,10,20,30,900"),
        ];
        for (record, facts, expected) in cases {
            assert_eq!(describe(record, &facts), expected, "{record} {facts:?}");
        }
    }

    #[test]
    fn short_form_stops_at_any_lost_save_and_rereads_only_with_a_server() {
        let decide = |record, position| decide(CommitRecord::parse(record), &facts(Some(position)));
        assert_eq!(decide("7.40@a", 39).action, Action::Stop);
        assert_eq!(decide("7.40", 39).action, Action::Stop);
        assert_eq!(decide("7.40@a", 40).action, Action::Reread { from: 40 });
        let without_server = decide("7.40", 40);
        assert_eq!((without_server.action, without_server.record.floor), (Action::Continue, 50));
    }
}
