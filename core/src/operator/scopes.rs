//! Checks for a renamed consumer, whose new scope would run every message again.

use super::{Operator, Result};
use crate::check::Finding;
use crate::process_state::origins::StoredFeeds;

impl Operator {
    /// Checks whether `scope` is new on a topic or queue that another scope has consumed within its retention.
    /// `is_source` selects the consumer's topics or queues by [name](crate::Position::source). Nothing is changed.
    ///
    /// # Errors
    /// When the store fails, or has no queue in which workers could record their origins.
    pub async fn check_scope(&self, scope: &str, is_source: impl Fn(&str) -> bool) -> Result<Finding> {
        self.queue()?;
        Ok(StoredFeeds::read(&self.store).await?.check_scope(scope, is_source))
    }

    /// Returns a finding for each topic or queue that several scopes have consumed. Nothing is changed.
    ///
    /// # Errors
    /// When the store fails.
    pub async fn check_shared_origins(&self) -> Result<Vec<Finding>> {
        Ok(StoredFeeds::read(&self.store).await?.check_shared_origins())
    }
}
