//! The rules of every run. Those for an inbox's messages apply unless there is an [`Exemption`].
//!
//! - Each message of an inbox is in the surviving rows once, and in the order of its key, unless the consumer has stopped.
//!   Even then, none is there twice or has overtaken another.
//! - The outbox message or job of each surviving row arrives, and does so for the first time in the order of its key.
//! - Any other consumer reports a lost save. No consumer reports a gap unless a save was lost.
//! - A loss of less than ten minutes stops no consumer, and a loss of half an hour of work does.
//! - Only a new server causes a reread.
//! - A message that a tool has skipped never runs.
//! - A committed message does not repeat its `run_at_most_once` step.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use einmal::Mode;
use einmal::worker::HealthCell;
use tokio::sync::Notify;

use super::broker::{Commit, PARTITIONS, TOPIC};
use super::exemptions::{self, Exemption};
use super::process::SCOPE;
use super::server::Server;
use super::traffic::{Item, Kind};
use super::{Handler, Run};
use crate::database::now_or_panic;

/// A consumer may stop once a save is lost that is this old.
const LONG_LOSS: Duration = Duration::from_mins(10);

#[derive(Default)]
pub(super) struct History {
    pub(super) exemptions: BTreeSet<(usize, Exemption)>,
    /// The end of the offsets that were ever dispatched.
    pub(super) read_until: [i64; PARTITIONS],
    /// The same at the time when a tool last set the offsets.
    pub(super) read_before_tool: [i64; PARTITIONS],
    /// The same at the end of the last time in the mode `Off`.
    pub(super) read_before_enforce: [i64; PARTITIONS],
    dispatched: BTreeSet<usize>,
    /// The messages that a tool has skipped before any worker got them.
    skipped: BTreeSet<usize>,
    /// The rank of each outbox message and job among the first arrivals.
    pub(super) arrivals: BTreeMap<usize, usize>,
    /// The number of later arrivals.
    pub(super) duplicates: usize,
    mails: BTreeMap<usize, usize>,
    /// How often the mail of each message may repeat.
    pub(super) extra_mails: BTreeMap<usize, usize>,
    has_lost_save: bool,
    may_stop: bool,
    pub(super) has_stopped: bool,
    /// The partitions for which a consumer without a transaction must still report a lost save.
    due_reports: BTreeSet<usize>,
    /// The health issues that were read.
    reports: BTreeSet<String>,
    /// Notified when a store is about to write positions.
    pub(super) save_begins: Arc<Notify>,
}

impl History {
    fn is_exempt(&self, id: usize) -> bool {
        self.exemptions.range((id, Exemption::Reported)..=(id, Exemption::Unenforced)).next().is_some()
    }

    fn is_unenforced(&self, id: usize) -> bool {
        self.exemptions.contains(&(id, Exemption::Unenforced))
    }
}

pub(super) fn on_dispatch(run: &Run, id: usize) {
    let Kind::Message { partition, offset } = run.item(id).kind else { return };
    let mut history = run.history();
    history.dispatched.insert(id);
    history.read_until[partition] = history.read_until[partition].max(offset + 1);
}

pub(super) fn on_handler_start(run: &Run, id: usize) {
    run.log(format_args!("m{id} runs"));
    if run.mode.get() == Mode::Off {
        exemptions::grant(run, id, Exemption::Unenforced);
    }
    if run.history().skipped.contains(&id) {
        run.violation(format!("m{id} runs although a tool has skipped it"));
    }
}

pub(super) fn on_mail(run: &Run, id: usize) {
    run.log(format_args!("m{id} sends its mail"));
    if run.mode.get() == Mode::Off {
        exemptions::grant(run, id, Exemption::Unenforced);
    }
    let history = &mut *run.history();
    *history.mails.entry(id).or_default() += 1;
    let max = 1 + history.extra_mails.get(&id).unwrap_or(&0);
    if history.mails[&id] > max && !history.is_unenforced(id) {
        run.violation(format!("m{id} repeats its step although it was committed"));
    }
}

pub(super) fn on_arrival(run: &Run, id: usize) {
    run.log(format_args!("{id} arrives"));
    let history = &mut *run.history();
    let rank = history.arrivals.len();
    history.duplicates += usize::from(*history.arrivals.entry(id).or_insert(rank) != rank);
}

/// Runs before the broker accepts `commit`.
pub(super) fn on_commit(run: &Run, partition: usize, commit: &Commit) {
    let Some(old) = run.broker().partitions[partition].commit.clone() else { return };
    // A check can begin before its process has met the new server, so the records must name the same server too.
    let is_checked =
        old.checked_on == Some(run.cluster().latest().number) && old.checked_on == commit.checked_on;
    let has_same_server = |old: &str, new: &str| old.split(['@', ',']).nth(1) == new.split(['@', ',']).nth(1);
    let is_same = old
        .metadata
        .as_deref()
        .zip(commit.metadata.as_deref())
        .is_some_and(|(old, new)| has_same_server(old, new));
    if commit.offset < old.offset && is_checked && is_same && run.setup.handler != Handler::WithoutTransaction
    {
        run.violation(format!(
            "partition {partition} goes back from {old:?} to {commit:?} on the same server"
        ));
    }
}

/// Runs before a tool sets the group's `offset`.
pub(super) fn on_reset(run: &Run, partition: usize, offset: i64) {
    let log = run.broker().partitions[partition].log.clone();
    let history = &mut *run.history();
    for (at, id) in (0..).zip(log) {
        if at >= offset {
            history.skipped.remove(&id);
            // The commit that would have marked it as settled is gone.
            *history.extra_mails.entry(id).or_default() += usize::from(history.dispatched.contains(&id));
        } else if !history.dispatched.contains(&id) {
            history.skipped.insert(id);
        }
    }
    history.read_before_tool[partition] = history.read_until[partition];
    history.due_reports.remove(&partition);
}

/// Runs before `standby` replaces the server that went down at `crashed_at`.
pub(super) fn on_promotion(run: &Run, standby: &Server, crashed_at: Duration) {
    let kept = standby.tables().saves.len();
    let first_lost_save = run.cluster().latest().tables().saves.get(kept).map(|(at, _)| *at);
    let is_long = first_lost_save.is_some_and(|at| crashed_at >= at + LONG_LOSS);
    exemptions::on_promotion(run, standby, is_long);
    let has_no_tx = run.setup.handler == Handler::WithoutTransaction;
    let due = (0..PARTITIONS).filter(|partition| has_no_tx && shows_lost_save(run, standby, *partition));
    let history = &mut *run.history();
    history.has_lost_save |= first_lost_save.is_some();
    history.may_stop |= is_long;
    history.due_reports.extend(due);
}

/// Returns whether the group's commit names a save that `server` lacks. The position 0 precedes the first message, so it
/// does not say where a gap below the floor begins.
pub(super) fn shows_lost_save(run: &Run, server: &Server, partition: usize) -> bool {
    let saved = run.broker().partitions[partition].commit.as_ref().and_then(Commit::saved);
    server.position(partition).is_some_and(|position| position > 0 && Some(position) < saved)
}

pub(super) fn on_stop(run: &Run, name: &str, reason: &str) {
    run.log(format_args!("{name} stops: {reason}"));
    run.history().has_stopped = true;
    if !run.history().may_stop {
        run.violation(format!("{name} stops after a short loss: {reason}"));
    }
}

/// Notes the gaps that a consumer's health names.
pub(super) fn read_reports(run: &Run, health: &HealthCell) {
    if !health.has_issue("lost writes") {
        return;
    }
    for reason in health.read().reasons {
        let gaps = Vec::from_iter(reason.split(&format!("{TOPIC} [")).skip(1));
        if gaps.is_empty() || !reason.contains("lost writes") {
            continue;
        }
        for gap in gaps {
            let numbers = gap.split(|c: char| !c.is_ascii_digit()).filter_map(|digits| digits.parse().ok());
            let &[partition, first, last, ..] = Vec::<usize>::from_iter(numbers).as_slice() else { continue };
            let report = format!("the gap {partition}/{first} to {last} is reported");
            run.history().due_reports.remove(&partition);
            if !run.history().reports.insert(report.clone()) {
                continue;
            }
            run.log(&report);
            if !run.history().has_lost_save {
                run.violation(format!("{report} although no save was lost"));
            }
            let ids = run.broker().partitions[partition].log[first..=last].to_vec();
            ids.into_iter().for_each(|id| exemptions::grant(run, id, Exemption::Reported));
        }
    }
}

/// Describes some work that the processes have yet to do.
pub(super) fn unfinished_work(run: &Run) -> Option<String> {
    let server = run.cluster().latest();
    let has_stopped = run.history().has_stopped;
    for counts in now_or_panic(server.queue().look()).unwrap() {
        let applies = !has_stopped || !counts.queue.as_str().contains(SCOPE);
        if applies && (counts.waiting > 0 || !counts.dead.is_empty()) {
            return Some(format!("{counts:?}"));
        }
    }
    if has_stopped {
        return None;
    }
    if let Some(partition) = run.history().due_reports.first() {
        return Some(format!("a lost save of partition {partition} is not reported"));
    }
    let behind = run.broker().partitions.iter().position(|partition| partition.offset() < partition.end());
    let missing = || missing_messages(run, &server).first().map(|id| format!("m{id} is missing"));
    behind.map(|partition| format!("partition {partition} is not committed")).or_else(missing)
}

fn missing_messages(run: &Run, server: &Server) -> Vec<usize> {
    if run.setup.handler == Handler::WithoutTransaction {
        return Vec::new();
    }
    let (rows, history) = (BTreeSet::from_iter(server.tables().rows.iter().copied()), run.history());
    let messages = run.items().into_iter().filter(|item| matches!(item.kind, Kind::Message { .. }));
    messages.map(|item| item.id).filter(|id| !rows.contains(id) && !history.is_exempt(*id)).collect()
}

pub(super) fn at_end(run: &Run) {
    let server = run.cluster().latest();
    let missing = Vec::from_iter(missing_messages(run, &server).into_iter().map(|id| run.item(id)));
    let rows = server.tables().rows.clone();
    let history = run.history();
    let mut seen = BTreeSet::new();
    let mut last_of_key: BTreeMap<String, Item> = BTreeMap::new();
    for item in rows.into_iter().filter(|id| !history.is_unenforced(*id)).map(|id| run.item(id)) {
        let (id, key) = (item.id, item.ordering_key());
        if !seen.insert(id) {
            run.violation(format!("m{id} has two rows"));
        }
        if !history.arrivals.contains_key(&id) {
            run.violation(format!("the outbox message or job of {item:?} is lost"));
        }
        if history.is_exempt(id) {
            continue;
        }
        if let Some(lost) = missing.iter().find(|lost| lost.id < id && lost.ordering_key() == key) {
            run.violation(format!("m{} is overtaken, and missing", lost.id));
        }
        let Some(previous) = last_of_key.insert(key, item).map(|previous| previous.id) else { continue };
        if previous > id && matches!(item.kind, Kind::Message { .. }) {
            run.violation(format!("m{previous} has overtaken m{id}"));
        }
        if history.arrivals.get(&id).is_some_and(|rank| Some(rank) < history.arrivals.get(&previous)) {
            run.violation(format!("the outbox message or job of {item:?} has overtaken that of {previous}"));
        }
    }
}
