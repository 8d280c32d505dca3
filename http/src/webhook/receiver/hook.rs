//! The dead-letter hook of a receiver in accept mode.

use einmal::jobs::Jobs;

use super::builder::WebhookReceiverBuilder;

impl WebhookReceiverBuilder {
    /// Stores one job in `jobs` for each dead letter except a conflict, so that its handler can act on the
    /// [failed message](einmal::jobs::FailedMessage). This requires accept mode, and a queue in the receiver's store.
    ///
    /// A redrive then skips such a dead letter, unless it [includes](einmal::operator::RedriveOptions::include_hooked) it.
    pub fn on_dead_letter(mut self, jobs: &Jobs) -> Self {
        self.hook = Some(jobs.clone());
        self
    }
}
