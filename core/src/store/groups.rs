//! Ordered groups within a batch: once an item cannot proceed, the later items of its group are skipped.

use std::collections::HashSet;

use crate::claim::{ClaimAnswer, SettleAnswer, Stage};
use crate::error::StoreError;

/// Tracks which ordered groups of a batch have stopped. A store creates one for each batch.
///
/// # Examples
///
/// ```
/// use std::time::Duration;
///
/// use einmal::claim::ClaimAnswer;
/// use einmal::store::Groups;
///
/// let mut groups = Groups::default();
/// groups.saw_claim(Some(1), &Ok(ClaimAnswer::InProgress { retry_after: Duration::from_secs(1) }));
/// assert!(groups.is_behind(Some(1)));
/// assert!(!groups.is_behind(Some(2)));
/// ```
#[derive(Debug, Default)]
pub struct Groups {
    stopped: HashSet<u32>,
}

impl Groups {
    /// Returns whether an earlier item has stopped `group`.
    #[must_use]
    pub fn is_behind(&self, group: Option<u32>) -> bool {
        group.is_some_and(|group| self.stopped.contains(&group))
    }

    /// Records the response to a claim in `group`.
    ///
    /// A final response (completed, failed or conflict) does not stop the group, because the lane can move on to its
    /// next message. A claim to publish a dead letter does stop it, because the lane must publish the dead letter
    /// first.
    pub fn saw_claim(&mut self, group: Option<u32>, response: &Result<ClaimAnswer, StoreError>) {
        let continues = match response {
            Ok(ClaimAnswer::Acquired(claim)) => claim.stage == Stage::Run,
            Ok(ClaimAnswer::Completed(_) | ClaimAnswer::Failed(_) | ClaimAnswer::Conflict) => true,
            Ok(ClaimAnswer::InProgress { .. } | ClaimAnswer::NotYet { .. } | ClaimAnswer::Behind)
            | Err(_) => false,
        };
        self.observe(group, continues);
    }

    /// Records the response to a settle request in `group`. Any response other than `Applied` stops the group.
    pub fn saw_settle(&mut self, group: Option<u32>, response: &Result<SettleAnswer, StoreError>) {
        self.observe(group, matches!(response, Ok(SettleAnswer::Applied(_))));
    }

    fn observe(&mut self, group: Option<u32>, continues: bool) {
        if let Some(group) = group
            && !continues
        {
            self.stopped.insert(group);
        }
    }
}
