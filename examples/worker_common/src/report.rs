//! Formats a worker's final counts as a table or as JSON, and formats errors.

use einmal::worker::Summary;
use serde::Serialize;

/// The last line of `consume --json`. Once nothing is in flight, `received` is the sum of all other fields.
#[derive(Debug, Serialize)]
pub struct Report {
    received: u64,
    in_flight: u64,
    ran_ok: u64,
    ran_failed: u64,
    ignored: u64,
    duplicate: u64,
    conflict: u64,
    parked: u64,
    dead_lettered_without_run: u64,
    rejected_before_claim: u64,
    in_progress: u64,
    not_yet: u64,
    unsettled: u64,
}

impl From<Summary> for Report {
    fn from(summary: Summary) -> Self {
        Self {
            received: summary.received,
            in_flight: summary.in_flight,
            ran_ok: summary.ran_ok,
            ran_failed: summary.ran_failed,
            ignored: summary.ignored,
            duplicate: summary.duplicate,
            conflict: summary.conflict,
            parked: summary.parked,
            dead_lettered_without_run: summary.dead_lettered_without_run,
            rejected_before_claim: summary.rejected_before_claim,
            in_progress: summary.in_progress,
            not_yet: summary.not_yet,
            unsettled: summary.unsettled,
        }
    }
}

impl Report {
    /// Formats the counts as a human-readable table.
    pub fn table(&self) -> String {
        let rows = [
            ("received", self.received),
            ("  handled", self.ran_ok),
            ("  duplicates of a stored outcome", self.duplicate),
            ("  dead-lettered: failed or parked", self.ran_failed + self.parked),
            ("  dead-lettered without a run", self.dead_lettered_without_run),
            ("  dead-lettered: no usable ID", self.rejected_before_claim),
            ("  dead-lettered: same ID, other content", self.conflict),
            ("  ignored by the handler", self.ignored),
            ("  requeued for later delivery", self.in_progress + self.not_yet),
            ("  left unsettled, to be redelivered", self.unsettled),
        ];
        rows.iter().map(|(name, count)| format!("{name:<44}{count:>12}\n")).collect()
    }
}

/// Formats an error with its causes. A cause is left out if the text already contains it.
pub fn format_error(error: &anyhow::Error) -> String {
    error.chain().map(ToString::to_string).fold(String::new(), |text, cause| match text {
        text if text.contains(&cause) => text,
        text if text.is_empty() => cause,
        text => format!("{text}: {cause}"),
    })
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;

    #[test]
    fn formatted_error_repeats_no_cause() {
        let error = anyhow!("no route").context("no broker: no route; try again").context("the queue");
        assert_eq!(format_error(&error), "the queue: no broker: no route; try again");
    }
}
