//! The invariants that every simulation run must satisfy.
//!
//! Safety:
//! - A delivery is settled only after its outcome is durable. A failed message must also be in the dead-letter queue.
//! - A skipped record is not settled ahead of an unfinished message in its lane.
//! - A process does not run a finished handler again, unless the store has refused its outcome.
//! - The handlers of a lane run in order, and the messages with durable outcomes form a prefix of the lane.
//! - The outbox delivers the messages of completed operations only, in order, and each under one ID.
//! - In an inbox, a run can be rolled back, so these rules apply to the committed rows instead of the runs.
//! - The worker's counters add up: every received delivery has exactly one final result.
//!
//! Liveness:
//! - After the faults end, all work completes and all health issues clear.
//! - A worker or relay that has work and makes no progress for a minute reports a health issue.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use einmal::claim::{Claim, Phase};
use einmal::worker::{Lanes, Summary};
use einmal::{DedupKey, DedupStore, MessageId, Scope};

use crate::database::now_or_panic;
use crate::process::{Process, SCOPE};
use crate::rebuild;
use crate::world::{SECOND, World};
use crate::{control, retries, steps};

const STALL_LIMIT: Duration = Duration::from_secs(60);
/// The duration of a relay's lease. A standby relay can't deliver until the previous relay's lease has ended.
const RELAY_LEASE: Duration = Duration::from_secs(30);

/// The events of a run that the checks need to remember.
#[derive(Default)]
pub(crate) struct History {
    processes: usize,
    /// Every claim that the store granted, as the message ID and the process that received it.
    claims: Vec<(usize, Option<usize>)>,
    /// For each process and message, the index in `claims` of the claim under which the handler last started.
    started: BTreeMap<(usize, usize), usize>,
    /// For each process, the runs that finished, in order.
    finished: BTreeMap<usize, Vec<FinishedRun>>,
    /// The messages whose handler has finished in any process, even if the run was rolled back.
    ever_finished: BTreeSet<usize>,
    /// How often the handler of each message has started.
    runs: BTreeMap<usize, usize>,
    /// The messages whose latest run has snoozed.
    pub(crate) snoozing: BTreeSet<usize>,
    dead_letters: BTreeSet<usize>,
    /// When each message last moved into the store.
    pub(crate) stored_at: BTreeMap<usize, Duration>,
    /// The outbox ID under which each message was delivered.
    delivered: BTreeMap<usize, String>,
    last_outbox_progress: Duration,
    /// The effects of steps, by message ID and name.
    pub(crate) steps: BTreeMap<(usize, &'static str), steps::Effects>,
    pub(crate) step_database: einmal_test_support::step_database::MemoryDatabase,
}

struct FinishedRun {
    id: usize,
    /// The index of its claim in `History::claims`.
    claim: usize,
    /// Earlier runs in its lane whose outcomes were not durable yet, as message IDs and indexes of their claims.
    unstored_predecessors: Vec<(usize, usize)>,
}

impl History {
    pub(crate) const fn next_process(&mut self) -> usize {
        self.processes += 1;
        self.processes
    }

    fn is_taken_over(&self, process: usize, id: usize, claim: usize) -> bool {
        self.claims[claim..].iter().any(|(claimed, by)| *claimed == id && *by != Some(process))
    }
}

pub(crate) fn parse_id(payload: &[u8]) -> usize {
    std::str::from_utf8(payload).unwrap().parse().unwrap()
}

pub(crate) fn key_of(id: usize) -> DedupKey {
    DedupKey::new(Scope::new(SCOPE).unwrap(), MessageId::new(format!("m{id}")).unwrap())
}

pub(crate) fn id_of(key: &DedupKey) -> usize {
    parse_id(&key.id().as_str().as_bytes()[1..])
}

/// Returns the durable outcome of a message.
pub(crate) fn outcome(world: &World, id: usize) -> Option<Phase> {
    let key = key_of(id);
    let record = match world.scenario.inbox {
        Some(_) => world.database.durable_record(&key),
        None => now_or_panic(world.store.get(&key)).unwrap(),
    };
    record.map(|record| record.phase).filter(|phase| matches!(phase, Phase::Completed(_) | Phase::Failed(_)))
}

pub(crate) fn is_completed(world: &World, id: usize) -> bool {
    matches!(outcome(world, id), Some(Phase::Completed(_)))
}

/// Returns the messages ahead of `id` in its lane, the nearest first.
pub(crate) fn predecessors(world: &World, id: usize) -> Vec<usize> {
    let broker = world.broker.lock().unwrap();
    let lane = |id: usize| world.scenario.lane(broker.messages[id]);
    (0..id).rev().filter(|earlier| lane(id).is_some() && lane(*earlier) == lane(id)).collect()
}

fn backlog(world: &World, queue: &str) -> u64 {
    let counts = now_or_panic(world.queue().look()).unwrap();
    counts.iter().filter(|counts| counts.queue.as_str() == queue).map(|counts| counts.waiting).sum()
}

pub(crate) fn on_claim(world: &World, process: Option<&Process>, claim: &Claim) {
    let id = id_of(&claim.key);
    let by = process.map_or_else(|| "a delayed request".to_owned(), Process::to_string);
    world.log(format_args!("{by} claims m{id}: {:?}, {:?}", claim.stage, claim.counters));
    process.iter().for_each(|process| control::check_not_paused(world, process, "claims a message"));
    let mut history = world.history.lock().unwrap();
    history.claims.push((id, process.map(|process| process.number)));
}

/// Checks that `id` may run now. `batch` lists the messages that the same batch has already finished.
pub(crate) fn on_handler_start(world: &World, process: &Process, id: usize, batch: &[usize]) {
    world.log(format_args!("{process} runs m{id}"));
    *world.history.lock().unwrap().runs.entry(id).or_default() += 1;
    world.history.lock().unwrap().snoozing.remove(&id);
    if world.scenario.inbox.is_some() {
        return;
    }
    if outcome(world, id).is_some() {
        world.violation(format!("{process} runs m{id}, whose outcome is durable"));
    }
    let mut history = world.history.lock().unwrap();
    let finished = history.finished.get(&process.number).map_or(&[][..], Vec::as_slice);
    if let Some(run) = finished.iter().rfind(|run| run.id == id) {
        // After a takeover, the store refuses the outcome of that message and of all later messages in its lane.
        let mut claims = run.unstored_predecessors.iter().copied().chain([(id, run.claim)]);
        if !claims.any(|(id, claim)| history.is_taken_over(process.number, id, claim)) {
            world.violation(format!("{process} runs m{id} again, although it had finished it"));
        }
    }
    if let Some(&previous) = predecessors(world, id).first()
        && outcome(world, previous).is_none()
        && !batch.contains(&previous)
        && !finished.iter().any(|run| run.id == previous)
    {
        world.violation(format!("{process} runs m{id} ahead of m{previous}"));
    }
    let claim = history.claims.iter().rposition(|claim| *claim == (id, Some(process.number))).unwrap();
    history.started.insert((process.number, id), claim);
}

/// Records that the handler has succeeded or has rejected the message.
pub(crate) fn on_handler_finish(world: &World, process: &Process, id: usize) {
    world.log(format_args!("{process} finishes m{id}"));
    world.history.lock().unwrap().ever_finished.insert(id);
    if world.scenario.inbox.is_some() {
        return;
    }
    let mut history = world.history.lock().unwrap();
    let claim_of = |id: usize| Some((id, *history.started.get(&(process.number, id))?));
    let pending = predecessors(world, id).into_iter().take_while(|id| outcome(world, *id).is_none());
    let run = FinishedRun {
        id,
        claim: claim_of(id).unwrap().1,
        unstored_predecessors: pending.filter_map(claim_of).collect(),
    };
    history.finished.entry(process.number).or_default().push(run);
}

pub(crate) fn on_dead_letter(world: &World, id: usize, is_expired: bool) {
    world.log(format_args!("m{id} is dead-lettered"));
    let mut history = world.history.lock().unwrap();
    history.dead_letters.insert(id);
    if is_expired {
        crate::expiry::check_dead_letter(world, id);
    } else {
        let runs = history.runs.get(&id).copied().unwrap_or(0);
        retries::check_dead_letter(world, id, runs, history.snoozing.contains(&id));
    }
}

pub(crate) fn on_settle(world: &World, id: usize) {
    let history = world.history.lock().unwrap();
    let is_safe = match outcome(world, id) {
        // `check_rows` compares the outcomes with the effects.
        Some(Phase::Completed(_)) if world.scenario.inbox.is_some() => true,
        Some(Phase::Completed(_)) => history.finished.values().flatten().any(|run| run.id == id),
        Some(_) => history.dead_letters.contains(&id),
        None => retries::is_stored(world, id),
    };
    if !is_safe {
        world.violation(format!("m{id} is settled without a durable outcome or dead letter"));
    }
    check_outcome_order(world, id);
}

/// Checks the settlement of a skipped record that follows the message `id`.
pub(crate) fn on_skip(world: &World, id: usize) {
    let scenario = world.scenario;
    let has_lane = scenario.lane(world.broker.lock().unwrap().messages[id]).is_some();
    // A format gives no ordering key to a record that it skips.
    let shares_lane = has_lane && (scenario.lanes == Lanes::Partition || !scenario.has_format);
    // The outcome may still be in flight. The message's own unsettled delivery then holds the committed offset back.
    let has_finished = world.history.lock().unwrap().ever_finished.contains(&id);
    if shares_lane && !has_finished && outcome(world, id).is_none() && !retries::is_stored(world, id) {
        world.violation(format!("a skipped record is settled ahead of m{id}"));
    }
}

pub(crate) fn check_outcome_order(world: &World, id: usize) {
    if outcome(world, id).is_some() {
        retries::check_held_key(world, id);
    }
    if outcome(world, id).is_some()
        && let Some(previous) = predecessors(world, id).first().filter(|id| outcome(world, **id).is_none())
    {
        world.violation(format!("the outcome of m{id} is durable ahead of m{previous}"));
    }
}

pub(crate) fn on_outbox_delivery(world: &World, id: usize, outbox_id: String) {
    world.log(format_args!("the destination receives the message of m{id}"));
    rebuild::on_outbox_delivery(world, id);
    let mut history = world.history.lock().unwrap();
    history.last_outbox_progress = world.now();
    if !is_completed(world, id) {
        world.violation(format!("the message of m{id} is delivered without its outcome"));
    }
    if let Some(previous) = predecessors(world, id)
        .into_iter()
        .find(|id| rebuild::must_send(world, *id) && is_completed(world, *id))
        && !history.delivered.contains_key(&previous)
    {
        world.violation(format!("the message of m{id} is delivered ahead of that of m{previous}"));
    }
    if *history.delivered.entry(id).or_insert_with(|| outbox_id.clone()) != outbox_id {
        world.violation(format!("the message of m{id} is delivered under two IDs"));
    }
}

/// Checks that every delivery of a stopped or idle worker has exactly one final result.
pub(crate) fn on_worker_end(world: &World, summary: &Summary) {
    let results = summary.ran_ok + summary.ran_failed + summary.duplicate + summary.dead_lettered_without_run;
    let waiting = summary.not_yet + summary.in_progress;
    if summary.received != results + summary.passed + summary.parked + waiting + summary.unsettled {
        world.violation(format!("the counters do not add up: {summary:?}"));
    }
}

pub(crate) fn is_settled(world: &World) -> bool {
    let broker = world.broker.lock().unwrap();
    broker.partitions.iter().all(|partition| partition.first_unsettled() == partition.log.len())
}

pub(crate) fn is_complete(world: &World) -> bool {
    is_settled(world) && backlog(world, "out") == 0 && backlog(world, &format!("consumer:{SCOPE}")) == 0
}

pub(crate) fn describe(world: &World) -> String {
    let unsettled: Vec<_> = {
        let broker = world.broker.lock().unwrap();
        broker
            .partitions
            .iter()
            .map(|partition| partition.log.get(partition.first_unsettled()).cloned())
            .collect()
    };
    let (backlog, issues) = (backlog(world, "out"), health_issues(world));
    format!("first unsettled messages {unsettled:?}, {backlog} in the outbox, health issues {issues:?}")
}

pub(crate) fn health_issues(world: &World) -> Vec<String> {
    let processes = world.live_processes();
    processes.iter().flat_map(|process| [worker_issues(process), relay_issues(process)].concat()).collect()
}

fn worker_issues(process: &Process) -> Vec<String> {
    process
        .state()
        .worker
        .as_ref()
        .map_or_else(Vec::new, |worker| worker.component.health().read_with_details().reasons)
}

fn relay_issues(process: &Process) -> Vec<String> {
    process
        .state()
        .relay
        .as_ref()
        .map_or_else(Vec::new, |relay| relay.component.health().read_with_details().reasons)
}

/// Checks that each of the `count` messages has one row if it was completed and none otherwise, in lane order.
fn check_rows(world: &World, count: usize) {
    let rows: Vec<_> = world.database.durable_rows().iter().map(|row| parse_id(row.as_bytes())).collect();
    for id in 0..count {
        let found = rows.iter().filter(|row| **row == id).count();
        if found != usize::from(is_completed(world, id)) {
            world.violation(format!("m{id} has {found} rows and the outcome {:?}", outcome(world, id)));
        }
    }
    let mut last_in_lane = BTreeMap::new();
    for id in rows {
        let lane = world.scenario.lane(world.broker.lock().unwrap().messages[id]);
        if let Some(last) = lane.and_then(|lane| last_in_lane.insert(lane, id)).filter(|last| *last > id) {
            world.violation(format!("the row of m{last} was committed ahead of that of m{id}"));
        }
    }
}

pub(crate) fn at_end(world: &World) {
    let count = world.broker.lock().unwrap().messages.len();
    if world.scenario.inbox.is_some() {
        check_rows(world, count);
    }
    for id in 0..count {
        match outcome(world, id) {
            Some(_) => on_settle(world, id),
            None => world.violation(format!("m{id} is lost")),
        }
    }
    let history = world.history.lock().unwrap();
    let is_lost = |id: &usize| {
        rebuild::must_send(world, *id) && is_completed(world, *id) && !history.delivered.contains_key(id)
    };
    (0..count)
        .filter(is_lost)
        .for_each(|id| world.violation(format!("the message of m{id} was never delivered")));
    for process in world.live_processes() {
        on_worker_end(world, &process.state().worker.as_ref().unwrap().component.summary());
    }
}

/// Checks every second that each stalled worker or relay reports a health issue. It never returns.
pub(crate) async fn monitor(world: &World) {
    loop {
        tokio::time::sleep(SECOND).await;
        let processes = world.live_processes();
        for process in &processes {
            let has_work = world.broker.lock().unwrap().has_work_for(process);
            // A reported issue counts as progress. So the stall timer restarts when the issue clears, which leaves
            // the worker time to recover.
            if !has_work || process.state().running_handlers > 0 || !worker_issues(process).is_empty() {
                process.made_progress(world);
            } else if world.now() > process.state().last_progress + STALL_LIMIT && process.sender().is_some()
            {
                world.violation(format!("the worker of {process} is stalled without a health issue"));
            }
        }
        let is_explained = processes.iter().any(|process| !relay_issues(process).is_empty())
            || processes.iter().all(|process| process.state().relay.is_none());
        let mut history = world.history.lock().unwrap();
        if is_explained || backlog(world, "out") == 0 {
            history.last_outbox_progress = world.now();
        } else if world.now() > history.last_outbox_progress + STALL_LIMIT + RELAY_LEASE {
            world.violation("the outbox is stalled without a health issue in any relay".to_owned());
        }
    }
}
