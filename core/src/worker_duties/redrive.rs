//! Executes a redrive in a worker. Each round examines dead letters, saves the progress, enqueues the messages, and
//! removes finished dead letters.
//!
//! No message runs twice, because the store accepts it only if its key is unchanged since it was examined. The
//! progress is saved before that, so each dead letter is counted once, at whatever point a process dies. A
//! dead letter is removed only when its run has an outcome, or when a duplicate of it is in the store's queue.
//!
//! Invariant: A redriven dead letter runs once, even if the redrive is interrupted.
//! Tested by `interrupted_redrive_runs_each_dead_letter_once`.

mod events;
mod log;
mod runs;

use std::collections::BTreeMap;
use std::time::Duration;

use self::events::Enqueued;
use self::log::LogWriter;
use self::runs::{Runs, Snoozed, is_snoozing};
use crate::claim::{Fence, Phase, Record};
use crate::error::StoreError;
use crate::flow::Flow;
use crate::operator::Operator;
use crate::operator::markers::Marker;
use crate::operator::queues::holder_wakes::HeldOrders;
use crate::operator::redrive::candidate::{Candidate, Candidates, RedriveDecision};
use crate::operator::redrive::progress::{MAX_IN_FLIGHT, Progress, RunOutcome};
use crate::operator::redrive::split::Split;
use crate::operator::redrive::{DONE, HALTED, Plan, STOPPED, delta_decode, plan_key, short_id};
use crate::policy::Backoff;
use crate::queue_format::{accept_redriven, entry_id};
use crate::store::lease_holder::LeaseHolder;
use crate::store::queue::{
    self, AcceptAnswer, History, MAX_BYTES, NoteRequest, QueueName, Shard, Take, Taken,
};
use crate::store::step_value::is_old_doubt;
use crate::store::system_tables::{encoding_error, find, redrive_queue};

/// The lease on a queue's redrives. If their worker dies, another worker takes over after this time.
const LEASE: Duration = Duration::from_secs(6);
/// The pause between rounds. It grows while they only wait for outcomes.
const PAUSE: Backoff = Backoff::doubling(Duration::from_millis(20), Duration::from_millis(200));
/// A slow store makes for long rounds. The rate limit allows the runs of the last round's duration, up to this time.
const MAX_CREDIT: Duration = Duration::from_secs(5);
/// How long a redrive with nothing left to start waits for outcomes, before each check for a later redrive.
const GIVE_WAY_AFTER: Duration = Duration::from_secs(10);
/// The number of finished redrives that are retained for each queue.
const HISTORY_LEN: u64 = 10;

/// Acquires or renews the lease on the queue of `plans`, and returns the shards that `holder` has.
async fn hold(plans: &QueueName, holder: &LeaseHolder) -> Result<Vec<Shard>, StoreError> {
    let held = holder.hold(vec![(plans.clone(), LEASE)]).await?;
    Ok(held.iter().flat_map(|holding| &holding.leases).map(|lease| lease.shard).collect())
}

/// Renews that lease until it is dropped or the store fails.
async fn keep_holding(operator: &Operator, plans: &QueueName, holder: &LeaseHolder) -> StoreError {
    loop {
        operator.store.clock.sleep(LEASE / 4).await;
        if let Err(error) = hold(plans, holder).await {
            return error;
        }
    }
}

/// Executes the redrives of the worker's queue, one after another. Returns when none is left for this `holder`.
pub(crate) async fn execute_redrives(
    operator: &Operator,
    flow: &Flow,
    holder: &LeaseHolder,
    in_order: bool,
) -> Result<(), StoreError> {
    let queue = &flow.queue;
    let plans = redrive_queue(&flow.queue);
    loop {
        let shards = hold(&plans, holder).await?;
        let take = Take { queue: plans.clone(), shards, skip: Vec::new(), limit: 1, bytes: MAX_BYTES };
        let Some(taken) = operator.call(operator.queue()?.take(take)).await?.entries.pop() else {
            return release_redrives(operator, queue, holder).await;
        };
        let Some((reason, counts)) = execute(operator, &plans, &taken, flow, holder, in_order).await? else {
            return Ok(());
        };
        tracing::info!(
            redrive = short_id(taken.id),
            queue = queue.as_str(),
            reason,
            counts,
            "a redrive has ended"
        );
        let history = History { last_error: counts, ..History::default() };
        let verdict = queue::Verdict::Bury { reason: reason.to_owned(), history };
        if operator.call(operator.queue()?.finish(&plans, vec![(taken.place, verdict)])).await? == [true] {
            operator.call(operator.store.forget(&plan_key(taken.id)?)).await?;
            operator.store.trim(plans.clone(), HISTORY_LEN).await?;
        }
    }
}

/// Releases the redrives of `queue` to the next worker.
pub(crate) async fn release_redrives(
    operator: &Operator,
    queue: &QueueName,
    holder: &LeaseHolder,
) -> Result<(), StoreError> {
    let store = operator.queue()?;
    let plans = redrive_queue(queue);
    holder.release_with(|| operator.call(store.release(holder.token, &plans, None))).await
}

/// Executes one redrive, and returns why it ended and its counts. Returns `None` if another worker has taken it
/// over.
async fn execute(
    operator: &Operator,
    plans: &QueueName,
    taken: &Taken,
    flow: &Flow,
    holder: &LeaseHolder,
    in_order: bool,
) -> Result<Option<(&'static str, Option<String>)>, StoreError> {
    let note_state =
        operator.call(operator.queue()?.note(taken.id, NoteRequest::Read)).await?.unwrap_or_default();
    let read = serde_json::from_slice::<Plan>(&taken.body).ok().zip(Progress::read(&note_state.note));
    let Some((queue, (plan, progress))) = read.and_then(|read| Some((read.0.queue()?, read))) else {
        tracing::error!(
            redrive = short_id(taken.id),
            "a redrive can't be read; its dead letters are left in place"
        );
        return Ok(Some((STOPPED, None)));
    };
    let numbers: Vec<_> = plan.all_numbers().collect();
    let held = tokio::select! {
        biased;
        held = HeldOrders::read(operator, &queue, numbers.len()) => held,
        error = keep_holding(operator, plans, holder) => return Err(error),
    };
    let [candidates, without_id] = [&plan.numbers, &plan.without_id].map(|deltas| {
        Candidates::new(operator, &queue, delta_decode(deltas).collect(), &plan.options, Some(flow))
    });
    let mut run = Execution {
        operator,
        flow,
        log: LogWriter::new(short_id(taken.id), plan.at, plan.actor.clone()),
        queue,
        plan,
        numbers,
        candidates,
        without_id,
        in_order,
        marker: None,
        progress,
        runs: BTreeMap::new(),
        to_accept: Vec::new(),
        next_at: Duration::ZERO,
        held,
        orders: BTreeMap::new(),
    };
    run.resume().await?;
    let mut is_stopped = note_state.cancel;
    let mut saved_note = None;
    let mut renewed_at = None;
    let mut give_way_at = None;
    let mut pause = PAUSE.initial;
    let mut last_round_at = operator.store.clock.monotonic();
    loop {
        let now = operator.store.clock.monotonic();
        let last_round = now.saturating_sub(std::mem::replace(&mut last_round_at, now));
        let next = run.progress.next;
        run.count_outcomes().await?;
        // Nothing is enqueued during a pause, so that the redrive can still be stopped without any effect.
        if !is_stopped && !flow.pause.by_operator() {
            run.examine_next(now, last_round).await?;
        }
        // Check the lease just before saving, so that a worker that has lost the redrive does not overwrite newer
        // progress.
        if renewed_at.is_none_or(|at| operator.store.clock.monotonic() > at + LEASE / 4) {
            renewed_at = Some(operator.store.clock.monotonic());
            if !hold(plans, holder).await?.contains(&taken.place.shard) {
                return Ok(None);
            }
        }
        let note = run.progress.note().ok_or_else(encoding_error)?;
        let note_request = if saved_note.replace(note.clone()).as_ref() == Some(&note) {
            NoteRequest::Read
        } else {
            NoteRequest::Write(note)
        };
        let Some(note_state) = operator.call(operator.queue()?.note(taken.id, note_request)).await? else {
            return Ok(None);
        };
        run.accept().await?;
        run.remove_ended().await?;
        if run.log.is_due(now) {
            run.log.flush(operator).await;
        }

        let counts = run.progress.counts(run.numbers.len());
        let has_started_all = counts.left == 0 || run.progress.is_halted;
        let mut waits_for_outcomes = !run.progress.open.is_empty();
        if has_started_all && waits_for_outcomes && *give_way_at.get_or_insert(now + GIVE_WAY_AFTER) <= now {
            give_way_at = None;
            let all_counts = operator.store.all_counts().await?;
            let has_successor = find(&all_counts, plans).is_some_and(|queue| queue.waiting > 1);
            waits_for_outcomes = !has_successor;
        }
        let reason = match waits_for_outcomes {
            false if counts.left == 0 => DONE,
            false if run.progress.is_halted => HALTED,
            _ if is_stopped => STOPPED,
            _ => {
                is_stopped = note_state.cancel;
                pause = if run.progress.next > next { PAUSE.initial } else { PAUSE.after(pause) };
                operator.store.clock.sleep(pause).await;
                continue;
            }
        };
        // Messages still in flight are in their queue, and become new dead letters if they fail.
        run.progress.ended = run.progress.open.clone();
        run.remove_ended().await?;
        run.log.flush(operator).await;
        return Ok(Some((reason, serde_json::to_string(&counts).ok())));
    }
}

/// The state of a running redrive. Dead letters are identified by their index in `numbers`. One is "open" from the
/// decision to redrive it until its run has an outcome.
struct Execution<'a> {
    operator: &'a Operator,
    flow: &'a Flow,
    queue: QueueName,
    plan: Plan,
    log: LogWriter,
    /// Whether the messages of one key run one at a time.
    in_order: bool,
    /// The row numbers of the plan's dead letters.
    numbers: Vec<u64>,
    /// One reader for each of the plan's lists, because a reader only moves forward.
    candidates: Candidates<'a>,
    without_id: Candidates<'a>,
    /// The marker of the single dead letter that is assigned an ID.
    marker: Option<Marker>,
    progress: Progress,
    /// The runs of the open dead letters that the store has accepted.
    runs: BTreeMap<u32, Runs>,
    /// The open dead letters that the store has yet to accept, each with the generation in which it failed.
    to_accept: Vec<(u32, Candidate, Option<Fence>)>,
    /// The time at which the rate limit allows the next run.
    next_at: Duration,
    held: HeldOrders,
    /// The order hash of the key that each examined dead letter holds.
    orders: BTreeMap<u32, u64>,
}

impl Execution<'_> {
    async fn dead_letter(&mut self, index: u32) -> Result<Option<Candidate>, StoreError> {
        let Some(&number) = self.numbers.get(index as usize) else { return Ok(None) };
        let dead_letter = match (index as usize).checked_sub(self.plan.numbers.len()) {
            None => self.candidates.read(number).await?,
            Some(index) if index < self.plan.without_id.len() => self.without_id.read(number).await?,
            Some(_) => self.candidates.only(number).read(number).await?,
        };
        self.marker = dead_letter.as_ref().and_then(Candidate::marker);
        let own_key = dead_letter.as_ref().and_then(|dead_letter| dead_letter.stored.key());
        let order = own_key.and_then(|key| self.held.get(entry_id(&key)));
        self.orders.extend(order.map(|order| (index, order)));
        Ok(dead_letter)
    }

    /// Resumes from the saved progress.
    async fn resume(&mut self) -> Result<(), StoreError> {
        self.remove_ended().await?;
        for index in std::mem::take(&mut self.progress.open) {
            let Some(mut dead_letter) = self.dead_letter(index).await? else {
                self.progress.gone += 1;
                continue;
            };
            self.progress.open.push(index);
            let record = self.operator.records(vec![&dead_letter.key]).await?.pop().flatten();
            match dead_letter.examine(self.operator, Some(self.flow), record.as_ref()).await? {
                RedriveDecision::Run(failed_in) if index >= self.progress.accepted => {
                    self.to_accept.push((index, dead_letter, failed_in));
                }
                // The message may not be in the queue, and this worker's ID settings may differ from its predecessor's.
                _ if index >= self.progress.accepted
                    && (dead_letter.lacks_key(record.as_ref())
                        || record.as_ref().is_some_and(is_open_without_entry)) =>
                {
                    self.refuse(index)
                }
                _ => drop(self.runs.insert(index, Runs::new(dead_letter.parts()))),
            }
        }
        Ok(())
    }

    /// Reads the records of the open dead letters, and counts those that have an outcome.
    async fn count_outcomes(&mut self) -> Result<(), StoreError> {
        let operator = self.operator;
        let mut open = Vec::new();
        for (&index, runs) in &self.runs {
            let share = MAX_IN_FLIGHT.div_ceil(self.runs.len());
            open.extend(runs.keys.iter().take(share).map(|key| (index, key.clone())));
        }
        let records = operator.records(open.iter().map(|(_, key)| key).collect()).await?;
        for runs in self.runs.values_mut() {
            runs.is_snoozing = false;
        }
        for ((index, key), record) in open.into_iter().zip(records) {
            if let Some(runs) = self.runs.get_mut(&index) {
                runs.is_snoozing |= record.as_ref().is_some_and(is_snoozing);
            }
            let outcome = match record {
                Some(Record { phase: Phase::Completed(_), .. }) => RunOutcome::Done,
                Some(Record { phase: Phase::Failed(failed), .. }) if is_old_doubt(&failed.reason) => {
                    RunOutcome::InDoubt
                }
                Some(Record { phase: Phase::Failed(_), .. }) => RunOutcome::Failed,
                Some(record) if record.is_accepted() => continue,
                // If the entry still exists, a duplicate from the broker has touched the key. Otherwise the handler
                // ignored the message.
                _ if operator
                    .call(operator.queue()?.note(entry_id(&key), NoteRequest::Read))
                    .await?
                    .is_some() =>
                {
                    continue;
                }
                _ => RunOutcome::Done,
            };
            if let Some(runs) = self.runs.get_mut(&index) {
                runs.keys.retain(|other| *other != key);
                runs.outcome = runs.outcome.max(outcome);
            }
        }
        for (&index, runs) in self.runs.iter().filter(|(_, runs)| runs.keys.is_empty()) {
            self.progress.record_outcome(runs.outcome, &self.plan.options);
            self.progress.close(index);
        }
        self.runs.retain(|_, runs| !runs.keys.is_empty());
        Ok(())
    }

    /// Stops waiting for snoozing messages, if their slots are needed. They stay in their queue and count as in flight,
    /// and become new dead letters if they fail.
    fn free_snoozed_slots(&mut self) {
        let has_more = !self.progress.is_halted && (self.progress.next as usize) < self.numbers.len();
        if has_more && self.progress.open.len() >= MAX_IN_FLIGHT && self.progress.may_close_snoozing() {
            for index in Snoozed::new(&self.runs, self.in_order).into_dispensable() {
                self.runs.remove(&index);
                self.progress.close(index);
            }
        }
    }

    /// Examines as many dead letters as may run now.
    async fn examine_next(&mut self, now: Duration, last_round: Duration) -> Result<(), StoreError> {
        self.free_snoozed_slots();
        let snoozing = Snoozed::new(&self.runs, self.in_order).count();
        let first = self.progress.next;
        let mut bytes = 0;
        self.next_at = self.next_at.max(now.saturating_sub(last_round.clamp(PAUSE.max, MAX_CREDIT)));
        loop {
            let (capacity, rate) = self.progress.allowed(&self.plan.options, snoozing);
            let run_interval = Duration::from_secs(1) / rate.max(1);
            let mut batch = Vec::new();
            let from = self.progress.next;
            let mut due = self.next_at;
            while batch.len() < capacity
                && due <= now
                && bytes < MAX_BYTES
                && ((self.progress.next - first) as usize) < MAX_IN_FLIGHT
                && (self.progress.next as usize) < self.numbers.len()
            {
                let index = self.progress.next;
                self.progress.next += 1;
                match self.dead_letter(index).await? {
                    Some(dead_letter) => {
                        (bytes, due) = (bytes + dead_letter.size(), due + run_interval);
                        batch.push((index, dead_letter));
                    }
                    None => self.progress.gone += 1,
                }
            }
            if self.progress.next == from {
                return Ok(());
            }
            self.drop_removed(&mut batch).await?;
            let records = self
                .operator
                .records(batch.iter().map(|(_, dead_letter)| &dead_letter.key).collect())
                .await?;
            for ((index, mut dead_letter), record) in batch.into_iter().zip(records) {
                match dead_letter.examine(self.operator, Some(self.flow), record.as_ref()).await? {
                    RedriveDecision::Run(_) if dead_letter.is_excluded => self.progress.refused += 1,
                    RedriveDecision::Run(failed_in) => {
                        self.next_at += run_interval;
                        self.progress.open.push(index);
                        self.to_accept.push((index, dead_letter, failed_in));
                    }
                    RedriveDecision::AlreadyCompleted => self.end_without_run(index),
                    RedriveDecision::IdReused | RedriveDecision::Refused => self.progress.refused += 1,
                }
            }
        }
    }

    /// Counts as gone the dead letters of `batch` that were removed after they had been read ahead, which can be hours
    /// ago. An operator who archives one is told that it does not run, and its key has moved on.
    async fn drop_removed(&mut self, batch: &mut Vec<(u32, Candidate)>) -> Result<(), StoreError> {
        let number_of = |index: u32| self.numbers.get(index as usize).copied();
        let mut numbers: Vec<_> = batch.iter().filter_map(|(index, _)| number_of(*index)).collect();
        numbers.sort_unstable();
        let removed = self.operator.removed_rows(&self.queue, &numbers).await?;
        let is_removed = |index: u32| number_of(index).is_some_and(|number| removed.contains(&number));
        for _ in batch.extract_if(.., |(index, _)| is_removed(*index)) {
            self.progress.gone += 1;
        }
        Ok(())
    }

    /// Enqueues the messages in `to_accept`.
    async fn accept(&mut self) -> Result<(), StoreError> {
        let open = std::mem::take(&mut self.to_accept);
        self.operator.store_successors(open.iter().map(|(_, dead_letter, _)| dead_letter).collect()).await?;
        for batch in
            open.chunk_by(|(_, first, _), (_, next, _)| first.split.is_none() && next.split.is_none())
        {
            match batch {
                [(index, Candidate { split: Some(split), .. }, _)] => {
                    self.accept_events(*index, split).await?
                }
                _ => self.accept_messages(batch).await?,
            }
            self.operator
                .store
                .local_state()
                .iter()
                .for_each(|local| local.arrivals(&self.queue).notify_one());
        }
        if let Some(marker) = self.marker.take().filter(|_| self.progress.refused == 0) {
            self.operator.run_with_marker(marker, async { Ok(()) }).await?;
        }
        self.progress.accepted = self.progress.next;
        Ok(())
    }

    async fn accept_messages(&mut self, batch: &[(u32, Candidate, Option<Fence>)]) -> Result<(), StoreError> {
        let mut requests = Vec::new();
        for (_, dead_letter, failed_in) in batch {
            requests.push(dead_letter.request(&self.queue, *failed_in, self.in_order)?);
        }
        let responses = accept_redriven(&self.operator.store, requests).await?;
        if responses.len() != batch.len() {
            return Err(crate::store::missing_response());
        }
        for ((index, dead_letter, _), response) in batch.iter().zip(responses) {
            match response {
                Some(AcceptAnswer::Accepted(_)) => self.record_enqueued(*index, dead_letter),
                Some(AcceptAnswer::Known(record)) if dead_letter.must_pass_duplicate(&record) => {
                    self.operator.pass_duplicate(dead_letter, &self.queue, self.in_order).await?;
                    self.record_enqueued(*index, dead_letter);
                }
                Some(AcceptAnswer::Known(record))
                    if dead_letter.decide(Some(&record)) == RedriveDecision::AlreadyCompleted =>
                {
                    self.end_without_run(*index);
                }
                _ => self.refuse(*index),
            }
        }
        Ok(())
    }

    async fn accept_events(&mut self, index: u32, split: &Split) -> Result<(), StoreError> {
        match events::enqueue(split, self.operator, &self.queue, self.in_order).await? {
            Some(Enqueued { accepted, refused }) if !accepted.is_empty() || !refused.is_empty() => {
                for event in &accepted {
                    self.next_at += Duration::from_secs(1) / self.plan.options.rate.max(1);
                    self.log.push(event.log_entry(), self.operator.store.clock.monotonic());
                }
                let outcome = if refused.is_empty() { RunOutcome::Done } else { RunOutcome::Failed };
                self.runs.insert(index, Runs { outcome, ..Runs::new(accepted) });
                return Ok(());
            }
            Some(_) => self.end_without_run(index),
            None => self.refuse(index),
        }
        // Nothing runs, so the rate limit is refunded.
        let (_, rate) = self.progress.allowed(&self.plan.options, 0);
        self.next_at = self.next_at.saturating_sub(Duration::from_secs(1) / rate.max(1));
        Ok(())
    }

    fn record_enqueued(&mut self, index: u32, dead_letter: &Candidate) {
        self.runs.insert(index, Runs::new([dead_letter]));
        self.log.push(dead_letter.log_entry(), self.operator.store.clock.monotonic());
    }

    fn end_without_run(&mut self, index: u32) {
        self.progress.close(index);
        self.progress.answered += 1;
    }

    /// Counts a dead letter as refused, because its key has changed since it was examined.
    fn refuse(&mut self, index: u32) {
        self.progress.open.retain(|open| *open != index);
        self.progress.refused += 1;
    }

    async fn remove_ended(&mut self) -> Result<(), StoreError> {
        let numbers =
            self.progress.ended.iter().filter_map(|index| self.numbers.get(*index as usize).copied());
        let numbers: Vec<_> = numbers.collect();
        self.operator.store.remove_rows(&self.queue, &numbers).await?;
        let orders = self.progress.ended.drain(..).filter_map(|index| self.orders.remove(&index)).collect();
        self.operator.wake_held_keys(&self.queue, orders).await;
        Ok(())
    }
}

/// Returns whether a key is open without a queue entry, as during the retries of another delivery. The dead letter
/// must then stay, because this redrive will produce no outcome.
fn is_open_without_entry(record: &Record) -> bool {
    !record.is_accepted() && !matches!(record.phase, Phase::Completed(_) | Phase::Failed(_))
}
