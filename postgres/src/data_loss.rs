//! Detects that confirmed outcomes are gone: after a restore from a backup, a failover to a standby that was behind, or a
//! `TRUNCATE`.
//!
//! A server persists and replicates its commits in order, so if it has lost any outcome of this process, it has lost
//! the last one before the incident. A few outcomes are therefore remembered, and read again by the periodic health
//! check. Nothing extra is written.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use einmal::__private::{IssueKind, describe_rereads};
use einmal::DedupKey;
use einmal::claim::{Claim, SettleRequest, Transition};
use einmal::worker::HealthCell;
use tokio::time::Instant;
use tokio_postgres::types::Type;

use crate::config::Names;
use crate::error::CallError;
use crate::pool::{Connections, Param};
use crate::record::{fence_to_sql, micros};
use crate::row_security;

/// How long the health issue is reported. Data loss is a one-time event, so it is shown long enough for an alert to
/// fire.
const SHOWN_FOR: Duration = Duration::from_secs(15 * 60);

/// The maximum number of remembered outcomes. It matters in a process that sees many servers and runs no health
/// checks.
const MAX_OUTCOMES: usize = 8;

/// Selects whether an outcome is missing without a legitimate cause. These causes are legitimate, in any process:
/// - The outcome may have expired.
/// - The key was forgotten, which raises the fencing token in `meta` in the same transaction.
/// - The key was forced to run again, which starts a new generation in the same row. That row keeps its purge time
///   (`look_at`), whereas a lost ID that has run again is purged one full retention after its first claim.
const IS_LOST: &str = "SELECT @@now() < $4 + $5
    AND NOT EXISTS (SELECT FROM @@meta m WHERE m.fence >= $3)
    AND NOT EXISTS (SELECT FROM @@records t WHERE t.key = $1 AND CASE
        WHEN t.generation = $2 THEN t.fence = $3 AND t.state = @STATE_COMPLETED
        ELSE t.generation > $2 AND t.look_at < t.first_at + $5
    END)";

/// A completion that a server has confirmed. The times are in microseconds.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Outcome {
    key: DedupKey,
    generation: i64,
    fence: i64,
    first_at: i64,
    retention: i64,
    server: Arc<str>,
}

impl Outcome {
    fn new(claim: &Claim, server: Arc<str>) -> Self {
        Self {
            key: claim.key.clone(),
            generation: fence_to_sql(claim.generation),
            fence: fence_to_sql(claim.fence),
            first_at: micros(Duration::from_micros(claim.first_at.as_micros())),
            retention: micros(claim.rules.retention),
            server,
        }
    }
}

#[derive(Debug, Default)]
struct DetectorState {
    /// The oldest outcome, which reveals a `TRUNCATE`, followed by the last outcome of each server since the previous
    /// check.
    outcomes: Vec<Outcome>,
    /// When an outcome was found to be lost, and its key.
    lost: Option<(Instant, DedupKey)>,
}

#[derive(Debug)]
pub(crate) struct LossDetector {
    is_lost: String,
    names: Names,
    health: HealthCell,
    state: Mutex<DetectorState>,
}

impl LossDetector {
    pub(crate) fn new(names: &Names, health: HealthCell) -> Self {
        Self { is_lost: names.render(IS_LOST), names: names.clone(), health, state: Mutex::default() }
    }

    fn state(&self) -> MutexGuard<'_, DetectorState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Remembers the last completion among requests that were committed.
    pub(crate) fn remember<'a>(
        &self,
        connections: &Connections,
        committed: impl IntoIterator<Item = &'a SettleRequest>,
    ) {
        let is_completion = |request: &&SettleRequest| matches!(request.verb, Transition::Complete { .. });
        let Some(request) = committed.into_iter().filter(is_completion).last() else { return };
        let outcome = Outcome::new(&request.claim, connections.current_server.get());
        let outcomes = &mut self.state().outcomes;
        let is_same_server = matches!(outcomes.as_slice(), [_, .., last] if last.server == outcome.server);
        if is_same_server || outcomes.len() >= MAX_OUTCOMES {
            outcomes.pop();
        }
        outcomes.push(outcome);
    }

    /// Reads the remembered outcomes again. If this fails or is cancelled, they stay for the next check.
    pub(crate) async fn check(&self, connections: &Connections) -> Result<(), CallError> {
        if self.state().lost.take_if(|(at, _)| at.elapsed() >= SHOWN_FOR).is_some() {
            self.health.issue(IssueKind::PostgresDataLoss).clear();
        }
        let checked = self.state().outcomes.clone();
        let mut lost = None;
        for outcome in &checked {
            if self.is_lost(connections, outcome).await? {
                lost = Some(&outcome.key);
                break;
            }
        }
        if lost.is_some()
            && let Some(hidden) = row_security::finding(connections, &self.names).await?
        {
            // The outcomes stay for the next check, which clears this.
            self.health.issue(IssueKind::PostgresRowSecurity).degrade(hidden.to_string());
            return Ok(());
        }
        self.health.issue(IssueKind::PostgresRowSecurity).clear();
        let mut state = self.state();
        state.outcomes.retain(|outcome| !checked.contains(outcome));
        if let Some(key) = lost {
            let problem = describe(connections, key);
            tracing::error!("{problem}");
            self.health.issue(IssueKind::PostgresDataLoss).degrade(problem);
            state.lost = Some((Instant::now(), key.clone()));
            return Ok(());
        }
        state.outcomes.splice(0..0, checked.last().cloned());
        // The reread goes on, and its consumer logs each step itself.
        if let Some((_, key)) = &state.lost {
            self.health.issue(IssueKind::PostgresDataLoss).degrade_quietly(describe(connections, key));
        }
        Ok(())
    }

    async fn is_lost(&self, connections: &Connections, outcome: &Outcome) -> Result<bool, CallError> {
        let params: [Param<'_>; 5] = [
            (&outcome.key.encode(), Type::BYTEA),
            (&outcome.generation, Type::INT8),
            (&outcome.fence, Type::INT8),
            (&outcome.first_at, Type::INT8),
            (&outcome.retention, Type::INT8),
        ];
        let rows = connections.query(&self.is_lost, &params).await?;
        Ok(rows.first().and_then(|row| row.try_get(0).ok()).unwrap_or(false))
    }
}

fn describe(connections: &Connections, key: &DedupKey) -> String {
    const PROCEDURE: &str = "follow \"Restoring your database\" in the manual";
    let scope = key.scope().as_str();
    let rereads =
        connections.current_server.local().map(|local| describe_rereads(&local)).unwrap_or_default();
    let consequence = if rereads.is_empty() {
        format!("Nothing reads the messages of \"{scope}\" again, so {PROCEDURE}")
    } else {
        format!(
            "{} A reread also restores the jobs of its messages. For any other source, {PROCEDURE}",
            rereads.join(" ")
        )
    };
    format!(
        "PostgreSQL has lost confirmed outcomes, such as that of {key}, and their IDs run again if they are \
         redelivered. {consequence}"
    )
}
