//! Shows the steps of a message, and removes those that an operator's action makes obsolete.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use serde::Serialize;

use super::expire::describe_age;
use super::search::{Matches, Query, Reader};
use super::waiting_ids::refusal_to_forget;
use super::{Actor, DeadLetterInfo, DeadLetterKind, Decided, Decision, Filter, Operator, Result, join_calls};
use crate::claim::{Fence, Phase, Record};
use crate::clock::Timestamp;
use crate::error::{StoreError, StoreErrorKind};
use crate::handler::STEP_KEY_LEN;
use crate::message::id::{DedupKey, Scope};
use crate::process_state::step_sweep::{Removals, last_fence};
use crate::queue_format::FOREIGN;
use crate::store::queue::{Listed, QueueName};
use crate::store::reruns::LostRerun;
use crate::store::step_value::StepState;
use crate::store::steps::StoredStep;
use crate::store::timed::TimedStore;
use crate::store::{DedupStore, State};

/// The number of keys whose dead letters are looked up together.
const BATCH_SIZE: usize = 1024;
/// The number of steps that a prompt names in one sentence.
const MAX_NAMES: usize = 10;
/// The highest fencing token that every store can represent.
const ANY_FENCE: Fence = Fence::new(i64::MAX.cast_unsigned());

pub(super) type WarningReporter = Arc<dyn Fn(&str) + Send + Sync>;

/// For the `einmal` command and the admin page: calls `report` with each warning that `force` or `forget` logs.
#[must_use]
pub fn with_warnings(mut operator: Operator, report: impl Fn(&str) + Send + Sync + 'static) -> Operator {
    operator.warning_reporter = Some(Arc::new(report));
    operator
}

/// For the `einmal` command and the admin page: returns whether the store can record a request for a rerun.
#[must_use]
pub fn supports_reruns(operator: &Operator) -> bool {
    operator.store.supports_reruns()
}

/// For the `einmal` command and the admin page: like [`Operator::decide`], but also returns whether it has stored a
/// request for a rerun before it applied the decision. [`Decided::Absent`] does not tell.
///
/// # Errors
/// When the store fails.
pub async fn decide_with_rerun(
    operator: &Operator,
    key: &DedupKey,
    decision: Decision,
    actor: &Actor,
) -> Result<(Decided, bool)> {
    // A refused decision must not reset any step.
    let refusal = if decision == Decision::Forget { refusal_to_forget(operator, key).await? } else { None };
    let (steps_up_to, is_requested) = match decision {
        Decision::Forget | Decision::Force(_) if refusal.is_none() => {
            operator.prepare_rerun(key, decision).await?
        }
        _ => (None, false),
    };
    Ok((operator.apply_decision(key, decision, actor, refusal, steps_up_to).await?, is_requested))
}

/// A recorded step of a message. Its result is left out, because that is as private as a payload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct StepInfo {
    /// The name that the handler gave it.
    pub name: String,
    /// Its state, or `None` if it is damaged or a newer version has written it.
    pub state: Option<StepState>,
    /// When it reached that state, by the store's clock.
    pub at: Timestamp,
    /// Its [idempotency key](crate::Step::key), by which a provider can find its call.
    pub key: String,
    /// Since when a call with that key has been [in doubt](crate::Steps::run), by the store's clock.
    pub in_doubt_since: Option<Timestamp>,
}

impl StepInfo {
    /// Returns whether the step has not finished, and may have had its effect.
    #[must_use]
    pub fn has_unknown_effect(&self) -> bool {
        self.state == Some(StepState::Started) || self.in_doubt_since.is_some()
    }

    /// Describes the state in a few words.
    #[must_use]
    pub const fn label(&self) -> &'static str {
        match self.state {
            Some(StepState::Started) => "started, effect unknown",
            Some(StepState::Failed) if self.in_doubt_since.is_some() => "in doubt, effect unknown",
            Some(StepState::Failed) => "failed without an effect",
            Some(StepState::Done) => "done",
            Some(StepState::DoneWithoutResult) => "done, result not stored",
            None => "unreadable",
        }
    }
}

impl Decision {
    /// Says which `steps` of a message in this `state` will run again, for a confirmation prompt. Returns `None` if
    /// there is nothing to say.
    #[must_use]
    pub fn effect_on_steps(self, state: Option<State>, steps: &[StepInfo]) -> Option<String> {
        if !matches!(self, Self::Forget | Self::Force(_)) {
            return None;
        }
        let finished = match self == Self::Forget || state == Some(State::Completed) {
            true => "These finished steps will run again",
            false => "These finished steps will not run again",
        };
        name_steps(steps, finished, "These steps may already have had their effect, and will run again")
    }
}

fn name_steps(steps: &[StepInfo], finished: &str, started: &str) -> Option<String> {
    let sentence = |start: &str, matches: fn(&StepInfo) -> bool| {
        let matching = steps.iter().filter(|step| matches(step));
        let mut names: Vec<_> = matching.map(|step| format!("\"{}\"", step.name)).collect();
        if let more @ 1.. = names.len().saturating_sub(MAX_NAMES) {
            names.truncate(MAX_NAMES);
            names.push(format!("and {more} more"));
        }
        (!names.is_empty()).then(|| format!("{start}: {}.", names.join(", ")))
    };
    let sentences = [
        sentence(finished, |step| !matches!(step.state, Some(StepState::Started | StepState::Failed))),
        sentence(started, StepInfo::has_unknown_effect),
    ];
    sentences.into_iter().flatten().reduce(|first, second| format!("{first} {second}"))
}

impl Operator {
    /// Returns the recorded steps of `key`, oldest first. If they are damaged, it returns one step named `?`.
    ///
    /// # Errors
    /// When the store fails.
    pub async fn steps(&self, key: &DedupKey) -> Result<Vec<StepInfo>> {
        let Some(mut steps) = unless_damaged(self.store.steps_of(key).await)? else {
            let name = "?".to_owned();
            return Ok(vec![StepInfo {
                name,
                state: None,
                at: self.now(),
                key: String::new(),
                in_doubt_since: None,
            }]);
        };
        steps.sort_by_key(|step| (step.fence, step.revision));
        let describe = |step: StoredStep| StepInfo {
            state: step.state(),
            key: key.downstream_key(&step.name, STEP_KEY_LEN).unwrap_or_default(),
            in_doubt_since: step.doubt().map(|doubt| doubt.since),
            at: step.at,
            name: step.name,
        };
        Ok(steps.into_iter().map(describe).collect())
    }

    /// Returns whether `key` has an interrupted step that only `force` lets run again.
    pub(super) async fn has_unknown_effect(&self, key: &DedupKey) -> Result<bool, StoreError> {
        let steps = unless_damaged(self.store.steps_of(key).await)?;
        Ok(steps.iter().flatten().any(StoredStep::needs_operator))
    }

    /// For the prompt that cancels a job: names the steps that have run, if any.
    #[doc(hidden)]
    pub async fn steps_before_cancel(&self, key: Option<&DedupKey>) -> Result<Option<String>> {
        let Some(key) = key else { return Ok(None) };
        Ok(name_steps(
            &self.steps(key).await?,
            "These steps have finished, and are not undone",
            "These steps may already have had their effect",
        ))
    }

    /// Returns whether the request was stored.
    async fn request_rerun(&self, key: &DedupKey, until: Option<Timestamp>) -> Result<bool, StoreError> {
        let mut is_stored = self.store.supports_reruns();
        for lost in self.store.request_rerun(key, until).await? {
            is_stored &= !matches!(lost, LostRerun::Refused(_));
            let warning = match lost {
                LostRerun::Refused(error) => format!(
                    "If this message has a transactional step, the step will skip its writes, because the store did \
                     not record this request ({error}). In that case, fix the store, force the message after it has \
                     completed, and deliver it again."
                ),
                LostRerun::Dropped(age) => format!(
                    "The store remembers only 10,000 force and forget requests, and has dropped one that was made {} \
                     ago; `einmal audit` may still have its ID. If that message has a transactional step and has not \
                     run since, the step will skip its writes; force the message after it has completed, and deliver \
                     it again. Let the messages of earlier requests run before you make more.",
                    describe_age(age)
                ),
            };
            tracing::warn!(requested = %key, "{warning}");
            if let Some(report) = &self.warning_reporter {
                report(&warning);
            }
        }
        Ok(is_stored)
    }

    /// For the `einmal` command: precedes `force` and `forget`. Lets all steps of a completed message run again, and
    /// otherwise returns the argument for [`reset_steps`](Self::reset_steps).
    #[doc(hidden)]
    pub async fn prepare_step_reset(&self, key: &DedupKey, decision: Decision) -> Result<Option<Fence>> {
        Ok(self.prepare_rerun(key, decision).await?.0)
    }

    /// Like [`prepare_step_reset`](Self::prepare_step_reset), but also returns whether a request was stored.
    async fn prepare_rerun(&self, key: &DedupKey, decision: Decision) -> Result<(Option<Fence>, bool)> {
        let steps = unless_damaged(self.store.steps_of(key).await)?;
        let up_to = steps.as_deref().map_or(Some(ANY_FENCE), last_fence);
        let record = unless_damaged(self.call(self.store.get(key)).await)?.flatten();
        // A run that is in progress has sent nothing yet, and its `force` may be refused.
        let is_running = matches!(record, Some(Record { phase: Phase::InProgress { .. }, .. }));
        if matches!(decision, Decision::Force(_)) && !is_running {
            self.store.record_force(key).await?;
        }
        match record {
            Some(Record { phase: Phase::Completed(_), fence, expires_at, .. }) => {
                self.store.remove_steps_of(up_to.iter().map(|_| (key.clone(), fence)).collect()).await?;
                Ok((None, self.request_rerun(key, Some(expires_at)).await?))
            }
            // The rows of transactional steps can outlive the record.
            None if up_to.is_none() => Ok((None, self.request_rerun(key, None).await?)),
            record => Ok((up_to.map(|up_to| record.map_or(up_to, |record| record.fence)), false)),
        }
    }

    /// For the `einmal` command: follows a `force` or `forget` that was not refused. Returns whether it removed a step.
    #[doc(hidden)]
    pub async fn reset_steps(
        &self,
        key: &DedupKey,
        up_to: Option<Fence>,
        decision: Decision,
    ) -> Result<bool> {
        let Some(up_to) = up_to else { return Ok(false) };
        if decision == Decision::Forget {
            self.request_rerun(key, None).await?;
        }
        // They are read again, because a started step could finish until the decision was applied.
        let Some(mut steps) = unless_damaged(self.store.steps_of(key).await)? else {
            if decision == Decision::Forget {
                self.store.remove_steps_of(vec![(key.clone(), up_to)]).await?;
            }
            return Ok(decision == Decision::Forget);
        };
        let is_unknown = |step: &StoredStep| step.needs_operator() || step.doubt().is_some();
        steps.retain(|step| step.fence <= up_to && (decision == Decision::Forget || is_unknown(step)));
        self.remove_durably(key, &steps).await?;
        Ok(!steps.is_empty())
    }

    pub(super) async fn remove_durably(
        &self,
        key: &DedupKey,
        steps: &[StoredStep],
    ) -> Result<(), StoreError> {
        let Some(store) = self.store.steps() else { return Ok(()) };
        let calls =
            steps.iter().map(|step| self.call(store.remove_step(key, &step.name, step.fence))).collect();
        join_calls(calls).await.map(drop)
    }

    /// Removes the leftover steps of the completed IDs of `scope`.
    pub(super) async fn remove_completed_steps(&self, scope: &Scope) -> Result<(), StoreError> {
        let mut after = None;
        loop {
            let page = self.store.step_page(after).await?;
            let mut removals = Vec::new();
            for key in page.keys {
                if key.scope() == scope
                    && let Some(Record { phase: Phase::Completed(_), fence, .. }) =
                        self.call(self.store.get(&key)).await?
                {
                    removals.push((key, fence));
                }
            }
            self.store.remove_steps_of(removals).await?;
            let Some(next) = page.next else { return Ok(()) };
            after = Some(next);
        }
    }

    /// Returns whether the whole store is known to have no steps, which saves a read for each dead letter.
    pub(super) async fn has_no_steps(&self) -> bool {
        self.store.step_page(None).await.is_ok_and(|first| first.keys.is_empty() && first.next.is_none())
    }

    /// Returns the steps that may become obsolete when these dead letters of `table` are deleted.
    pub(crate) async fn steps_of_rows(
        &self,
        table: &QueueName,
        numbers: &[u64],
    ) -> Result<Removals, StoreError> {
        if self.has_no_steps().await {
            return Ok(Vec::new());
        }
        let mut rows = self.rows_by_number(table, numbers.to_vec());
        let mut calls = Vec::new();
        for &number in numbers {
            let key = rows.seek(number).await?.and_then(|row| self.own_key(table, &row));
            calls.extend(key.map(|key| self.removal(key)));
        }
        Ok(join_calls(calls).await?.into_iter().flatten().collect())
    }

    /// The key of a conflict belongs to another message.
    fn own_key(&self, table: &QueueName, row: &Listed) -> Option<DedupKey> {
        let (DeadLetterInfo { key, kind, .. }, _) = self.decode_row(table, row);
        key.filter(|_| kind == DeadLetterKind::Operation)
    }

    async fn removal(&self, key: DedupKey) -> Result<Option<(DedupKey, Fence)>, StoreError> {
        let Some(fence) = last_fence(&self.store.steps_of(&key).await?) else { return Ok(None) };
        let record = self.call(self.store.get(&key)).await?;
        Ok(Some((key, record.map_or(fence, |record| record.fence))))
    }

    /// Removes the steps of deleted dead letters, unless their message has another one or runs again.
    pub(crate) async fn remove_discarded_steps(&self, removals: Removals) -> Result<(), StoreError> {
        for batch in removals.chunks(BATCH_SIZE) {
            let unused = without_dead_letters(self.store.clone(), batch.to_vec()).await?;
            self.store.remove_steps_unless_reopened(unused).await?;
        }
        Ok(())
    }
}

/// `forget` must work on damaged records and steps, because it is the way to remove them.
pub(super) fn unless_damaged<T>(read: Result<T, StoreError>) -> Result<Option<T>, StoreError> {
    match read {
        Err(error) if error.kind() == StoreErrorKind::Undecodable => Ok(None),
        read => read.map(Some),
    }
}

/// Lets the sweep of `store` find out which messages have a dead letter.
pub(crate) fn assist_sweep(store: &dyn DedupStore) {
    if let Some(local) = store.local_state() {
        local.set_dead_letter_filter(without_dead_letters);
    }
}

fn without_dead_letters(
    store: TimedStore,
    mut removals: Removals,
) -> BoxFuture<'static, Result<Removals, StoreError>> {
    Box::pin(async move {
        let operator = Operator::from_timed(store);
        // The second search of the queues finds a dead letter that was restored from the archive in between.
        for archived in [false, true, false] {
            if removals.is_empty() {
                break;
            }
            let operator = operator.snapshot();
            let mut found = BTreeSet::new();
            let ids = removals.iter().map(|(key, _)| key.id().as_str().to_owned()).collect();
            let filter = Filter { ids, archived, ..Filter::default() };
            for Matches { view, positions, .. } in operator.find_matches(&Query::new(&filter)).await? {
                let mut reader = Reader::new(&operator, &view, &positions);
                for position in positions {
                    found.extend(reader.read(position).await?.and_then(|dead_letter| dead_letter.key));
                }
            }
            // The ID of a message that the broker has dead-lettered is unknown until its redrive.
            let filter = Filter { reason: Some(FOREIGN.to_owned()), archived, ..Filter::default() };
            let foreign = operator.find_matches(&Query::new(&filter)).await?;
            let scopes: BTreeSet<&str> = foreign
                .iter()
                .flat_map(Matches::summaries)
                .map(|(_, summary)| &*summary.label.scope)
                .collect();
            removals.retain(|(key, _)| !found.contains(key) && !scopes.contains(key.scope().as_str()));
        }
        Ok(removals)
    })
}
