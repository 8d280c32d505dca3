//! Reports a database of transactional steps that can lose a commit, whose outcome the store would retain.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use crate::health::{HealthCell, IssueKind};

/// How long after its last step a database is reported while steps on other databases are durable.
const REPORTED_FOR: Duration = Duration::from_secs(600);

/// The database that was last reported, and the monotonic time of that report.
#[derive(Default)]
pub(super) struct StepDurability(Mutex<Option<(usize, Duration)>>);

impl StepDurability {
    pub(super) fn update(&self, health: &HealthCell, database: usize, problem: Option<&str>, now: Duration) {
        let mut last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let issue = health.issue(IssueKind::StepDurability);
        if let Some(problem) = problem {
            *last = Some((database, now));
            issue.degrade(format!(
                "a crash of its database can lose the writes of a transactional step, whose message is then skipped \
                 as a duplicate: {problem}"
            ));
        } else if last
            .take_if(|(id, at)| *id == database || now.saturating_sub(*at) >= REPORTED_FOR)
            .is_some()
        {
            issue.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durable_database_does_not_hide_the_problem_of_another() {
        let state = StepDurability::default();
        let health = HealthCell::default();
        for (database, problem, minute, is_reported) in [
            (1, Some("x"), 0, true),
            (2, None, 9, true),
            (1, None, 9, false),
            (1, Some("x"), 9, true),
            (2, None, 19, false),
        ] {
            state.update(&health, database, problem, Duration::from_secs(minute * 60));
            assert_eq!(health.read().is_degraded(), is_reported, "{database} at {minute}");
        }
    }
}
