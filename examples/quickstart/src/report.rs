//! The result of a run, and the check of that result against Einmal's guarantees.

use serde::Serialize;

/// The counts of a run. The field names are the keys of the `--json` output.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Report {
    /// Deliveries of a message to a worker process.
    pub(crate) deliveries: usize,
    /// Distinct IDs that were produced.
    pub(crate) distinct: usize,
    /// Handler runs.
    pub(crate) handled: usize,
    /// Rows of the ledger.
    pub(crate) effects: usize,
    /// Deliveries that were recognised as duplicates. A killed worker may not have reported its last duplicates.
    pub(crate) duplicates: u64,
    /// Deliveries of a message that an earlier process had already received.
    pub(crate) redelivered: usize,
    /// Workers killed with work in flight.
    pub(crate) kills: usize,
    /// IDs without a ledger row.
    pub(crate) lost: usize,
    /// Ledger rows beyond the first for an ID.
    pub(crate) doubled: usize,
    /// Messages settled per second, excluding the time to join the group. An unoptimised build reports none.
    pub(crate) msgs_per_s: Option<u64>,
    /// Runs that were repeated under one claim, because data that their transaction had read had changed.
    pub(crate) mismatch_reruns: usize,
    /// Handlers that had started but written no row when their process was killed.
    pub(crate) in_flight_at_kills: usize,
    /// Accounts whose balance is not the sum of their rows.
    pub(crate) wrong_balances: usize,
    pub(crate) seed: u64,
}

impl Report {
    /// Returns one message for each violated guarantee or expectation.
    pub(crate) fn violations(&self, requested_kills: usize) -> Vec<String> {
        let runs_to_explain = self.handled.saturating_sub(self.distinct + self.mismatch_reruns);
        let checks = [
            (self.lost == 0, format!("{} messages left no effect", self.lost)),
            (self.doubled == 0, format!("{} effects happened twice", self.doubled)),
            (self.wrong_balances == 0, format!("{} balances are wrong", self.wrong_balances)),
            (
                self.kills >= requested_kills,
                format!("only {} of {requested_kills} kills had work in flight", self.kills),
            ),
            (
                requested_kills == 0 || self.redelivered > 0,
                "nothing was redelivered after the kills".to_owned(),
            ),
            (
                runs_to_explain <= self.in_flight_at_kills,
                format!(
                    "{runs_to_explain} handler runs too many, but only {} were interrupted by the kills",
                    self.in_flight_at_kills
                ),
            ),
        ];
        checks.into_iter().filter(|(holds, _)| !holds).map(|(_, message)| message).collect()
    }

    /// Formats the report as a human-readable table.
    pub(crate) fn table(&self) -> String {
        let rows = [
            ("deliveries", self.deliveries.to_string()),
            ("distinct IDs", self.distinct.to_string()),
            ("handler runs", self.handled.to_string()),
            ("  interrupted by a kill", self.in_flight_at_kills.to_string()),
            ("  rolled back and rerun", self.mismatch_reruns.to_string()),
            ("ledger rows", self.effects.to_string()),
            ("duplicates recognised", format!("{} or more", self.duplicates)),
            ("redelivered after the kills", self.redelivered.to_string()),
            ("workers killed while busy", self.kills.to_string()),
            ("lost", self.lost.to_string()),
            ("doubled", self.doubled.to_string()),
        ];
        let rate = self.msgs_per_s.map(|rate| ("msg/s, excluding group joins", rate.to_string()));
        rows.iter().chain(&rate).map(|(name, value)| format!("  {name:<30}{value:>12}\n")).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn clean() -> Report {
        Report {
            deliveries: 30,
            distinct: 20,
            handled: 22,
            effects: 20,
            duplicates: 8,
            redelivered: 3,
            kills: 2,
            lost: 0,
            doubled: 0,
            msgs_per_s: None,
            mismatch_reruns: 0,
            in_flight_at_kills: 2,
            wrong_balances: 0,
            seed: 1,
        }
    }

    #[test]
    fn each_violated_guarantee_is_reported() {
        assert!(clean().violations(2).is_empty());
        assert_eq!(Report { lost: 1, ..clean() }.violations(2).len(), 1);
        assert_eq!(Report { doubled: 1, ..clean() }.violations(2).len(), 1);
        assert_eq!(Report { kills: 1, ..clean() }.violations(2).len(), 1);
        assert_eq!(Report { redelivered: 0, ..clean() }.violations(2).len(), 1);
        assert_eq!(Report { handled: 23, ..clean() }.violations(2).len(), 1);
        assert_eq!(Report { wrong_balances: 1, ..clean() }.violations(2).len(), 1);
    }
}
