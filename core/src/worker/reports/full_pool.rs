//! Detects slow transactions that fill the connection pool while other messages wait for it.
//!
//! Waiting alone proves nothing, because every backlog fills the pool. So this compares the holders of the slots from
//! one check to the next, and a transaction never has to read the clock.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::flow::Flow;
use crate::health::IssueKind;
use crate::policy::Policy;
use crate::worker::Shared;

/// A transaction is slow once it has been seen for this long.
const SLOW_AFTER: Duration = Duration::from_secs(2);
/// How many checks must find the pool blocked, so that a short hiccup of the database is not reported.
const REPORT_AFTER_CHECKS: u32 = 5;
/// This spans the gaps in which slow transactions end and the next ones begin.
const CLEAR_AFTER: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct FullPool {
    /// When each slot in use was first seen, by its ticket.
    first_seen: BTreeMap<u64, Duration>,
    /// When the store last reported connections that have gone silent.
    silent_at: Option<Duration>,
    incident: Option<Incident>,
}

struct Incident {
    checks: u32,
    last_at: Duration,
    held: usize,
    connections: usize,
    /// Whether most of the slow transactions were open while the store reported silent connections.
    is_silent: bool,
}

impl FullPool {
    /// Returns the reason of the health issue, if there is one. Call this about once a second.
    pub(super) fn check(&mut self, shared: &Shared, now: Duration) -> Option<String> {
        self.incident.take_if(|incident| now >= incident.last_at + CLEAR_AFTER);
        self.sample(&shared.flow, now);
        let Incident { held, connections, is_silent, .. } =
            self.incident.as_ref().filter(|incident| incident.checks >= REPORT_AFTER_CHECKS)?;
        if *is_silent {
            return Some(format!(
                "messages wait for the connection pool, because handlers hold {held} of its {connections} connections, \
                 which have probably gone silent: a handler that waits for a statement is retried after its \
                 `time_limit`, or after a restart"
            ));
        }
        let prepare = match shared.handler.batch(&Policy::default()) {
            Some(_) => "",
            None => ", or move slow calls out of the transaction with `prepare`",
        };
        Some(format!(
            "messages wait for the connection pool, because handlers hold {held} of its {connections} connections, \
             which is all that they may use, and most of their transactions are slow: unless the log shows deadlocks, \
             enlarge the pool (`max_connections` or `tx_connections`){prepare}"
        ))
    }

    fn sample(&mut self, flow: &Flow, now: Duration) {
        if flow.client.store.health().issue(IssueKind::ConnectionPool).is_reported() {
            self.silent_at = Some(now);
        }
        let earlier = std::mem::take(&mut self.first_seen);
        let Some(shortage) = flow.tx_capacity.get().and_then(|pool| pool.shortage(&flow.tx_share)) else {
            return;
        };
        let first_seen = |ticket: &u64| (*ticket, earlier.get(ticket).copied().unwrap_or(now));
        self.first_seen = shortage.holders.iter().map(first_seen).collect();
        let held = self.first_seen.len();
        let slow = self.first_seen.values().filter(|since| now >= **since + SLOW_AFTER).count();
        if slow * 2 > held {
            let checks = self.incident.as_ref().map_or(1, |incident| incident.checks.saturating_add(1));
            let silent = self.first_seen.values().filter(|since| Some(**since) <= self.silent_at).count();
            let (connections, is_silent) = (shortage.connections, silent * 2 > slow);
            self.incident = Some(Incident { checks, last_at: now, held, connections, is_silent });
        }
    }
}
