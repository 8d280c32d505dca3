//! Detects slow transactions that fill the connection pool while other messages wait for it, and transactions whose
//! connections have gone silent.
//!
//! Waiting alone proves nothing, because every backlog fills the pool. So this compares the holders of the slots from
//! one check to the next, and a transaction never has to read the clock.

use std::collections::BTreeMap;
use std::time::Duration;

use super::broken_pool::BrokenPool;
use crate::activity::Wait;
use crate::flow::Flow;
use crate::health::{IssueKind, IssueText};
use crate::store::tx_capacity::TxCapacity;
use crate::worker::state::Shared;

/// A transaction is slow once it has been seen for this long.
const SLOW_AFTER: Duration = Duration::from_secs(2);
/// How many checks must find the pool blocked, so that a short hiccup of the database is not reported.
const REPORT_AFTER_CHECKS: u32 = 5;
/// This spans the gaps in which slow transactions end and the next ones begin.
const CLEAR_AFTER: Duration = Duration::from_secs(10);

const WAITS_FOR_DATABASE: &str = "messages wait for the connection pool, because the running ones wait for the \
    database or for a connection: check the database, and what else uses the pool";

#[derive(Default)]
pub(super) struct FullPool {
    /// When each slot in use was first seen, by its ticket.
    first_seen: BTreeMap<u64, Duration>,
    /// Whether the store reported silent connections at the last check, and when it last began to.
    store_reports_silence: bool,
    silence_began_at: Duration,
    /// When most of the slow transactions were last found to have silent connections.
    silent_at: Option<Duration>,
    incident: Option<Incident>,
    /// This shares the health issue, and takes precedence.
    broken_pool: BrokenPool,
}

struct Incident {
    checks: u32,
    last_at: Duration,
    held: usize,
    connections: usize,
    waits_for_database: bool,
}

impl FullPool {
    /// Call this about once a second.
    pub(super) fn update_health(&mut self, shared: &Shared, now: Duration) {
        let issue = shared.health.issue(IssueKind::ConnectionPool);
        let was_silent = self.silent_at.is_some();
        self.incident.take_if(|incident| now >= incident.last_at + CLEAR_AFTER);
        self.silent_at.take_if(|at| now >= *at + CLEAR_AFTER);
        self.sample(&shared.flow, now);
        if self.silent_at.is_some() != was_silent {
            // Only a new issue is logged, and the other cause has another remedy.
            issue.clear();
        }
        match self.broken_pool.check(shared, now) {
            // The store can still accept webhooks, and some senders never repeat one that finds no ready server.
            Some(reason) if shared.flow.queue.as_str().starts_with("webhook:") => issue.degrade(reason),
            Some(reason) => issue.fail_readiness(reason),
            None => issue.set_degraded(self.reason(&shared.flow, now)),
        }
    }

    fn reason(&self, flow: &Flow, now: Duration) -> Option<IssueText> {
        if self.silent_at.is_some() {
            return Some(
                IssueText::from(
                    "other connections have gone silent since the running handlers began their transactions",
                )
                .then(oldest_run(flow, now).unwrap_or_default())
                .then(": restart the process to retry them sooner"),
            );
        }
        let Incident { held, connections, waits_for_database, .. } =
            self.incident.as_ref().filter(|incident| incident.checks >= REPORT_AFTER_CHECKS)?;
        if *waits_for_database {
            return Some(WAITS_FOR_DATABASE.into());
        }
        let reason = format!(
            "messages wait for the connection pool, because handlers hold {held} of its {connections} connections, \
             which is all that they may use"
        );
        Some(IssueText::from(reason).then(slow_handler(flow, now)))
    }

    fn sample(&mut self, flow: &Flow, now: Duration) {
        let is_reported = flow.client.store.health().issue(IssueKind::ConnectionPool).is_reported();
        let is_new_silence = !std::mem::replace(&mut self.store_reports_silence, is_reported) && is_reported;
        let earlier = std::mem::take(&mut self.first_seen);
        let Some(pool) = flow.tx.capacity.get() else { return };
        let Some(usage) = pool.usage(&flow.tx.share) else { return };
        let first_seen = |ticket: &u64| (*ticket, earlier.get(ticket).copied().unwrap_or(now));
        self.first_seen = usage.holders.iter().map(first_seen).collect();
        let slow = self.first_seen.iter().filter(|(_, since)| now >= **since + SLOW_AFTER);
        if is_new_silence {
            self.silence_began_at = now;
            pool.mark_silent(slow.clone().map(|(ticket, _)| *ticket));
        }
        let held = self.first_seen.len();
        let slow = slow.count();
        if usage.silent * 2 > slow {
            // The store's own report comes first, and handlers that are only slow end meanwhile.
            (self.silent_at, self.incident) =
                ((now >= self.silence_began_at + CLEAR_AFTER).then_some(now), None);
        } else if let Some(connections) = usage.exhausted_size.filter(|_| slow * 2 > held) {
            let checks = self.incident.as_ref().map_or(1, |incident| incident.checks.saturating_add(1));
            let waits_for_database = waits_for_database(flow);
            self.incident = Some(Incident { checks, last_at: now, held, connections, waits_for_database });
        }
    }
}

fn oldest_run(flow: &Flow, now: Duration) -> Option<IssueText> {
    flow.tx.capacity.get()?.describe_oldest_run(now)
}

/// Returns whether the slots are taken for a reason that no handler can fix.
fn waits_for_database(flow: &Flow) -> bool {
    flow.client.store.is_unavailable() || flow.tx.capacity.get().is_some_and(TxCapacity::is_mostly_beginning)
}

/// Explains why a message has long waited for a connection.
pub(super) fn describe_wait(flow: &Flow, now: Duration) -> IssueText {
    if waits_for_database(flow) {
        return WAITS_FOR_DATABASE.into();
    }
    IssueText::from(Wait::Connection.describe()).then(slow_handler(flow, now))
}

/// Returns the end of a reason about a full pool. A larger pool is no remedy, because handlers that hang fill any pool.
fn slow_handler(flow: &Flow, now: Duration) -> IssueText {
    oldest_run(flow, now).map(|run| run.then(": find the call that it waits for")).unwrap_or_default()
}
