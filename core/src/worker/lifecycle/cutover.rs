//! Starts a rebuild: waits until the previous consumer has stopped, and records its position in the store. Later starts
//! and other replicas read that row, because the broker forgets an idle consumer. They also repeat the check, because
//! a rollback may have started the previous consumer again.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use crate::error::StoreError;
use crate::flow::Flow;
use crate::flow::execution::rebuild::{Cutover, LogBounds, LogProgress, Offsets, Predecessor, Rebuilding};
use crate::health::IssueKind;
use crate::message::delivery::Position;
use crate::message::id::Scope;
use crate::operator::{Operator, OperatorError};
use crate::store::queue::Counts;
use crate::store::system_tables::{Table, consumer_queue, find};
use crate::store::timed::TimedStore;
use crate::worker::Shared;

const CUTOVERS: Table<Cutover> = Table::new("rebuilds");
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long the previous consumer's position must stay the same before it counts as final.
const QUIET_PERIOD: Duration = Duration::from_secs(2);
/// How long the search for a successor may delay a worker's start.
const START_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
enum Obstacle {
    #[error("it is still running, and both would send the same messages. Stop it")]
    Running,
    #[error(
        "its workers can't be asked whether they are running, because the store refuses the request. Check that this \
         service may write to the store"
    )]
    NoReports,
    #[error("the broker has no position for it. Check its name, or pass the positions to `Rebuild::up_to`")]
    Unknown,
    #[error(
        "its position is the start of the log, as after a rewind, so no send would be suppressed. Pass the furthest \
         offsets that it ever reached to `Rebuild::up_to`"
    )]
    Rewound,
    #[error(
        "the offset {offset} is beyond the end ({end}) of partition {partition} of {topic:?}, so new messages would \
         send nothing. Pass the right positions to `Rebuild::up_to`, and restart"
    )]
    BeyondEnd { topic: String, partition: i32, offset: i64, end: i64 },
    #[error(
        "the scope \"{0}\" has already replaced it, and its sends would be repeated. Pass that scope's consumer to \
         `rebuilds`"
    )]
    Replaced(Scope),
    #[error("its position can't be read from the broker: {0}")]
    Broker(String),
    #[error("the store failed: {0}")]
    Store(#[from] StoreError),
    #[error("the store failed: {0}")]
    Operator(#[from] OperatorError),
}

/// Returns when the worker may take messages.
pub(in crate::worker) async fn prepare(shared: &Shared) {
    take_over(shared).await;
    warn_if_replaced(shared).await;
}

/// A rollback must be able to start, so this refuses nothing.
async fn warn_if_replaced(Shared { flow, health, .. }: &Shared) {
    let Some(log) = flow.log.as_ref().filter(|_| flow.mode.get().is_enforced()) else { return };
    let store = TimedStore::new(flow.client.store.inner(), Arc::clone(&flow.clock), START_TIMEOUT);
    let scope = &flow.identifier.scope;
    let rows = read_cutovers(&store).await.unwrap_or_default();
    let Some(latest) = latest_successor(&rows, scope, |topic| log.reads(topic)) else { return };
    let reason = format!(
        "a rebuild has replaced the scope \"{scope}\" with \"{}\", whose sends this consumer repeats. Stop it. To go \
         back, rebuild the latest consumer under a new name",
        latest.scope
    );
    // A rollback can be permanent, but a health issue should not be.
    if flow.clock.wall().since(latest.at) < flow.policy.rules().retention {
        health.issue(IssueKind::Rebuild).degrade(reason);
    } else {
        tracing::warn!(%scope, "{reason}");
    }
}

/// Follows the rebuilds that have replaced `scope`, and returns the last one.
fn latest_successor<'a>(
    rows: &'a [Cutover],
    scope: &Scope,
    reads: impl Fn(&str) -> bool,
) -> Option<&'a Cutover> {
    let mut latest: Option<&Cutover> = None;
    for row in rows.iter().filter(|row| row.offsets.keys().any(|topic| reads(topic))) {
        if row.previous == *scope || latest.is_some_and(|latest| row.previous == latest.scope) {
            latest = Some(row);
        }
    }
    latest.filter(|row| row.scope != *scope)
}

pub(in crate::worker) async fn read_cutovers(store: &TimedStore) -> Result<Vec<Cutover>, StoreError> {
    Ok(CUTOVERS.read(store).await?.into_iter().filter_map(|row| row.value).collect())
}

async fn take_over(Shared { flow, health, .. }: &Shared) {
    let Some(rebuilding) = &flow.rebuilding else { return };
    flow.client.store.local().origins().add_intended(flow.identifier.scope.as_str());
    let store =
        TimedStore::new(flow.client.store.inner(), Arc::clone(&flow.clock), flow.client.call_timeout());
    let issue = health.issue(IssueKind::Rebuild);
    let mut logged = None;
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
        // The log grows, so a later attempt would accept the wrong offset.
        if matches!(obstacle, Obstacle::BeyondEnd { .. }) {
            return std::future::pending().await;
        }
        flow.clock.sleep(RETRY_INTERVAL).await;
    }
    issue.clear();
}

async fn load(flow: &Flow, rebuilding: &Rebuilding, store: &TimedStore) -> Result<(), Obstacle> {
    let scope = &flow.identifier.scope;
    let previous = &rebuilding.previous;
    let mut rows = read_cutovers(store).await?;
    let own = record(flow, rebuilding, store, &rows).await?;
    let counts = store.all_counts().await?;
    tracing::info!(%scope, %previous, offsets = ?own.offsets, "sends and jobs are suppressed before these offsets");
    if let Some(dead_letters @ 1..) = find(&counts, &consumer_queue(previous)).map(Counts::dead_letters) {
        tracing::warn!(%scope, %previous, dead_letters, "the rebuild sends nothing for the previous scope's dead letters");
    }
    // The previous consumer may have been a rebuild itself, which stopped before it had caught up.
    let mut predecessors = Vec::new();
    let mut next = Some(own);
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
    rows: &[Cutover],
) -> Result<Cutover, Obstacle> {
    let scope = flow.identifier.scope.clone();
    let previous = rebuilding.previous.clone();
    let recorded = rows.iter().rfind(|row| row.scope == scope && row.previous == previous);
    // A wrong name or position must fail readiness before a rolling update stops the previous consumer.
    let offsets = final_offsets(flow, rebuilding, recorded).await?;
    let successor =
        latest_successor(rows, &previous, |topic| offsets.contains_key(topic)).filter(|_| recorded.is_none());
    if let Some(latest) = successor {
        // If it has read on since then, a rollback has made it the latest consumer again.
        if rows.iter().any(|row| row.previous == previous && !is_ahead(&offsets, &row.offsets)) {
            return Err(Obstacle::Replaced(latest.scope.clone()));
        }
    }
    if let Some(log) = flow.log.as_ref().filter(|_| recorded.is_none_or(|row| row.offsets != offsets)) {
        let bounds = log.bounds().await.map_err(Obstacle::Broker)?;
        match (&rebuilding.settings.positions, recorded) {
            (Some(_), _) => check_ends(&offsets, &bounds)?,
            (None, None) => check_ends(&offsets, &bounds).and_then(|()| check_starts(&offsets, &bounds))?,
            (None, Some(_)) => {}
        }
    }
    let quiet_until = flow.clock.monotonic() + QUIET_PERIOD;
    check_stopped(flow, rebuilding, store).await?;
    // A worker can miss the request for reports, and the broker can't always tell that it runs.
    if rebuilding.settings.positions.is_none() && recorded.is_none_or(|row| row.offsets != offsets) {
        flow.clock.sleep(quiet_until.saturating_sub(flow.clock.monotonic())).await;
    }
    if final_offsets(flow, rebuilding, recorded).await? != offsets {
        return Err(Obstacle::Running);
    }
    if let Some(unchanged) = recorded.filter(|row| row.offsets == offsets) {
        return Ok(unchanged.clone());
    }
    if let Some(Cutover { scope: other, .. }) = successor {
        tracing::warn!(%scope, %previous, %other, "another scope has replaced the previous one before; what only it has sent is sent again");
    }
    let cutover = Cutover { scope, previous, offsets, at: flow.clock.wall() };
    CUTOVERS.append(store, &cutover).await?;
    Ok(cutover)
}

/// Asks the workers on this store, and the broker if [`final_offsets`] does not.
async fn check_stopped(
    flow: &Flow,
    Rebuilding { settings, previous, .. }: &Rebuilding,
    store: &TimedStore,
) -> Result<(), Obstacle> {
    let workers = Operator::from_timed(store.clone()).worker_status().await?;
    if workers.reports.iter().any(|worker| worker.scope == *previous) {
        return Err(Obstacle::Running);
    }
    if !workers.is_live {
        return Err(Obstacle::NoReports);
    }
    // If the name has not changed, the broker would report this consumer itself.
    let log =
        flow.log.as_ref().filter(|log| settings.positions.is_some() && log.consumer() != settings.consumer);
    let Some(log) = log else { return Ok(()) };
    match log.progress(&settings.consumer).await {
        Ok(LogProgress { is_running: true, .. }) => return Err(Obstacle::Running),
        Ok(_) => {}
        // Stated positions are the way out for a service that may not describe the previous consumer.
        Err(error) => {
            tracing::warn!(%previous, error, "only the store confirms that the previous consumer has stopped");
        }
    }
    Ok(())
}

fn partitions(offsets: &Offsets) -> impl Iterator<Item = ((String, i32), i64)> {
    offsets.iter().flat_map(|(topic, ends)| {
        ends.iter().map(move |(partition, end)| ((topic.clone(), *partition), *end))
    })
}

fn is_ahead(offsets: &Offsets, other: &Offsets) -> bool {
    partitions(offsets).any(|((topic, partition), offset)| {
        offset > other.get(&topic).and_then(|ends| ends.get(&partition)).copied().unwrap_or_default()
    })
}

fn check_ends(offsets: &Offsets, bounds: &LogBounds) -> Result<(), Obstacle> {
    for (key, offset) in partitions(offsets) {
        let end = bounds.get(&key).map_or(0, |retained| retained.end);
        if offset > end {
            return Err(Obstacle::BeyondEnd { topic: key.0, partition: key.1, offset, end });
        }
    }
    Ok(())
}

fn check_starts(offsets: &Offsets, bounds: &LogBounds) -> Result<(), Obstacle> {
    let covers_any = partitions(offsets)
        .any(|(key, offset)| bounds.get(&key).is_some_and(|retained| offset > retained.start));
    if covers_any || bounds.values().all(Range::is_empty) { Ok(()) } else { Err(Obstacle::Rewound) }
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
