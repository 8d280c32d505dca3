//! Starts a rebuild: waits until the previous consumer has stopped, and records its position in the store. Later starts
//! and other replicas read that row, because the broker forgets an idle consumer. They also repeat the check, because
//! a rollback may have started the previous consumer again.

use std::sync::Arc;
use std::time::Duration;

use super::Shared;
use crate::error::StoreError;
use crate::flow::Flow;
use crate::flow::rebuild::{Cutover, LogProgress, Offsets, Predecessor, Rebuilding};
use crate::health::IssueKind;
use crate::message::delivery::Position;
use crate::operator::{Operator, OperatorError};
use crate::store::queue::Counts;
use crate::store::system_tables::{Table, consumer_queue, find};
use crate::store::timed::TimedStore;

const CUTOVERS: Table<Cutover> = Table::new("rebuilds");
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
enum Obstacle {
    #[error("it is still running, and both would send the same messages. Stop it")]
    Running,
    #[error("the broker has no position for it. Check its name, or pass the positions to `Rebuild::up_to`")]
    Unknown,
    #[error("its position can't be read from the broker: {0}")]
    Broker(String),
    #[error("the store failed: {0}")]
    Store(#[from] StoreError),
    #[error("the store failed: {0}")]
    Operator(#[from] OperatorError),
}

/// Returns when the worker may take messages.
pub(super) async fn prepare(Shared { flow, health, .. }: &Shared) {
    let Some(rebuilding) = &flow.rebuilding else { return };
    flow.client.store.local().origins().add_rebuilding(flow.identifier.scope.as_str());
    let store =
        TimedStore::new(flow.client.store.inner(), Arc::clone(&flow.clock), flow.client.call_timeout());
    let (issue, mut logged) = (health.issue(IssueKind::Rebuild), None);
    while let Err(obstacle) = load(flow, rebuilding, &store).await {
        let reason =
            format!("the rebuild can't take over from {:?}: {obstacle}", rebuilding.settings.consumer);
        let kind = std::mem::discriminant(&obstacle);
        if logged.replace(kind) != Some(kind) {
            tracing::warn!(scope = %flow.identifier.scope, "{reason}");
        }
        match obstacle {
            // A rolling update stops the previous consumer only when this one is ready.
            Obstacle::Running => issue.degrade_quietly(reason),
            _ => issue.fail_readiness(reason),
        }
        flow.clock.sleep(RETRY_INTERVAL).await;
    }
    issue.clear();
}

async fn load(flow: &Flow, rebuilding: &Rebuilding, store: &TimedStore) -> Result<(), Obstacle> {
    let (scope, previous) = (&flow.identifier.scope, &rebuilding.previous);
    let mut rows: Vec<_> = CUTOVERS.read(store).await?.into_iter().filter_map(|row| row.value).collect();
    let recorded = rows.iter().rfind(|row| row.scope == *scope && row.previous == *previous);
    let own = record(flow, rebuilding, store, recorded).await?;
    let counts = store.all_counts().await?;
    tracing::info!(%scope, %previous, offsets = ?own.offsets, "sends and jobs are suppressed before these offsets");
    if let Some(dead_letters @ 1..) = find(&counts, &consumer_queue(previous)).map(Counts::dead_letters) {
        tracing::warn!(%scope, %previous, dead_letters, "the rebuild sends nothing for the previous scope's dead letters");
    }
    // The previous consumer may have been a rebuild itself, which stopped before it had caught up.
    let (mut predecessors, mut next) = (Vec::new(), Some(own));
    while let Some(cutover) = next {
        rows.retain(|row| row.scope != cutover.scope);
        next = rows.iter().rfind(|row| row.scope == cutover.previous).cloned();
        let has_waiting =
            find(&counts, &consumer_queue(&cutover.previous)).is_some_and(|queue| queue.waiting > 0);
        let has_outcomes =
            predecessors.is_empty() || flow.clock.wall().since(cutover.at) < flow.policy.rules().retention;
        predecessors.push(Predecessor { cutover, has_waiting, has_outcomes });
    }
    rebuilding.predecessors.get_or_init(|| predecessors);
    Ok(())
}

/// Replicas that start together can each store a row. The rows agree, because the previous consumer has stopped.
async fn record(
    flow: &Flow,
    rebuilding: &Rebuilding,
    store: &TimedStore,
    recorded: Option<&Cutover>,
) -> Result<Cutover, Obstacle> {
    // A wrong name must fail readiness before a rolling update stops the previous consumer.
    final_offsets(flow, rebuilding, recorded).await?;
    let (scope, previous) = (flow.identifier.scope.clone(), rebuilding.previous.clone());
    if Operator::from_timed(store.clone()).workers().await?.iter().any(|worker| worker.scope == previous) {
        return Err(Obstacle::Running);
    }
    let offsets = final_offsets(flow, rebuilding, recorded).await?;
    if let Some(unchanged) = recorded.filter(|row| row.offsets == offsets) {
        return Ok(unchanged.clone());
    }
    let cutover = Cutover { scope, previous, offsets, at: flow.clock.wall() };
    CUTOVERS.append(store, &cutover).await?;
    Ok(cutover)
}

async fn final_offsets(
    flow: &Flow,
    Rebuilding { settings, .. }: &Rebuilding,
    recorded: Option<&Cutover>,
) -> Result<Offsets, Obstacle> {
    if let Some(positions) = &settings.positions {
        return Ok(advanced(Offsets::new(), positions));
    }
    let log = flow.log.as_ref().ok_or(Obstacle::Unknown)?;
    match log.progress(&settings.consumer).await.map_err(Obstacle::Broker)? {
        LogProgress { positions, .. } if positions.is_empty() && recorded.is_none() => Err(Obstacle::Unknown),
        LogProgress { is_running: true, .. } => Err(Obstacle::Running),
        LogProgress { positions, .. } => {
            Ok(advanced(recorded.map(|row| row.offsets.clone()).unwrap_or_default(), &positions))
        }
    }
}

/// No offset moves back, because what was sent stays sent when the broker forgets or rewinds a partition.
fn advanced(mut offsets: Offsets, positions: &[Position]) -> Offsets {
    for at in positions {
        let ends = offsets.entry(at.source().as_ref().to_owned()).or_default();
        if let Some((partition, offset)) = at.partition().zip(at.offset()) {
            ends.entry(partition).and_modify(|end| *end = offset.max(*end)).or_insert(offset);
        }
    }
    offsets
}
