//! Advises `overtake` and the [release](crate::operator::queues::release) of held messages, and executes a release.

use std::time::Duration;

use super::OperatorAgent;
use crate::error::StoreError;
use crate::operator::Retries;
use crate::operator::queues::release::{HeldKeySearch, ReleasePass};
use crate::operator::queues::shell_word;
use crate::policy::Backoff;
use crate::store::system_tables::{find, is_consumer_queue, release_queue};

/// The pause between two passes. It grows while no released message fails.
const PAUSE: Backoff = Backoff::doubling(Duration::from_millis(50), Duration::from_secs(2));

impl OperatorAgent<'_> {
    /// Returns the remedy for held messages, if there is one. `are_most_held` is whether most recent messages were held.
    pub(super) async fn overtake_advice(
        &self,
        search: &mut HeldKeySearch,
        retries: &Retries,
        are_most_held: bool,
    ) -> Option<String> {
        let flow = &self.shared.flow;
        let overtakes = flow.retries.durable.filter(|_| is_consumer_queue(&flow.queue))?.overtake;
        let is_relevant = (overtakes || are_most_held) && !retries.groups.is_empty();
        // Releasing can't be undone, and does not help messages whose topic this worker no longer reads.
        let reads_any = retries.sources.keys().any(|source| flow.origins.may_read_source(source));
        if !is_relevant || !reads_any || !search.step(&self.operator, &flow.queue).await.ok()? {
            return None;
        }
        let command = format!("einmal queue release {}", shell_word(flow.queue.as_str()));
        Some(if overtakes {
            format!(
                "messages that were stored without `overtake` are still held, so run `{command}` when all workers \
                 have that setting"
            )
        } else {
            let instead =
                if flow.dead_letter_holds_key() { " instead of `dead_letter_holds_key`" } else { "" };
            format!(
                "most new messages are held behind an earlier one of their key: after an outage they catch up by \
                 themselves, but if only some messages fail and their order does not matter, deploy \
                 `DurableRetries::overtake`{instead} and then run `{command}`"
            )
        })
    }

    /// Runs until it is dropped. It makes no store call unless a poll has found a request.
    pub(super) async fn execute_releases(&self) {
        let queue = &self.shared.flow.queue;
        let mut polls = self.counts.subscribe();
        let table = release_queue(queue);
        while polls.changed().await.is_ok() {
            let is_requested = find(&polls.borrow_and_update(), &table).is_some();
            if is_requested && let Err(error) = Box::pin(self.execute_release()).await {
                tracing::warn!(%queue, %error, "the release of held messages is waiting for the store");
                self.shared.flow.clock.sleep(PAUSE.max).await;
            }
        }
    }

    async fn execute_release(&self) -> Result<(), StoreError> {
        let flow = &self.shared.flow;
        let mut pause = PAUSE.initial;
        while flow.mode.get().is_enforced() {
            let began = flow.clock.monotonic();
            pause = match self.operator.advance_release(&flow.queue).await? {
                ReleasePass::Finished => break,
                ReleasePass::Waiting => PAUSE.after(pause),
                ReleasePass::Advanced => {
                    flow.schedule.expect_due(Duration::ZERO);
                    PAUSE.initial
                }
            };
            // A pass over many keys takes at most half of the time.
            flow.clock.sleep(pause.max(flow.clock.monotonic().saturating_sub(began))).await;
        }
        Ok(())
    }
}
