//! Keeps lost connections from using up the deliveries of ordered messages that wait for a running handler.
//!
//! A handler outlives its channel, and the redeliveries of its key queue behind it. They can't move into the store from
//! there, however near they are to the delivery limit. So if a channel ends with such messages, they stay in their queue
//! until the handlers have ended.
//!
//! Invariant: Lost connections don't make the broker drop the messages behind a slow handler.
//! Tested by `messages_behind_a_handler_that_outlives_its_channel_keep_their_last_deliveries`.

use std::sync::atomic::Ordering;

use crate::client::channel::ConsumerState;
use crate::client::subscription::SubscriptionRule;

impl ConsumerState {
    /// Returns whether the consumer must not subscribe yet. Call it only while it has no subscription.
    pub(crate) async fn awaits_old_handlers(&self) -> bool {
        if !self.has_returned_near_limit.load(Ordering::Relaxed) {
            return false;
        }
        let may_wait = self.subscription_rule() != SubscriptionRule::AlwaysConsume;
        let must_wait = may_wait && self.has_old_handlers().await;
        self.has_returned_near_limit.store(must_wait, Ordering::Relaxed);
        must_wait
    }

    async fn has_old_handlers(&self) -> bool {
        let Some(worker) = &self.worker else { return false };
        // The worker drops the deliveries of an ended channel, unless they run or queue behind one that does.
        !self.ack_context.unsettled.is_empty() || worker.awaits_claims_near_limit().await
    }
}
