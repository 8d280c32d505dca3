//! The reasons for which a redrive skips a dead letter unless the operator includes it. Every hint that prints a redrive
//! takes its flags from here, so that the command works.

use super::redrive::candidate::has_expired;
use super::{DeadLetterInfo, RedriveOptions};
use crate::clock::Timestamp;
use crate::dead_letter::hook;

/// Why a redrive with the default options skips a dead letter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Exclusions {
    /// Whether it has made a job through `on_dead_letter`.
    pub is_hooked: bool,
    /// Whether its message has expired.
    pub is_expired: bool,
    /// Whether it was imported while the store had no record of its ID.
    pub is_unrecorded: bool,
}

impl Exclusions {
    /// Examines `dead_letter`, which must have its delivery.
    #[must_use]
    pub fn new(dead_letter: &DeadLetterInfo, now: Timestamp) -> Self {
        let Some(delivery) = &dead_letter.delivery else { return Self::default() };
        let error = dead_letter.error.as_deref();
        Self {
            is_hooked: hook::is_marked(delivery, Some(&dead_letter.id), error),
            is_expired: has_expired(delivery, error, now),
            is_unrecorded: dead_letter.is_unrecorded,
        }
    }

    /// Returns whether a redrive with `options` skips the dead letter.
    #[must_use]
    pub const fn apply_to(self, options: &RedriveOptions) -> bool {
        self.is_hooked && !options.include_hooked
            || self.is_expired && !options.include_expired
            || self.is_unrecorded && options.skips_unrecorded()
    }

    /// Returns the flags with which `einmal redrive` runs the dead letter. A space precedes each.
    #[must_use]
    pub fn flags(self) -> String {
        let all = [
            (self.is_hooked, " --include-hooked"),
            (self.is_expired, " --include-expired"),
            (self.is_unrecorded, " --include-unrecorded"),
        ];
        all.into_iter().filter_map(|(applies, flag)| applies.then_some(flag)).collect()
    }

    /// Says what the operator must know before using those flags.
    #[must_use]
    pub const fn warning(self) -> Option<&'static str> {
        if self.is_unrecorded {
            Some(
                "It was imported without a record of its ID, so its message may have been completed long ago.",
            )
        } else if self.is_hooked {
            Some(
                "Its `on_dead_letter` job may have undone its finished steps, which a redrive does not repeat.",
            )
        } else if self.is_expired {
            Some("Its message has expired.")
        } else {
            None
        }
    }
}
