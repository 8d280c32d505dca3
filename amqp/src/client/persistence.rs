//! Reports messages that the broker loses when it restarts, because their producer did not mark them as persistent.

use std::sync::PoisonError;
use std::time::Duration;

use einmal::__private::IssueKind;
use lapin::BasicProperties;
use tokio::time::Instant;

use crate::client::channel::ConsumerState;
use crate::message::{describe_transient, is_transient};

/// Only after this time does a persistent message clear the issue, because it can come from another producer.
const CLEARED_AFTER: Duration = Duration::from_secs(60);

impl ConsumerState {
    pub(crate) fn check_persistence(&self, properties: &BasicProperties) {
        // The sender of a request notices that it gets no reply.
        let awaits_reply = self.config.replies && properties.reply_to().is_some();
        let can_be_lost = is_transient(properties) && !awaits_reply && !self.is_quorum_queue();
        let issue = self.health.issue(IssueKind::AmqpTransientMessages);
        let mut last = self.last_transient.lock().unwrap_or_else(PoisonError::into_inner);
        if can_be_lost && last.replace(Instant::now()).is_none() {
            issue.degrade(describe_transient(self.config.queue()));
        } else if last.take_if(|last| last.elapsed() >= CLEARED_AFTER).is_some() {
            issue.clear();
        }
    }
}
