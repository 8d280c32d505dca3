//! The stored formats of a transactional step: its start, its row, and the row that says how far the table is purged.
//! Each is a version byte and postcard. Times are those of the store's clock.

use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::clock::Timestamp;
use crate::message::fingerprint::Fingerprint;

const VERSION: u8 = 1;
/// How long a row outlives its ID, so that an interrupted step finds it even if the retention is short.
const GRACE: Duration = Duration::from_secs(24 * 3600);
const HORIZON_INTERVAL: Duration = Duration::from_secs(600);

/// Ends what the store has for an unfinished step, once it has met an error that its message may have caused.
pub(super) const SUSPECT: &[u8] = b"suspect";

/// One try of a step. The store has it from before the step's function runs until the result is known.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Start {
    pub(super) nonce: u64,
    pub(super) at: Timestamp,
    /// The end of the retention, after which the ID may stand for a new operation.
    pub(super) expires_at: Timestamp,
}

impl Start {
    pub(super) fn keep_until(self) -> i64 {
        seconds(self.expires_at.after(GRACE))
    }
}

/// The value of a step's row.
#[derive(Serialize, Deserialize)]
pub(super) struct Content {
    pub(super) start: Start,
    pub(super) fingerprint: Option<Fingerprint>,
    /// `None` until the step commits.
    pub(super) result: Option<Vec<u8>>,
}

/// The value of the row [`Horizon::ID`].
#[derive(Serialize, Deserialize)]
pub(super) struct Horizon {
    /// A row with a lower `keep_until` may have been purged. This never decreases.
    pub(super) purged_before: i64,
    next: Timestamp,
}

impl Horizon {
    pub(super) const ID: &str = "00000000000000000000000000000000";

    pub(super) const fn new(now: Timestamp) -> Self {
        Self { purged_before: 0, next: now }
    }

    /// Advances only to the time of an earlier purge. Interrupted steps thus find their rows after a long downtime, and
    /// a clock that is wrong for a moment deletes nothing.
    pub(super) fn advance(self, now: Timestamp) -> Self {
        if now.since(self.next) < HORIZON_INTERVAL {
            return Self { next: self.next.min(now), ..self };
        }
        Self { purged_before: self.purged_before.max(seconds(self.next)), next: now }
    }
}

pub(super) const fn seconds(time: Timestamp) -> i64 {
    (time.as_micros() / 1_000_000).cast_signed()
}

pub(super) fn encode(value: &impl Serialize) -> Vec<u8> {
    let mut bytes = vec![VERSION];
    // Serializing these types can't fail.
    postcard::to_extend(value, &mut bytes).map(|()| bytes).unwrap_or_default()
}

pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    postcard::from_bytes(bytes.strip_prefix(&[VERSION])?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn horizon_ignores_one_wrong_time_and_never_decreases() {
        let at = |hours: u64| Timestamp::MIN.after(Duration::from_secs(hours * 3600));
        let mut horizon = Horizon::new(at(10));
        for (now, purged_before) in [(10, 0), (11, 10), (9999, 11), (12, 11), (13, 12), (1, 12), (14, 12)] {
            horizon = horizon.advance(at(now));
            assert_eq!(horizon.purged_before, purged_before * 3600, "at {now}");
        }
    }

    #[test]
    fn stored_formats_do_not_change() {
        let start = Start { nonce: 7, at: Timestamp::from_micros(8), expires_at: Timestamp::from_micros(9) };
        let content = Content { start, fingerprint: None, result: Some(b"5".to_vec()) };
        assert_eq!(encode(&content), [1, 7, 8, 9, 0, 1, 1, b'5']);
        assert_eq!(encode(&Horizon { purged_before: 3, next: start.at }), [1, 6, 8]);
        assert!(decode(&[&encode(&start), SUSPECT].concat()) == Some(start));
    }
}
