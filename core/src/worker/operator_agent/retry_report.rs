//! Reports the messages that wait in the store in the worker's health and metrics. A failing handler shows up nowhere
//! else for hours, because it causes neither dead letters nor consumer lag.

use std::time::Duration;

use super::OperatorAgent;
use crate::health::IssueKind;
use crate::names;
use crate::operator::{Retries, RetryCounts};
use crate::store::queue::Counts;
use crate::store::system_tables::{find, is_consumer_queue};
use crate::worker::Summary;

const INTERVAL: Duration = Duration::from_secs(10);
/// A failure that heals sooner is no health issue. The alert `EinmalMessagesRetry` uses the same age.
const REPORT_AFTER_SECONDS: f64 = 20.0;
/// The number of messages from which the held share of the traffic is judged.
const MIN_TRAFFIC: u64 = 20;

/// Tracks whether most recent messages were held.
#[derive(Default)]
struct HeldShare {
    /// The queue's held messages and the worker's counters at the last judgement.
    previous: (u64, Summary),
    is_majority: bool,
}

impl HeldShare {
    fn update(&mut self, held: u64, summary: Summary) {
        let (held_before, before) = self.previous;
        // The queue's count includes other workers' messages, and the worker's count includes retries.
        let newly_held = held.saturating_sub(held_before).min(summary.not_yet - before.not_yet);
        let done = summary.ran_ok - before.ran_ok;
        if held == 0 || newly_held + done >= MIN_TRAFFIC {
            *self = Self { previous: (held, summary), is_majority: newly_held > done };
        }
    }
}

impl OperatorAgent<'_> {
    pub(super) async fn report_retries(&self) {
        let flow = &self.shared.flow;
        let Some(settings) = &flow.retries else { return };
        let _clear = scopeguard::guard((), |()| self.publish_retries(&Retries::default(), false));
        let (mut share, can_overtake) =
            (HeldShare::default(), !settings.overtake && is_consumer_queue(&flow.queue));
        loop {
            flow.clock.sleep(INTERVAL).await;
            let counts = find(&self.counts.borrow(), &flow.queue).cloned();
            let counts = counts.unwrap_or_else(|| Counts::empty(flow.queue.clone()));
            match self.operator.sample_retries(&counts).await {
                Ok(retries) => {
                    share.update(retries.counts.held, self.shared.counters.summary(Default::default()));
                    self.publish_retries(&retries, can_overtake && share.is_majority);
                }
                Err(error) => tracing::debug!(%error, "the retrying messages can't be counted"),
            }
        }
    }

    fn publish_retries(&self, retries: &Retries, suggests_overtake: bool) {
        self.export_retries(retries);
        let Retries { counts, groups, oldest_blocked } = retries;
        let age = if suggests_overtake { Some(oldest_blocked.as_secs_f64()) } else { counts.oldest_seconds };
        let is_issue = age.is_some_and(|age| age >= REPORT_AFTER_SECONDS);
        let reason = is_issue.then(|| {
            let hint = match suggests_overtake {
                true => {
                    "; most new messages are held behind an earlier one of their key, so set \
                         `DurableRetries::overtake` if their order does not matter"
                }
                false => "",
            };
            let error = groups.iter().find_map(|group| group.error.as_ref());
            let error = error.map(|error| format!("; the most common error is: {error}")).unwrap_or_default();
            format!("messages wait in the store: {counts}; `einmal queue retries` lists them{error}{hint}")
        });
        self.shared.health.issue(IssueKind::Retrying).set_degraded(reason);
        self.retries.send_replace(is_issue.then(|| counts.clone()));
    }

    #[allow(clippy::cast_precision_loss, reason = "gauges are floating point")]
    fn export_retries(&self, retries: &Retries) {
        let flow = &self.shared.flow;
        let (scope, queue) = (|| flow.client.scope_label.clone(), || flow.queue.label());
        let gauge = |name| metrics::gauge!(name, "scope" => scope(), "destination" => queue());
        let RetryCounts { retrying, postponed, held, oldest_seconds, .. } = retries.counts;
        gauge(names::RETRYING).set(retrying as f64);
        gauge(names::RETRYING_OLDEST).set(oldest_seconds.unwrap_or_default());
        gauge(names::POSTPONED).set(postponed as f64);
        gauge(names::HELD).set(held as f64);
        gauge(names::BLOCKED_OLDEST).set(retries.oldest_blocked);
    }
}
