//! Tells the operator what the consumer does about a new server or a loss: in the log, in the health, or by stopping.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::time::Duration;

use super::StoreKind;
use super::decision::{Action, Decision, Gap, GapCause};
use super::partition::Partition;
use super::rounds::Read;
use crate::check::hazard::{Hazard, HazardKind};
use crate::flow::Flow;
use crate::flow::rewind_state::RewindState;
use crate::health::IssueKind;
use crate::message::delivery::Position;
use crate::process_state::hazards::check_confirmed;
use crate::worker::Shared;

/// Nothing shows when an operator has repaired a gap, so its health issue lasts for long enough to raise an alert.
const ISSUE_TIME: Duration = Duration::from_mins(15);
/// The log has a line for each gap, but an error or a health issue names only this many.
const MAX_LISTED: usize = 10;

/// The gaps that the health issue names.
#[derive(Debug, Default)]
pub(super) struct Reported {
    gaps: Vec<String>,
    until: Option<Duration>,
}

impl fmt::Display for Partition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} [{}]", self.source, self.number)
    }
}

fn describe(partition: &Partition, offsets: &Range<i64>) -> String {
    format!("{partition} from offset {} to {}", offsets.start, offsets.end.saturating_sub(1))
}

fn list(gaps: &[String]) -> String {
    let listed = Vec::from_iter(gaps.iter().take(MAX_LISTED).map(String::as_str)).join(", ");
    match gaps.len().saturating_sub(MAX_LISTED) {
        0 => listed,
        more => format!("{listed}, and {more} more"),
    }
}

const fn explain(cause: GapCause) -> &'static str {
    match cause {
        GapCause::Restore => {
            "that loss is confirmed. Remove the confirmation, which would also cover another loss"
        }
        GapCause::NoReread => "only an enforced consumer that takes a transaction on PostgreSQL does that",
        GapCause::BelowFloor => "a tool has skipped them, or they ran outside the mode Enforce",
        GapCause::TooOld => "they were committed so long ago that their IDs may have expired",
        GapCause::NoPosition => "the store has no position for this partition",
        GapCause::Deleted => "the broker has deleted them",
    }
}

impl Reported {
    pub(super) fn report_decision(&mut self, shared: &Shared, partition: &Partition, decision: &Decision) {
        let old_server = partition.record.and_then(|record| record.server);
        let has_moved = old_server.zip(decision.record.server).is_some_and(|(old, new)| old != new);
        match &decision.gap {
            Some(gap) if decision.is_lost && gap.cause != GapCause::Restore => {
                self.report_gap(shared, partition, gap)
            }
            Some(Gap { offsets, cause }) => tracing::warn!(
                "the store may lack the writes of {}. Those messages are not read again, because {}",
                describe(partition, offsets),
                explain(*cause)
            ),
            None if has_moved && decision.action == Action::Continue => {
                tracing::info!(
                    "the store has restarted or failed over, and {partition} continues at its committed offset"
                );
            }
            None => {}
        }
    }

    /// Reports a gap in a store that has certainly lost writes.
    pub(super) fn report_gap(&mut self, shared: &Shared, partition: &Partition, gap: &Gap) {
        const REMEDY: &str =
            "If their effects are missing, replay them as docs/operations/restoring.md describes";
        let offsets = describe(partition, &gap.offsets);
        let issue = IssueKind::LostWrites;
        tracing::error!(
            issue = issue.name(),
            scope = %shared.flow.identifier.scope,
            "the store has lost writes, which can include those of {offsets}. Those messages are not read again, \
             because {}. {REMEDY}",
            explain(gap.cause)
        );
        self.gaps.push(offsets);
        self.until = Some(shared.flow.clock.monotonic() + ISSUE_TIME);
        shared.health.issue(issue).degrade_quietly(format!(
            "the store has lost writes, and these messages are not read again: {}. {REMEDY}",
            list(&self.gaps)
        ));
    }

    pub(super) fn expire(&mut self, shared: &Shared) {
        if self.until.is_some_and(|until| shared.flow.clock.monotonic() >= until) {
            *self = Self::default();
            shared.health.issue(IssueKind::LostWrites).clear();
        }
    }
}

/// Completes the sentence about a consumer that rereads, in the store's report of lost outcomes.
pub(super) fn describe_progress(shared: &Shared) -> &'static str {
    let table = shared.partitions.table();
    let is_rereading = |partition: &Partition| partition.record.is_some_and(|record| record.until > 0);
    match *shared.flow.rewind_state() {
        RewindState::Stopped { .. } => "has stopped, and its health issue `stopped` has the remedy",
        _ if !table.reported.gaps.is_empty() => {
            "can't read all of them again, as its health issue `lost writes` says"
        }
        RewindState::Steady { .. } if !table.by_id.values().any(is_rereading) => {
            "has finished its reread on this replica"
        }
        RewindState::Steady { .. } => "is reading their messages again",
        RewindState::Draining { .. } | RewindState::Checking { .. } => {
            "is checking which messages to read again"
        }
    }
}

pub(super) fn log_start(shared: &Shared) {
    let scope = &shared.flow.identifier.scope;
    if shared.flow.rewind_state().server().is_some() {
        tracing::info!(%scope, "this consumer rereads the messages whose writes a failover of the store has lost");
    } else if shared.partitions.store_kind() == StoreKind::Server {
        tracing::info!(
            %scope,
            "this consumer takes no transaction on PostgreSQL, so it reports what a failover of the store has lost, \
             and does not reread it"
        );
    }
}

pub(super) fn log_reread(partition: &Partition, from: i64, is_lost: bool) {
    let offsets = from..partition.offset();
    if offsets.is_empty() {
        return;
    }
    let offsets = describe(partition, &offsets);
    if is_lost {
        tracing::warn!(
            "the store has lost writes, so {offsets} is read again. The lost messages repeat their calls to other systems"
        );
    } else {
        tracing::info!(
            "the store has restarted or failed over, so {offsets} is read again, in case it has lost writes"
        );
    }
}

pub(super) fn log_end_of_reread(partition: &Partition, until: i64) {
    tracing::info!(
        "the reread of {partition} has ended, and all messages before offset {until} are committed again"
    );
}

/// Stops the worker at the gaps of a restore, or logs that their loss is confirmed.
pub(super) fn report_restore<'a>(
    shared: &Shared,
    read: &Read,
    decisions: impl Iterator<Item = (&'a Partition, &'a Decision)>,
) {
    let mut gaps = Vec::new();
    let mut must_stop = false;
    let mut logs = BTreeMap::new();
    for (partition, decision) in decisions {
        logs.insert(partition.source.clone(), partition.log.clone());
        must_stop |= decision.action == Action::Stop;
        if let Some(Gap { offsets, cause: GapCause::Restore }) = &decision.gap {
            gaps.push(describe(partition, offsets));
        }
    }
    if gaps.is_empty() {
        return;
    }
    let flow = &shared.flow;
    let scope = &flow.identifier.scope;
    let reset = flow.log.as_ref().map(|log| log.describe_reset(&current_positions(flow, read, logs)));
    let hazard = Hazard {
        kind: HazardKind::DataLoss,
        name: scope.to_string(),
        found: format!(
            "the store has lost messages that the scope \"{scope}\" has committed, as after a restore from a backup: \
             {}. Going on would skip them",
            list(&gaps)
        ),
        repair: format!(
            "{}. Then start the consumers again. The replayed messages repeat their calls to other systems, and any \
             other effect outside the store's transactions",
            reset.unwrap_or_default()
        ),
    };
    let confirmed = check_confirmed(flow.client.store.local(), &hazard, flow.clock.wall());
    if must_stop {
        shared.stop_before_harm(IssueKind::Stopped, confirmed.err().unwrap_or(hazard.found));
    }
}

/// Returns the positions in the logs that the consumer reads now, including those that other replicas own. `logs` has
/// the log of each source that this replica has checked.
fn current_positions(flow: &Flow, read: &Read, logs: BTreeMap<String, String>) -> Vec<Position> {
    let mut rows = Vec::from_iter(read.rows.values());
    rows.retain(|merged| {
        let position = &merged.position;
        position.scope == flow.identifier.scope.as_str()
            && position.subjects.is_empty()
            && flow.log.as_ref().is_some_and(|log| log.reads(&position.source))
            && logs.get(&position.source).is_none_or(|log| *log == position.log)
    });
    // Of several logs that have had one name, the latest counts.
    rows.sort_by_key(|merged| std::cmp::Reverse(merged.age));
    let by_source =
        BTreeMap::from_iter(rows.into_iter().map(|merged| (&merged.position.source, &merged.position)));
    by_source.into_values().flat_map(|position| position.partitions()).collect()
}
