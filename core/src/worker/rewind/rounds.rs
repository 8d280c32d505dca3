//! Makes all calls to the store for the owned partitions. Each *round* reads the positions, decides for every partition,
//! rolls, and saves. Only one round runs at a time, so no save can hide a loss from a comparison.
//!
//! Invariant: A position that was observed before a failover is not saved on the new server.
//! Tested by `position_of_the_old_server_is_not_saved_on_the_new_one`.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64;

use super::decision::{Action, Decision, Facts, decide};
use super::partition::{Partition, Stage};
use super::{StoreKind, Table, reports};
use crate::check::hazard::HazardKind;
use crate::clock::timeout;
use crate::error::StoreError;
use crate::flow::Flow;
use crate::flow::disposition::Unsettled;
use crate::flow::positions::{SHUTDOWN_TIMEOUT, save_interval, store_of};
use crate::flow::rewind_state::RewindState;
use crate::health::IssueKind;
use crate::process_state::SYNC_TIME;
use crate::process_state::hazards::{CheckError, until_checked};
use crate::process_state::server::{ServerId, on_server};
use crate::store::positions::{self, Key, LogPosition, Merged};
use crate::worker::Shared;

/// The longest time between two rolls. A loss of up to this much work never stops a consumer.
const MAX_ROLL_INTERVAL: Duration = Duration::from_mins(10);
/// How often the table is checked for a due round. That costs no call.
const TICK: Duration = Duration::from_secs(1);
/// The time between two saves while the adapter closes, so that its last commit can name the last position.
const CLOSING_INTERVAL: Duration = Duration::from_millis(20);

/// One read of the store.
pub(super) struct Read {
    server: Option<ServerId>,
    /// The table's version before the read.
    version: u64,
    /// A hash of the scope and of an embedded store's ID.
    owner: u64,
    pub(super) rows: BTreeMap<Key, Merged>,
}

impl Read {
    fn log(&self, flow: &Flow, partition: &Partition) -> Option<&LogPosition> {
        self.rows.get(&log_position(flow, partition).key()).map(|merged| &merged.position)
    }

    fn position(&self, flow: &Flow, partition: &Partition) -> Option<i64> {
        self.log(flow, partition)?.offsets.get(&partition.number).copied()
    }

    fn applies_to(&self, partition: &Partition) -> bool {
        partition.version <= self.version && matches!(partition.stage, Stage::Comparing | Stage::Running)
    }

    /// Returns the decision for each partition, by its ID.
    fn decide(&self, shared: &Shared, table: &Table, state: RewindState) -> Vec<(u64, Decision)> {
        let flow = &shared.flow;
        let kind = shared.partitions.store_kind();
        let now = flow.clock.wall();
        let is_confirmed =
            |kind| flow.client.store.local().is_confirmed(kind, flow.identifier.scope.as_str(), now);
        let is_loss_confirmed = is_confirmed(HazardKind::DataLoss);
        let is_new_store = is_confirmed(HazardKind::NewStore);
        let decide = |partition: &Partition| {
            let generation = self.log(flow, partition).map_or(0, |log| log.generation);
            // Without a server in the record, only this process knows that the row has just existed.
            let has_seen_store =
                partition.is_compared || partition.record.is_some_and(|record| record.server.is_some());
            let facts = Facts {
                commit: partition.offset(),
                position: self.position(flow, partition),
                generation: self.owner ^ u64::from(generation),
                expects_position: generation == 0 && !is_new_store && has_seen_store,
                server: state.server(),
                is_embedded: kind == StoreKind::Embedded,
                is_enforced: flow.mode.get().is_enforced(),
                is_loss_confirmed,
                now,
                max_age: flow.policy.rules().retention / 2,
            };
            decide(partition.record.filter(|_| kind != StoreKind::Volatile), &facts)
        };
        let partitions = table.by_id.iter().filter(|(_, partition)| self.applies_to(partition));
        partitions.map(|(id, partition)| (*id, decide(partition))).collect()
    }
}

fn log_position(flow: &Flow, partition: &Partition) -> LogPosition {
    LogPosition {
        scope: flow.identifier.scope.to_string(),
        source: partition.source.clone(),
        log: partition.log.clone(),
        ..LogPosition::default()
    }
}

pub(super) fn may_call_store(flow: &Flow) -> bool {
    flow.mode.get().uses_store() && flow.rewind_state().is_running()
}

/// Runs the rounds that are due, until it is dropped.
pub(in crate::worker) async fn run(shared: &Shared) -> Infallible {
    if shared.partitions.store_kind.get().is_none() {
        std::future::pending::<()>().await;
    }
    reports::log_start(shared);
    loop {
        let flow = &shared.flow;
        if is_due(shared) && round(shared).await.is_err() {
            flow.clock.sleep(TICK).await;
        }
        shared.partitions.table().reported.expire(shared);
        timeout(&*flow.clock, TICK, shared.partitions.changed.notified()).await;
    }
}

/// Saves each position without delay, until it is dropped.
pub(in crate::worker) async fn run_while_closing(shared: &Shared) -> Infallible {
    loop {
        save_now(shared).await;
        shared.partitions.changed.notified().await;
        shared.flow.clock.sleep(CLOSING_INTERVAL).await;
    }
}

/// Call this after the adapter's last commit.
pub(in crate::worker) async fn save_at_shutdown(shared: &Shared) {
    timeout(&*shared.flow.clock, SHUTDOWN_TIMEOUT, save_now(shared)).await;
}

async fn save_now(shared: &Shared) {
    let has_unsaved = shared.partitions.table().by_id.values().any(|partition| partition.unsaved().is_some());
    if has_unsaved {
        // The next owner saves the position otherwise.
        let _ = round(shared).await;
    }
}

fn roll_interval(flow: &Flow) -> Duration {
    MAX_ROLL_INTERVAL.min(flow.policy.rules().retention / 8)
}

fn is_roll_due(shared: &Shared, partition: &Partition) -> bool {
    let flow = &shared.flow;
    shared.partitions.store_kind() == StoreKind::Server
        && partition.stage == Stage::Running
        && partition.record.is_some_and(|record| record.is_roll_due(flow.clock.wall(), roll_interval(flow)))
}

fn is_due(shared: &Shared) -> bool {
    let flow = &shared.flow;
    let table = shared.partitions.table();
    let has_new_server = table.read_on != flow.client.store.local().server();
    let may_save = flow.clock.monotonic() >= table.next_save_at;
    table.by_id.values().any(|partition| match partition.stage {
        Stage::Comparing => true,
        Stage::Running if has_new_server || !partition.is_compared => true,
        Stage::Running => may_save && (partition.unsaved().is_some() || is_roll_due(shared, partition)),
        Stage::Unchecked | Stage::Rewinding { .. } => false,
    })
}

async fn round(shared: &Shared) -> Result<(), StoreError> {
    let read = read_in_time(shared).await;
    let saved = match &read {
        Ok(Some(read)) if apply(shared, read) => save(shared, read).await,
        Ok(_) => Ok(()),
        Err(error) => Err(error.clone()),
    };
    if let Err(error) = &saved {
        tracing::debug!(%error, "the consumer's position could not be read or stored");
        shared.partitions.table().next_save_at = shared.flow.clock.monotonic() + save_interval(&shared.flow);
    }
    saved
}

/// Reads the store. If a partition waits for that, this waits while the store is unavailable, and reports the wait.
async fn read_in_time(shared: &Shared) -> Result<Option<Read>, StoreError> {
    let attempt = || async {
        let result = read_proven(shared).await;
        let is_refused = result.as_ref().is_err_and(|error| !error.is_retryable() && !error.is_fatal());
        if is_refused || !shared.flow.mode.get().is_enforced() {
            pass_unread(shared, is_refused);
        }
        result
    };
    let is_waiting = |partition: &Partition| partition.stage == Stage::Comparing;
    if !shared.partitions.table().by_id.values().any(is_waiting) {
        return attempt().await;
    }
    let issue = shared.health.issue(IssueKind::StartCheck);
    let _clear = scopeguard::guard((), |()| issue.clear());
    let attempt = || async { Ok(attempt().await?) };
    match until_checked(&*shared.flow.clock, attempt, |reason| issue.fail_readiness(reason)).await {
        Ok(read) => Ok(read),
        Err(CheckError::Store(error)) => {
            shared.fail(Unsettled::Store(error.clone()));
            Err(error)
        }
        Err(CheckError::Hazard(_)) => Ok(None),
    }
}

/// Lets the waiting partitions go on without a comparison. If the read `is_refused`, only the next save tries again.
fn pass_unread(shared: &Shared, is_refused: bool) {
    let mut table = shared.partitions.table();
    if is_refused {
        table.read_on = shared.flow.client.store.local().server();
    }
    for partition in table.by_id.values_mut() {
        partition.is_compared |= is_refused;
        if partition.stage == Stage::Comparing {
            partition.pass();
        }
    }
}

/// Returns `None` if the consumer may not use the store now.
async fn read_proven(shared: &Shared) -> Result<Option<Read>, StoreError> {
    let flow = &shared.flow;
    if !may_call_store(flow) {
        return Ok(None);
    }
    let state = *flow.rewind_state();
    let server = state.server().or(flow.client.store.local().server());
    let first = read(shared, server).await?;
    let decisions = first.decide(shared, &shared.partitions.table(), state);
    if !decisions.iter().any(|(_, decision)| decision.is_lost) {
        return Ok(Some(first));
    }
    // A standby or a former primary is behind without any loss.
    shared.check_writes().await?;
    read(shared, server).await.map(Some)
}

async fn read(shared: &Shared, server: Option<ServerId>) -> Result<Read, StoreError> {
    let version = shared.partitions.table().version;
    let store = store_of(&shared.flow);
    let calls = async {
        let is_shared = store.capabilities().shared;
        let store_id = if is_shared { 0 } else { xxh3_64(&store.store_id(rand::random()).await?) };
        let owner = store_id ^ xxh3_64(shared.flow.identifier.scope.as_str().as_bytes());
        Ok(Read { server, version, owner, rows: positions::read_merged(&store).await? })
    };
    on_server(server, calls).await
}

/// Applies the decisions, and returns whether positions may be saved. If one partition stops or drains the consumer, no
/// other changes, here or in the store.
fn apply(shared: &Shared, read: &Read) -> bool {
    let flow = &shared.flow;
    let table = &mut *shared.partitions.table();
    let mut state = flow.rewind_state();
    if !state.is_running() || state.server().is_some_and(|server| Some(server) != read.server) {
        return false;
    }
    let mut decisions = read.decide(shared, table, *state);
    // The next owner decides for a released partition, which must not be saved before that.
    decisions.retain(|(id, decision)| {
        let is_outdated = |partition: &Partition| {
            let has_moved = partition.record.is_some_and(|record| record.server != decision.record.server);
            partition.is_released && (decision.is_lost || has_moved)
        };
        let is_outdated = table.by_id.get(id).is_some_and(is_outdated);
        !is_outdated || table.by_id.remove(id).is_none()
    });
    let decided = || decisions.iter().filter_map(|(id, decision)| Some((table.by_id.get(id)?, decision)));
    let must_stop = decided().any(|(_, decision)| decision.action == Action::Stop);
    let needs_new_epoch = |(partition, decision): (&Partition, &Decision)| {
        partition.stage == Stage::Running && (decision.is_lost || decision.action != Action::Continue)
    };
    if !must_stop
        && state.server().is_some()
        && flow.mode.get().is_enforced()
        && decided().any(needs_new_epoch)
    {
        state.drain(flow);
        return false;
    }
    reports::report_restore(shared, read, decided());
    if must_stop {
        *state = RewindState::Stopped { server: state.server() };
        return false;
    }
    table.read_on = read.server;
    for (id, decision) in &decisions {
        let Some(partition) = table.by_id.get_mut(id) else { continue };
        table.reported.report_decision(shared, partition, decision);
        partition.apply(decision, read.position(flow, partition));
        if decision.action != Action::Continue {
            *state = RewindState::Checking { server: state.server() };
        }
        if is_roll_due(shared, partition)
            && let Some(record) = &mut partition.record
        {
            record.roll(flow.clock.wall());
        }
    }
    true
}

async fn save(shared: &Shared, read: &Read) -> Result<(), StoreError> {
    let flow = &shared.flow;
    let mut offsets = Vec::new();
    let mut logs = BTreeMap::new();
    for (id, partition) in &shared.partitions.table().by_id {
        if let Some(offset) = partition.unsaved().filter(|_| read.applies_to(partition)) {
            offsets.push((*id, offset));
            let log = logs.entry(partition.log.clone()).or_insert_with(|| log_position(flow, partition));
            log.offsets.insert(partition.number, offset);
        }
    }
    if offsets.is_empty() {
        return Ok(());
    }
    let logs = Vec::from_iter(logs.into_values());
    on_server(read.server, positions::advance(&store_of(flow), &read.rows, &logs)).await?;

    let now = flow.clock.monotonic();
    let synced_at = if flow.client.store.local().syncs_late() { now + SYNC_TIME } else { now };
    let mut table = shared.partitions.table();
    table.next_save_at = now + save_interval(flow);
    for (id, offset) in offsets {
        if let Some(partition) = table.by_id.get_mut(&id).filter(|partition| read.applies_to(partition)) {
            partition.record_save(offset, synced_at);
            partition.observe_sync(now);
        }
    }
    table.by_id.retain(|_, partition| !partition.is_released || partition.unsaved().is_some());
    Ok(())
}
