//! Tracks the progress of a redrive and limits its rate. Dead letters are identified by their index in the plan.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{RedriveCounts, RedriveOptions, delta_decode, delta_encode};

/// The maximum number of dead letters that are in flight, or examined in one round. The progress of more would not
/// fit into the plan's note.
pub(crate) const MAX_IN_FLIGHT: usize = 128;

/// The ramp-up steps, as the number of runs and their rate per second. Each step waits for all its outcomes, and
/// replaces the runs that snooze.
const RAMP: [(u32, u32); 2] = [(3, 1), (20, 10)];
/// After the ramp-up, the failure rate is evaluated in steps of this many outcomes.
const STEP_SIZE: u32 = 100;

/// The progress of a redrive. This is a stored format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Progress {
    /// The index of the first dead letter that has not been examined.
    pub(crate) next: u32,
    /// The store is known to have accepted all open dead letters below this index.
    pub(crate) accepted: u32,
    /// The open dead letters, in ascending order. They are enqueued or about to be, and have no outcome yet.
    pub(crate) open: Vec<u32>,
    /// The dead letters that are counted, but may not have been removed yet.
    pub(crate) ended: Vec<u32>,
    // These five counts become the fields of the same names in `RedriveCounts`.
    pub(super) done: u32,
    pub(crate) answered: u32,
    pub(super) failed: u32,
    pub(crate) refused: u32,
    pub(crate) gone: u32,
    failed_in_step: u32,
    pub(crate) is_halted: bool,
    /// How many of `failed` were parked for an old doubt. It follows the other fields in the note, where 0.2.0 neither
    /// writes nor reads it.
    #[serde(skip)]
    in_doubt: u32,
}

/// How the runs of a dead letter have ended. If it has several, the greatest value applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RunOutcome {
    Done,
    /// It was parked for an old doubt, as the preview said. That does not show whether the fix works, so it counts
    /// neither towards a halt nor towards a step.
    InDoubt,
    Failed,
}

impl Progress {
    pub(crate) fn read(note: &[u8]) -> Option<Self> {
        if note.is_empty() {
            return Some(Self::default());
        }
        let (read, rest) = postcard::take_from_bytes::<Self>(note).ok()?;
        let in_doubt = postcard::from_bytes::<u32>(rest).unwrap_or_default().min(read.failed);
        let indexes =
            |deltas: &[u32]| delta_decode(deltas).map(|sum| u32::try_from(sum).ok()).collect::<Option<_>>();
        Some(Self { open: indexes(&read.open)?, ended: indexes(&read.ended)?, in_doubt, ..read })
    }

    /// Encodes the progress for the plan's note.
    pub(crate) fn note(&self) -> Option<Bytes> {
        let mut ended = self.ended.clone();
        ended.sort_unstable();
        let encoded = Self { open: delta_encode(&self.open), ended: delta_encode(&ended), ..*self };
        postcard::to_vec(&(encoded, self.in_doubt)).ok().map(Bytes::from)
    }

    pub(crate) fn counts(&self, total: usize) -> RedriveCounts {
        let Self { done, answered, failed, refused, gone, .. } = *self;
        let left = to_u32(total).saturating_sub(self.next);
        // This includes the snoozing messages that are no longer open.
        let under_way =
            [done, answered, failed, refused, gone].into_iter().fold(self.next, u32::saturating_sub);
        RedriveCounts { done, answered, failed, refused, gone, under_way, left }
    }

    /// Describes the step of the next outcome: its size, the number of outcomes that it still needs, and its rate if
    /// it is a ramp step.
    fn step(&self) -> (u32, u32, Option<u32>) {
        Self::step_after(self.done + self.failed - self.in_doubt)
    }

    fn step_after(mut outcomes: u32) -> (u32, u32, Option<u32>) {
        for (size, rate) in RAMP {
            if outcomes < size {
                return (size, size - outcomes, Some(rate));
            }
            outcomes -= size;
        }
        (STEP_SIZE, STEP_SIZE - outcomes % STEP_SIZE, None)
    }

    /// Returns how many more runs may start before the next outcome, and the rate per second. `snoozing` of the open
    /// dead letters take no slot of a ramp step.
    pub(crate) fn allowed(&self, options: &RedriveOptions, snoozing: usize) -> (usize, u32) {
        let (max, rate) = match self.step() {
            _ if self.is_halted => (0, 1),
            (_, outcomes_needed, Some(_)) => {
                // Parks for old doubts raise the rate, or thousands of them would delay the other messages for an hour.
                let (.., rate) = Self::step_after(self.done + self.failed);
                (MAX_IN_FLIGHT.min(outcomes_needed as usize + snoozing), rate.unwrap_or(options.rate))
            }
            _ => (MAX_IN_FLIGHT, options.rate),
        };
        (max.saturating_sub(self.open.len()), rate.min(options.rate))
    }

    /// Returns whether enough runs have succeeded to stop waiting for more of those that snooze. An unavailable
    /// dependency looks the same, and the failure limit can't apply to runs that are no longer open.
    pub(crate) fn may_close_snoozing(&self) -> bool {
        let (.., ramp_rate) = self.step();
        let closed = (self.counts(0).under_way as usize).saturating_sub(self.open.len());
        ramp_rate.is_none() && closed < MAX_IN_FLIGHT.max(self.done as usize)
    }

    /// Stops waiting for the open dead letter `index`, and marks it for removal.
    pub(crate) fn close(&mut self, index: u32) {
        self.open.retain(|open| *open != index);
        self.ended.push(index);
    }

    pub(crate) fn record_outcome(&mut self, outcome: RunOutcome, options: &RedriveOptions) {
        if outcome == RunOutcome::InDoubt {
            self.failed += 1;
            self.in_doubt += 1;
            return;
        }
        let has_failed = outcome == RunOutcome::Failed;
        let (size, outcomes_needed, _) = self.step();
        *(if has_failed { &mut self.failed } else { &mut self.done }) += 1;
        self.failed_in_step += u32::from(has_failed);
        self.is_halted |= self.failed_in_step > (size * u32::from(options.max_failed)).div_ceil(100);
        if outcomes_needed == 1 {
            self.failed_in_step = 0;
        }
    }
}

fn to_u32(len: usize) -> u32 {
    u32::try_from(len).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operator::MAX_SELECTION;
    use crate::store::queue::MAX_NOTE;

    fn progress_after(outcomes: impl IntoIterator<Item = bool>) -> Progress {
        let mut progress = Progress::default();
        for has_failed in outcomes {
            let outcome = if has_failed { RunOutcome::Failed } else { RunOutcome::Done };
            progress.record_outcome(outcome, &RedriveOptions::default());
        }
        progress
    }

    #[test]
    fn ramp_step_waits_for_its_outcomes() {
        let allowed = |done, open| {
            Progress { open: vec![0; open], ..progress_after(vec![false; done]) }
                .allowed(&RedriveOptions::default(), 0)
        };
        assert_eq!([allowed(0, 0), allowed(1, 1), allowed(2, 1)], [(3, 1), (1, 1), (0, 1)]);
        assert_eq!([allowed(3, 0), allowed(22, 1)], [(20, 10), (0, 10)]);
        assert_eq!([allowed(23, 0), allowed(5000, 100)], [(MAX_IN_FLIGHT, 100), (MAX_IN_FLIGHT - 100, 100)]);
    }

    #[test]
    fn redrive_halts_when_too_many_in_a_step_fail() {
        let halts = |done, failed| progress_after([vec![false; done], vec![true; failed]].concat()).is_halted;
        assert_eq!([halts(0, 1), halts(0, 2)], [false, true]);
        assert_eq!([halts(3, 4), halts(3, 5)], [false, true]);
        assert_eq!([halts(1023, 20), halts(1023, 21)], [false, true]);
        assert_eq!(
            progress_after([true, true]).allowed(&RedriveOptions::default(), 0).0,
            0,
            "a halted redrive starts no more runs"
        );
        assert!(
            !progress_after((0..10_000).map(|at| at % 10 == 0)).is_halted,
            "a failure rate of 10 % is tolerated"
        );
    }

    #[test]
    fn note_is_readable_by_and_from_0_2_0() {
        let progress = progress_after([false, true]);
        let old_note = postcard::to_vec(&progress).unwrap();
        assert_eq!(Progress::read(&old_note).as_ref(), Some(&progress));
        let new_note = Progress { in_doubt: 1, ..progress.clone() }.note().unwrap();
        assert_eq!(postcard::from_bytes(&new_note), Ok(progress));
    }

    #[test]
    fn largest_progress_fits_in_a_note() {
        let max = to_u32(MAX_SELECTION);
        // The worst case: as many three-byte deltas as possible, followed by two-byte ones.
        let sparse: Vec<u32> =
            (1..=to_u32(MAX_IN_FLIGHT)).map(|at| at.min(60) * 16_384 + at.saturating_sub(60) * 128).collect();
        let ended = sparse.iter().copied().chain(max - to_u32(MAX_IN_FLIGHT)..max).collect();
        let done = max;
        let answered = max;
        let failed = max;
        let refused = max;
        let gone = max;
        let progress = Progress {
            next: max,
            accepted: max,
            open: sparse,
            ended,
            done,
            answered,
            failed,
            refused,
            gone,
            failed_in_step: 100,
            is_halted: true,
            in_doubt: max,
        };
        let note = progress.note().unwrap();
        assert!(note.len() <= MAX_NOTE, "{}", note.len());
        assert_eq!(Progress::read(&note), Some(progress));
    }
}
