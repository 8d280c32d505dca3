//! Reports the messages that wait in the store in the worker's health and metrics. A failing handler shows up nowhere
//! else for hours, because it causes neither dead letters nor consumer lag.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use super::OperatorAgent;
use super::stored_gauges::StoredGauges;
use super::unattended::{SubscriptionWatch, UnattendedQueues};
use crate::clock::{Timestamp, format_utc};
use crate::health::{IssueKind, IssueText};
use crate::operator::queues::counts::STORED_MESSAGES;
use crate::operator::queues::holders::{HolderLog, holder_advice};
use crate::operator::queues::release::HeldKeySearch;
use crate::operator::queues::shell_word;
use crate::operator::queues::stranded::stranded_remedy;
use crate::operator::queues::waits::Reason;
use crate::operator::{Result, Retries};
use crate::process_state::available_time::AvailableTime;
use crate::store::queue::Counts;
use crate::store::system_tables::is_consumer_queue;
use crate::worker::Summary;

const INTERVAL: Duration = Duration::from_secs(10);
/// A wait that ends sooner is no health issue. The alert `EinmalMessagesRetry` uses the same age.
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

/// When each postponed message was first seen to be due, by its mark. The store does not report that time.
#[derive(Default)]
struct DueSince(HashMap<u64, Duration>);

impl DueSince {
    /// Returns the number of messages that have been due for long.
    fn update(&mut self, marks: &[u64], now: Duration) -> usize {
        self.0 = marks.iter().map(|mark| (*mark, self.0.get(mark).copied().unwrap_or(now))).collect();
        self.0.values().filter(|since| is_old(Some(now.saturating_sub(**since).as_secs_f64()))).count()
    }
}

fn is_old(seconds: Option<f64>) -> bool {
    seconds.is_some_and(|seconds| seconds >= REPORT_AFTER_SECONDS)
}

impl OperatorAgent<'_> {
    /// This also runs without durable retries, because an earlier configuration may have stored messages.
    pub(super) async fn report_retries(&self) {
        let _clear = scopeguard::guard((), |()| self.publish_retries(&Retries::default(), 0, None, None));
        let mut gauges = StoredGauges::new(self.shared);
        let mut unattended = UnattendedQueues::new(self);
        let mut share = HeldShare::default();
        let mut subscriptions = SubscriptionWatch::default();
        let mut search = HeldKeySearch::default();
        let mut due_since = DueSince::default();
        let mut holder_log = HolderLog::default();
        let mut time = AvailableTime::new(INTERVAL);
        let mut polls = self.counts.subscribe();
        let _first_poll = polls.changed().await;
        polls.mark_changed();
        loop {
            let flow = &self.shared.flow;
            // During an outage, the counts remain those of the last successful poll.
            if polls.has_changed().unwrap_or_default() {
                time.record_read(Some(flow.client.store.local()), flow.clock.monotonic());
            } else {
                time.record_failure();
            }
            let all = Arc::clone(&polls.borrow_and_update());
            let report = async {
                let retries = self.read_retries(&all).await?;
                share.update(retries.counts.held, self.shared.counters.summary(Default::default()));
                gauges.export(&retries);
                // A duplicate of an archived dead letter holds its key for a moment too.
                if is_old(retries.counts.holding_oldest_seconds) {
                    let has_hook = self.shared.flow.dead_letter_hook.is_some();
                    holder_log.update(&retries, has_hook, self.shared.flow.clock.monotonic());
                }
                let advice = self.overtake_advice(&mut search, &retries, share.is_majority).await;
                let overdue = due_since.update(&retries.due_postponed, self.shared.flow.clock.monotonic());
                let paused_at = self.paused_at(&retries).await;
                self.publish_retries(&retries, overdue, advice, paused_at);
                unattended.check(&all, &time).await?;
                subscriptions.check(self, &all, &retries, &time).await
            };
            if let (Err(error), ()) = tokio::join!(report, self.shared.flow.clock.sleep(INTERVAL)) {
                tracing::debug!(%error, "the stored messages can't be counted");
            }
        }
    }

    async fn read_retries(&self, all: &[Counts]) -> Result<Retries> {
        let flow = &self.shared.flow;
        let mut retries = self.operator.sample_retries(all, &flow.queue).await?;
        let is_breaker_open = flow.control.as_ref().is_some_and(|control| control.is_breaker_open());
        let obstacle =
            Reason::from_worker(flow.mode.get().is_enforced(), flow.pause.is_paused(), is_breaker_open);
        retries.counts.waits_for = obstacle.unwrap_or_default();
        Ok(retries)
    }

    /// Returns when an operator paused the scope, which dates the errors of its retries. The store has no time for them.
    async fn paused_at(&self, retries: &Retries) -> Option<Timestamp> {
        let flow = &self.shared.flow;
        if retries.counts.retrying == 0 || !flow.pause.by_operator() {
            return None;
        }
        let pauses = self.operator.pauses().await.ok()?;
        pauses.iter().find(|pause| pause.scope == flow.identifier.scope).map(|pause| pause.since)
    }

    fn publish_retries(
        &self,
        retries: &Retries,
        overdue: usize,
        overtake_advice: Option<String>,
        paused_at: Option<Timestamp>,
    ) {
        let counts = &retries.counts;
        let advice = [
            stranded_remedy(counts),
            self.capacity_advice(retries, overdue),
            empty_key_advice(retries),
            overtake_advice.filter(|_| is_old(Some(retries.oldest_blocked.as_secs_f64()))),
        ];
        let is_stopped = match counts.waits_for {
            Reason::Handler => false,
            Reason::CircuitBreaker => true,
            _ => retries.runnable() > 0,
        };
        let is_issue = is_old(counts.oldest_seconds)
            || is_stopped && is_old(Some(retries.waiting_for(counts.waits_for).1))
            || advice.iter().any(Option::is_some);
        let reason = is_issue.then(|| {
            let start = format!("{STORED_MESSAGES}: {counts}; `einmal queue retries` lists them");
            let start =
                IssueText::from(start).then_detail(common_error(retries, paused_at).unwrap_or_default());
            advice.into_iter().flatten().fold(start, |reason, advice| reason.then("; ").then(advice))
        });
        self.shared.health.issue(IssueKind::Retrying).set_degraded(reason);
        let held_keys = self.describe_held_keys(retries);
        self.retries.send_replace((is_issue || held_keys.is_some()).then(|| counts.clone()));
        self.shared.health.issue(IssueKind::HeldKeys).set_degraded(held_keys);
    }

    fn describe_held_keys(&self, Retries { counts, held_by_dead_letters, .. }: &Retries) -> Option<String> {
        is_old(counts.holding_oldest_seconds).then(|| {
            let about = if counts.is_estimate { "about " } else { "" };
            format!(
                "{STORED_MESSAGES} for an operator: {about}{}, {held_by_dead_letters} held; {}",
                counts.describe_holding(),
                holder_advice(self.shared.flow.dead_letter_holds_key())
            )
        })
    }

    fn capacity_advice(&self, retries: &Retries, overdue: usize) -> Option<String> {
        let flow = &self.shared.flow;
        // A message also stays due while a slow handler runs it.
        let running = self.shared.handlers.saturating_sub(self.shared.slots.available_permits());
        // All MQTT messages pass through the store, so their backlog is ordinary consumer lag.
        let is_behind = is_consumer_queue(&flow.queue)
            && (is_old(retries.counts.ready_oldest_seconds) || overdue > running)
            && retries.waiting_for(Reason::Handler).0 > 0
            // More concurrency does not help a throttled batch handler.
            && !flow.batches.window.is_shrunk();
        let remedy = match flow.control.as_ref().and_then(|control| control.rate_interval()) {
            Some(_) => "raise `rate_limit` or `concurrency`",
            None => "raise `concurrency`, and the pool size of an inbox, so that more keys run concurrently",
        };
        is_behind.then(|| format!("if the number that wait for a handler does not fall, {remedy}"))
    }
}

/// Names the most common error, unless no message can be tried, so that the error may be long gone. An operator often
/// pauses because of the error, so it then stays, with the time of the pause.
fn common_error(Retries { counts, groups, .. }: &Retries, paused_at: Option<Timestamp>) -> Option<String> {
    let error = groups.iter().find_map(|group| group.error.as_deref())?;
    if let Some(at) = paused_at {
        return Some(format!("; before the pause at {}, the most common error was: {error}", format_utc(at)));
    }
    let is_current = counts.waits_for == Reason::Handler && counts.unsubscribed < counts.total();
    is_current.then(|| format!("; the most common error is: {error}"))
}

fn empty_key_advice(retries: &Retries) -> Option<String> {
    let is_due =
        is_old(Some(retries.oldest_blocked.as_secs_f64())) || is_old(retries.counts.ready_oldest_seconds);
    let source = retries.empty_key_source.as_ref().filter(|_| is_due)?;
    Some(format!(
        "the messages of {source:?} that have no key, or an empty one, wait behind each other: give them keys, so that \
         a failing one delays only its own; if it keeps failing and no key of this queue needs its order, run \
         `einmal queue release {}`",
        shell_word(&retries.counts.queue)
    ))
}
