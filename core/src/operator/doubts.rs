//! Resolves the steps whose effect is unknown: records that one did happen, or lets old doubts call again.

use std::time::Duration;

use bytes::Bytes;
use serde::de::IgnoredAny;

use super::exclusions::Exclusions;
use super::keys::{REFUSED_CLAIMED, REFUSED_PENDING};
use super::steps::unless_damaged;
use super::waiting_ids::retention_of_force;
use super::{
    Actor, DeadLetterInfo, DeadLetterKind, Decided, Operator, Preview, Redrivability, RedriveOptions, Result,
    Selection, join_calls,
};
use crate::claim::{Claim, ForceAnswer, Phase, Record, SettleAnswer, Stage, Transition};
use crate::clock::Timestamp;
use crate::error::StoreError;
use crate::message::id::DedupKey;
use crate::store::DedupStoreExt;
use crate::store::step_value::{RECORDS_CALLS, StepState, StepValue};
use crate::store::steps::{StepWrite, StoredStep};

const ACTION: &str = "complete-step";
/// The revision of an operator's result. A worker's revisions are lower or higher.
const BY_OPERATOR: u32 = RECORDS_CALLS;
/// The number of dead letters whose steps are read together.
const BATCH_SIZE: usize = 512;
/// The shortest time for which a dead letter's ID waits for its redrive.
const MIN_RETENTION: Duration = Duration::from_hours(24);
/// How long no worker can claim a key between two changes. Every policy honours a delay of this length.
const HOLD: Duration = Duration::from_secs(300);

/// For the `einmal` command: stores `result` as the JSON of the step `name`, whose effect was unknown. Later attempts
/// skip the step. A dead letter must still be redriven.
///
/// # Errors
/// When the store fails. Repeat the call then.
pub async fn complete_step(
    operator: &Operator,
    key: &DedupKey,
    name: &str,
    result: &str,
    actor: &Actor,
) -> Result<Decided> {
    if serde_json::from_str::<IgnoredAny>(result).is_err() {
        return Ok(Decided::Refused("the result is not JSON; a string needs its double quotes"));
    }
    if let Err(refusal) = open_step(&operator.store.steps_of(key).await?, name) {
        return Ok(refusal);
    }
    operator.record(actor, ACTION, format!("the step {name:?} did happen"), Some(key)).await?;
    let decided = operator.store_result(key, name, Bytes::copy_from_slice(result.as_bytes())).await?;
    if let Decided::Refused(why) = decided {
        operator.record(actor, ACTION, format!("refused: {why}"), Some(key)).await?;
    }
    Ok(decided)
}

/// Returns the value of the step `name`, if an operator may supply its result.
fn open_step(steps: &[StoredStep], name: &str) -> Result<StepValue, Decided> {
    let step = steps.iter().find(|step| step.name == name);
    let step = step.ok_or(Decided::Refused("it has no recorded step of that name"))?;
    let value = StepValue::decode(&step.value).ok_or(Decided::Refused("the step can't be read"))?;
    match value.state {
        _ if step.needs_operator() || step.doubt().is_some() => Ok(value),
        // An operator can correct a result that the handler can't decode.
        StepState::Done if step.revision == BY_OPERATOR => Ok(value),
        StepState::DoneWithoutResult => Ok(value),
        StepState::Done => Err(Decided::Refused("the step is done already")),
        StepState::Failed => Err(Decided::Refused("the step has failed without an effect")),
        StepState::Started => Err(Decided::Refused(
            "the step is transactional, and finds out by itself whether it has committed",
        )),
    }
}

/// For the `einmal` command: removes the old doubts of the dead letters that a redrive of `selection` would run, so that
/// their steps are called again.
///
/// # Errors
/// When the store fails.
pub async fn remove_old_doubts(
    operator: &Operator,
    selection: &Selection,
    options: &RedriveOptions,
    actor: &Actor,
) -> Result<()> {
    let what = format!("the steps with old doubts of {}", selection.description());
    operator.record(actor, "call-again", what, selection.key.as_ref()).await?;
    let now = operator.call(operator.store.store_time()).await?;
    for (queue, part) in &selection.parts {
        let numbers = part.numbers_of_kind(&[DeadLetterKind::Operation]);
        let mut rows = operator.rows_by_number(queue, numbers.clone());
        for batch in numbers.chunks(BATCH_SIZE) {
            let mut calls = Vec::new();
            for &number in batch {
                let Some(row) = rows.seek(number).await? else { continue };
                let (dead_letter, _) = operator.decode_row(queue, &row);
                if Exclusions::new(&dead_letter, operator.now()).apply_to(options) {
                    continue;
                }
                // Only its key and ID are needed, and a payload can be large.
                calls.push(
                    operator.remove_old_doubts_of(DeadLetterInfo { delivery: None, ..dead_letter }, now),
                );
            }
            join_calls(calls).await?;
        }
    }
    Ok(())
}

fn has_old_doubt(step: &StoredStep, now: Timestamp) -> bool {
    step.doubt().is_some_and(|doubt| doubt.is_old(now))
}

/// A dead letter that a redrive would run.
pub(super) struct PlannedRun<'a> {
    pub(super) key: &'a DedupKey,
    pub(super) has_record: bool,
    /// Whether it is older than `key_lifetime`.
    pub(super) is_old: bool,
}

impl Operator {
    async fn readable_steps(&self, key: &DedupKey) -> Result<Vec<StoredStep>, StoreError> {
        Ok(unless_damaged(self.store.steps_of(key).await)?.unwrap_or_default())
    }

    async fn remove_old_doubts_of(
        &self,
        dead_letter: DeadLetterInfo,
        now: Timestamp,
    ) -> Result<(), StoreError> {
        let Some(key) = &dead_letter.key else { return Ok(()) };
        let mut steps = self.readable_steps(key).await?;
        if steps.iter().any(StoredStep::needs_operator) {
            return Ok(());
        }
        steps.retain(|step| has_old_doubt(step, now));
        if steps.is_empty() {
            return Ok(());
        }
        let record = self.call(self.store.get(key)).await?;
        match Redrivability::new(&dead_letter, record.as_ref()) {
            Redrivability::Ready => self.remove_durably(key, &steps).await,
            _ => Ok(()),
        }
    }

    /// Moves those `runs` of `preview` that have an old doubt to `in_doubt`, and counts the old ones that have no steps.
    pub(super) async fn preview_doubts(
        &self,
        runs: &[PlannedRun<'_>],
        preview: &mut Preview,
    ) -> Result<(), StoreError> {
        if runs.is_empty() || self.has_no_steps().await {
            preview.old_keys += runs.iter().filter(|run| run.is_old).count() as u64;
            return Ok(());
        }
        let now = self.call(self.store.store_time()).await?;
        let all_steps = join_calls(runs.iter().map(|run| self.readable_steps(run.key)).collect()).await?;
        for (run, steps) in runs.iter().zip(all_steps) {
            preview.old_keys += u64::from(run.is_old && steps.is_empty());
            // A step that must not repeat parks its message even after `remove_old_doubts`.
            if steps.iter().any(|step| has_old_doubt(step, now))
                && !steps.iter().any(StoredStep::needs_operator)
            {
                *if run.has_record { &mut preview.run } else { &mut preview.run_as_new } -= 1;
                preview.in_doubt += 1;
            }
        }
        Ok(())
    }

    /// Writes the result under a claim, which a store requires. A key that has failed can be claimed only after it was
    /// forced, and a redrive accepts only a key that has not been claimed since, so such a key is forced twice.
    async fn store_result(&self, key: &DedupKey, name: &str, result: Bytes) -> Result<Decided> {
        let record = self.call(self.store.get(key)).await?;
        let now = self.call(self.store.store_time()).await?;
        let is_failed = record.as_ref().is_some_and(|record| matches!(record.phase, Phase::Failed(_)));
        let awaits_redrive = match &record {
            Some(record) if is_failed || record.is_forced() => true,
            Some(record) => !record.is_accepted() && self.has_own_dead_letter(key).await?,
            None => false,
        };
        let remaining = record.as_ref().map(|record| record.expires_at.since(now)).unwrap_or_default();
        let retention = remaining.max(MIN_RETENTION);
        if is_failed && !self.reopen(key, retention).await? {
            return Ok(REFUSED_CLAIMED);
        }
        let claimed = match record.as_ref().filter(|record| record.is_accepted() && !is_failed) {
            Some(waiting) => self.claim_for_change(key, Some(waiting)).await?,
            None => self.claim_retaining(key, retention_of_force(self, key, retention).await?).await?,
        };
        let mut claim = match claimed {
            Ok(claim) => claim,
            Err(refusal) => return Ok(refusal),
        };
        if claim.stage != Stage::Run {
            self.release_for(&mut claim, Duration::ZERO).await?;
            return Ok(REFUSED_PENDING);
        }
        let decided = self.write_result(&claim, name, result).await?;
        // Without the hold, a delivery could complete before the next call, which would make it run again.
        let hold = if awaits_redrive || record.is_none() { HOLD } else { Duration::ZERO };
        if !self.release_for(&mut claim, hold).await? {
            return Ok(decided);
        }
        if record.is_none() {
            self.call(self.store.forget(key)).await?;
        } else if awaits_redrive {
            self.reopen(key, retention).await?;
        } else if record.as_ref().is_some_and(Record::is_accepted) {
            Box::pin(self.wake_message(key, record.as_ref())).await?;
        }
        Ok(decided)
    }

    /// Forces `key` without touching its steps. Returns `false` if it is claimed.
    async fn reopen(&self, key: &DedupKey, retention: Duration) -> Result<bool> {
        let retention = retention_of_force(self, key, retention).await?;
        Ok(self.call(self.store.force(key, retention)).await? != ForceAnswer::RefusedLive)
    }

    /// Returns `false` if the claim had been lost.
    async fn release_for(&self, claim: &mut Claim, delay: Duration) -> Result<bool, StoreError> {
        claim.rules.max_delay = delay;
        let response = self.call(self.store.settle(claim, Transition::Release { delay })).await?;
        Ok(matches!(response, SettleAnswer::Applied(_)))
    }

    async fn write_result(&self, claim: &Claim, name: &str, result: Bytes) -> Result<Decided, StoreError> {
        // The step is read again, because it could finish until the key was claimed.
        let value = match open_step(&self.store.steps_of(&claim.key).await?, name) {
            Ok(value) => StepValue { state: StepState::Done, result, ..value }.encode(),
            Err(refusal) => return Ok(refusal),
        };
        let Some(store) = self.store.steps() else { return Ok(Decided::Absent) };
        let write = StepWrite { name: name.to_owned(), revision: BY_OPERATOR, value };
        Ok(self.call(store.write_step(claim, write)).await?.map_or(REFUSED_CLAIMED, |()| Decided::Done))
    }
}
