//! The record of one partition, which every commit carries in its metadata.
//!
//! Its text is `<generation>.<saved>[@<server>],<floor>,<safe>,<next>,<time>[,<until>]`. The short form ends before the
//! first comma; embedded stores write it, and 0.3.0 did for every store. Brokers retain both forms across upgrades, so
//! they must not change.

use std::fmt;
use std::time::Duration;

use crate::clock::Timestamp;
use crate::process_state::server::ServerId;

/// Says which position the store had saved at a commit, and where the partition may be reread from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommitRecord {
    /// Positions are comparable only within one generation. Each scope and each embedded store has its own, because
    /// each knows only its part of a group's progress.
    pub(super) generation: u64,
    /// The last position that the store has confirmed.
    pub(super) saved: i64,
    /// The server on which the epoch was checked, if the consumer rereads.
    pub(super) server: Option<ServerId>,
    /// No reread goes below this offset, because the messages before it were skipped or have no outcomes.
    pub(super) floor: i64,
    /// The value of `saved` two rolls ago. A store with a lower position has lost more than a failover does.
    pub(super) safe: i64,
    /// The value of `saved` at the last roll.
    pub(super) next: i64,
    /// The last roll, or the first commit beyond `safe` and `floor`, in seconds since 1970. The short form has none.
    pub(super) time: Option<u64>,
    /// The end of the messages that had been settled before a reread, or 0 once a commit has reached it.
    pub(super) until: i64,
}

impl CommitRecord {
    /// Returns `None` if `text` has neither form.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let hex = |digits| u64::from_str_radix(digits, 16).ok();
        let offset = |digits: &str| digits.parse().ok().filter(|offset: &i64| *offset >= 0);
        let fields = Vec::from_iter(text.split(','));
        let (head, rest) = fields.split_first()?;
        let (position, server) = match head.split_once('@') {
            Some((position, server)) => (position, Some(ServerId(hex(server)?))),
            None => (*head, None),
        };
        let (generation, saved) = position.split_once('.')?;
        let short = Self::short(hex(generation)?, offset(saved)?, server);
        let [floor, safe, next, time, optional @ ..] = rest else { return rest.is_empty().then_some(short) };
        Some(Self {
            floor: offset(floor)?,
            safe: offset(safe)?,
            next: offset(next)?,
            time: Some(time.parse().ok()?),
            until: optional.first().copied().map_or(Some(0), offset)?,
            ..short
        })
    }

    /// Returns the lowest offset that a later failover can have read again, unless the consumer never rereads.
    #[must_use]
    pub fn earliest_reread(&self) -> Option<i64> {
        self.server.map(|_| self.safe.max(self.floor))
    }

    /// With these values, the loss of any save stops the consumer.
    pub(super) const fn short(generation: u64, saved: i64, server: Option<ServerId>) -> Self {
        Self { generation, saved, server, floor: 0, safe: saved, next: saved, time: None, until: 0 }
    }

    pub(super) fn set_time(&mut self, now: Timestamp) {
        self.time = Some(seconds(now));
    }

    /// Makes a missing or future time count as `now`.
    pub(super) fn limit_time(&mut self, now: Timestamp) {
        self.time = Some(self.time.unwrap_or(u64::MAX).min(seconds(now)));
    }

    pub(super) fn age(&self, now: Timestamp) -> Duration {
        Duration::from_secs(self.time.map_or(0, |time| seconds(now).saturating_sub(time)))
    }

    /// Forgets the saves beyond `position`.
    pub(super) fn lower_to(&mut self, position: i64) {
        self.saved = self.saved.min(position);
        self.next = self.next.min(position);
        self.safe = self.safe.min(position);
    }

    /// Prepares the record for a commit that moves the offset from `previous` to `offset`.
    pub(super) fn advance(&mut self, previous: i64, offset: i64, now: Timestamp) {
        // After a quiet time, the messages that a reread can reach are only as old as this commit.
        if (previous..offset).contains(&self.safe.max(self.floor)) {
            self.set_time(now);
        }
        if offset >= self.until {
            self.until = 0;
        }
    }

    pub(super) fn is_roll_due(&self, now: Timestamp, interval: Duration) -> bool {
        self.safe < self.saved && self.age(now) >= interval
    }

    /// Call this only after a read of the store has shown that `saved` still exists.
    pub(super) fn roll(&mut self, now: Timestamp) {
        self.safe = self.next;
        self.next = self.saved;
        self.set_time(now);
    }
}

const fn seconds(at: Timestamp) -> u64 {
    at.since(Timestamp::MIN).as_secs()
}

impl fmt::Display for CommitRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { generation, saved, server, floor, safe, next, time, until } = *self;
        write!(f, "{generation:x}.{saved}")?;
        if let Some(ServerId(server)) = server {
            write!(f, "@{server:x}")?;
        }
        let Some(time) = time else { return Ok(()) };
        write!(f, ",{floor},{safe},{next},{time}")?;
        if until > 0 { write!(f, ",{until}") } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEN_MINUTES: Duration = Duration::from_mins(10);

    fn at(seconds: u64) -> Timestamp {
        Timestamp::MIN.after(Duration::from_secs(seconds))
    }

    fn record(text: &str) -> CommitRecord {
        CommitRecord::parse(text).unwrap()
    }

    #[test]
    fn both_forms_are_read_and_written() {
        for text in ["0.21", "1f.0@9c", "1f.30,5,10,20,1800000000", "1f.30@9c,5,10,20,1800000000,44"] {
            assert_eq!(record(text).to_string(), text);
        }
        let CommitRecord { floor, safe, next, .. } = record("1f.21@9c");
        assert_eq!([floor, safe, next], [0, 21, 21]);
        for text in ["", "future", "1f.-1", "1f.3@", "1f.3,", "1f.3,1,2,3", "1f.3,1,2,3,x", "1f.3,1,2,3,4,x"]
        {
            assert_eq!(CommitRecord::parse(text), None, "{text}");
        }
    }

    #[test]
    fn idle_partition_comes_to_rest_after_two_rolls_however_late_they_are() {
        let mut record = record("0.30,0,0,10,1000");
        assert!(!record.is_roll_due(at(1599), TEN_MINUTES) && record.is_roll_due(at(1600), TEN_MINUTES));
        record.roll(at(90_000));
        assert_eq!(record.to_string(), "0.30,0,10,30,90000");
        record.roll(at(90_600));
        assert!(record.safe == 30 && !record.is_roll_due(at(900_000), TEN_MINUTES));
    }

    #[test]
    fn only_the_first_commit_after_a_quiet_time_sets_the_time() {
        for text in ["0.30,0,30,30,1000", "0.0,30,0,0,1000"] {
            let mut record = record(text);
            record.advance(30, 30, at(2000));
            assert_eq!(record.time, Some(1000));
            record.advance(30, 31, at(3000));
            record.advance(31, 32, at(4000));
            assert_eq!(record.time, Some(3000));
        }
    }

    #[test]
    fn end_of_a_reread_stays_until_a_commit_reaches_it() {
        let mut record = record("0.30,0,0,0,1000,44");
        record.advance(30, 43, at(1000));
        assert_eq!(record.until, 44);
        record.advance(43, 44, at(1000));
        assert_eq!(record.until, 0);
    }

    #[test]
    fn missing_and_future_times_count_as_now() {
        for (text, time) in [("0.30", 2000), ("0.30,0,0,0,9000", 2000), ("0.30,0,0,0,1000", 1000)] {
            let mut record = record(text);
            record.limit_time(at(2000));
            assert_eq!(record.time, Some(time));
        }
    }
}
