//! Watches for stored messages whose consumer was renamed or removed, or no longer reads their topic.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::OperatorAgent;
use super::stored_gauges::export_unattended;
use crate::health::IssueKind;
use crate::operator::queues::stranded::stranded_remedy;
use crate::operator::queues::subscriptions::StoredSource;
use crate::operator::{Result, Retries};
use crate::process_state::available_time::AvailableTime;
use crate::store::queue::{Counts, QueueName};
use crate::store::system_tables::{find, is_internal};

/// How long a consumer may be absent, as it is in a rollout.
const GRACE: Duration = Duration::from_secs(50);
/// The pause after all sources turned out to have a consumer, unless a message stays due. Asking makes every worker
/// write reports for a while.
const ASK_AGAIN_AFTER: Duration = Duration::from_secs(300);
/// The most queues that the health issue describes.
const MAX_NAMED: usize = 3;

/// Reports the other queues of the store that no worker reads.
pub(super) struct UnattendedQueues<'a> {
    agent: &'a OperatorAgent<'a>,
    unread_since: BTreeMap<QueueName, Duration>,
    reported: BTreeMap<QueueName, String>,
    /// A worker reports its own queue, even in a mode in which it does not read it.
    _registration: Arc<()>,
}

impl<'a> UnattendedQueues<'a> {
    pub(super) fn new(agent: &'a OperatorAgent<'a>) -> Self {
        let flow = &agent.shared.flow;
        let _registration = flow.client.store.local().register_worker(&flow.queue);
        Self { agent, unread_since: BTreeMap::new(), reported: BTreeMap::new(), _registration }
    }

    fn is_local(&self, queue: &QueueName) -> bool {
        self.agent.shared.flow.client.store.local().has_worker(queue)
    }

    pub(super) async fn check(&mut self, all: &[Counts], time: &AvailableTime) -> Result<()> {
        let now = time.now();
        let mut found = BTreeMap::new();
        let unread = all.iter().filter(|counts| !counts.is_held && counts.waiting > 0);
        let unread =
            unread.map(|counts| &counts.queue).filter(|&queue| !is_internal(queue) && !self.is_local(queue));
        self.unread_since = unread
            .map(|queue| (queue.clone(), self.unread_since.get(queue).copied().unwrap_or(now)))
            .collect();
        for (queue, &since) in &self.unread_since {
            // Entries that are not due yet have no age, and need no worker.
            if now < since + GRACE || find(all, queue).and_then(|counts| counts.oldest) < Some(GRACE) {
                continue;
            }
            let retries = self.agent.operator.sample_retries(all, queue).await?;
            if let Some(remedy) = stranded_remedy(&retries.counts) {
                let reason = format!("{}; {remedy}", retries.describe());
                export_unattended(queue, &retries);
                // The gauges must be reset later even if the next read fails.
                self.reported.insert(queue.clone(), reason.clone());
                found.insert(queue.clone(), reason);
            }
        }
        self.publish(found);
        Ok(())
    }

    fn publish(&mut self, found: BTreeMap<QueueName, String>) {
        for queue in self.reported.keys().filter(|queue| !found.contains_key(queue) && !self.is_local(queue))
        {
            export_unattended(queue, &Retries::default());
        }
        let more = (found.len() > MAX_NAMED).then_some("`einmal queue retries` lists more such queues");
        let reasons: Vec<_> = found.values().map(String::as_str).take(MAX_NAMED).chain(more).collect();
        let issue = self.agent.shared.health.issue(IssueKind::UnattendedMessages);
        issue.set_degraded((!reasons.is_empty()).then(|| reasons.join(". ")));
        self.reported = found;
    }
}

impl Drop for UnattendedQueues<'_> {
    fn drop(&mut self) {
        self.publish(BTreeMap::new());
    }
}

/// Finds out whether another worker consumes the sources in this worker's queue that it does not read itself.
#[derive(Default)]
pub(super) struct SubscriptionWatch {
    /// The marks at the last check. A source whose mark changes has a consumer.
    seen: Vec<u64>,
    /// The marks that had no consumer when the workers were last asked.
    missing: Vec<u64>,
    asked_at: Option<Duration>,
}

impl SubscriptionWatch {
    pub(super) async fn check(
        &mut self,
        agent: &OperatorAgent<'_>,
        all: &[Counts],
        retries: &Retries,
        time: &AvailableTime,
    ) -> Result<()> {
        let flow = &agent.shared.flow;
        let operator = &agent.operator;
        let mut unread: Vec<_> = retries.sources.values().cloned().collect();
        unread.retain(|source| !flow.origins.may_read_source(&source.name));
        agent.unread_sources.send_replace(unread.iter().map(StoredSource::hash).collect());
        operator.prune_unsubscribed(all, &flow.queue, &unread).await?;

        let seen = std::mem::replace(&mut self.seen, unread.iter().map(|source| source.mark).collect());
        unread.retain(|source| !source.is_unsubscribed && seen.contains(&source.mark));
        self.missing.retain(|&mark| unread.iter().any(|source| source.mark == mark));
        let is_suspect = !self.missing.is_empty() || unread.iter().any(|source| source.is_due);
        let pause = if is_suspect { GRACE } else { ASK_AGAIN_AFTER };
        if unread.is_empty() || self.asked_at.is_some_and(|at| time.now() < at + pause) {
            return Ok(());
        }
        let missing = operator.find_unsubscribed(&flow.queue, &unread).await?;
        self.asked_at = Some(time.now());
        let mut confirmed = std::mem::replace(&mut self.missing, missing);
        confirmed.retain(|mark| self.missing.contains(mark));
        if !confirmed.is_empty() {
            operator.store_unsubscribed(&flow.queue, confirmed).await?;
        }
        Ok(())
    }
}
