//! Inspects individual keys, and applies an operator's [`Decision`] to them.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;

use super::queues::blame_cursor;
use super::queues::locate::{NOT_RUN_YET, Sent, WaitingMessages, is_delayed};
use super::steps::decide_with_rerun;
use super::waiting_ids::retention_of_force;
use super::{
    Actor, AuditEntry, DeadLetterInfo, DeadLetterKind, Filter, Operator, Period, Redrivability, Result,
    StepInfo, StoredMessage,
};
use crate::claim::{
    Claim, ClaimAnswer, ClaimRequest, Counters, Failing, Fence, ForceAnswer, ForgetAnswer, Phase, Record,
    Rules, SettleAnswer, Stage, Token, Transition,
};
use crate::clock::Timestamp;
use crate::error::{StoreError, StoreErrorKind};
use crate::handler::adapt::PERMANENT;
use crate::message::id::{DedupKey, MessageId, Scope};
use crate::outcome::{FailReason, Failed, StoredResult};
use crate::policy::Policy;
use crate::store::queue::UNTIL_OUTCOME;
use crate::store::system_tables::queue_scope;
use crate::store::{DedupStoreExt, RecordQuery, State};

/// The maximum length of each list in a [`KeyHistory`].
const MAX_HISTORY: usize = 100;
/// The number of records that are read to learn their scopes.
const SCOPE_SAMPLE: usize = 1000;
/// A longer window would make a forced key look accepted, which blocks its redrive.
pub(super) const MAX_FORCE: Duration = Duration::from_secs(UNTIL_OUTCOME.as_secs() / 2);

pub(super) const REFUSED_CLAIMED: Decided =
    Decided::Refused("it is claimed, and its handler may be running; try again when it has finished");
pub(super) const REFUSED_PENDING: Decided =
    Decided::Refused("it has failed permanently, and its dead letter is not published yet");
const REFUSED_COMPLETED: Decided = Decided::Refused("it is completed; use force to run it again");
const REFUSED_FAILED: Decided = Decided::Refused("it is a dead letter; redrive it to run it again");
const REFUSED_CANCELLED: Decided = Decided::Refused("it was cancelled, and has no dead letter");
const REFUSED_OUTGOING: Decided =
    Decided::Refused("it is an outbox message; use `einmal queue run-now` or `einmal queue dead-letter`");

/// The state of a key. All times are by the store's clock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Key {
    /// The scope and message ID.
    #[serde(flatten)]
    pub key: DedupKey,
    /// A summary of the state.
    pub state: State,
    /// The time at which the record was read.
    pub now: Timestamp,
    /// The [process](super::Report::process) that holds the claim.
    pub owner: Option<String>,
    /// When the claim expires unless it is renewed.
    pub lease_until: Option<Timestamp>,
    /// The earliest time at which the message may run again.
    pub not_before: Option<Timestamp>,
    /// The code of the reason why the message failed permanently.
    pub reason: Option<&'static str>,
    /// The details of that reason.
    pub detail: Option<String>,
    /// The size of the stored result.
    pub result_bytes: Option<u64>,
    /// The attempts, failures and crashes in the current generation. A new generation begins when a key is used
    /// afresh or is forced to run again.
    #[serde(flatten)]
    pub counters: Counters,
    /// The generation, as text, because it can exceed the range of JSON numbers.
    pub generation: String,
    /// When the generation began.
    pub first_at: Timestamp,
    /// When the message was completed or dead-lettered.
    pub ended_at: Option<Timestamp>,
    /// When the record expires. It is `None` while the message waits in one of the store's queues.
    pub expires_at: Option<Timestamp>,
}

impl Key {
    fn from_record(key: DedupKey, record: &Record, now: Timestamp) -> Self {
        let phase = &record.phase;
        let claim = if let Phase::InProgress { token, lease_until, .. } = phase {
            Some((token, *lease_until))
        } else {
            None
        };
        let reason = match phase {
            Phase::InProgress { stage: Stage::DeadLetter(reason), .. }
            | Phase::Owed(reason)
            | Phase::Failed(Failed { reason, .. }) => Some(reason),
            _ => None,
        };
        let (ended_at, result_bytes) = match phase {
            Phase::Completed(outcome) => (
                Some(outcome.at),
                match &outcome.result {
                    StoredResult::None => None,
                    StoredResult::Kept(bytes) => Some(bytes.len() as u64),
                    StoredResult::NotKept { len } => Some(*len),
                },
            ),
            Phase::Failed(failed) => (Some(failed.at), None),
            _ => (None, None),
        };
        // A forced message that waits in the store has the longest retention, which stands for "until its outcome".
        let is_forced_to_wait = ended_at.is_none() && record.expires_at.since(now) > MAX_FORCE / 2;
        Self {
            key,
            state: State::of(record, now),
            now,
            owner: claim.map(|(token, _)| token.process()),
            lease_until: claim.map(|(_, until)| until),
            not_before: if let Phase::Released { not_before } = phase { Some(*not_before) } else { None },
            reason: reason.map(FailReason::code),
            detail: reason.and_then(FailReason::detail).map(str::to_owned),
            result_bytes,
            counters: record.counters,
            generation: record.generation.to_string(),
            first_at: record.first_at,
            ended_at,
            expires_at: (!record.is_accepted() && !is_forced_to_wait).then_some(record.expires_at),
        }
    }
}

/// Returns whether `key` has failed because its job was cancelled, which leaves no dead letter.
#[must_use]
pub fn is_cancelled(key: &Key) -> bool {
    let cancelled = FailReason::cancelled();
    key.reason == Some(cancelled.code()) && key.detail.as_deref() == cancelled.detail()
}

/// Names the state of `record` as the command and the admin page do.
fn state_label(record: &Record) -> &'static str {
    match &record.phase {
        Phase::InProgress { stage: Stage::Run, .. } => "in progress",
        Phase::InProgress { .. } | Phase::Owed(_) => "being dead-lettered",
        Phase::Released { .. } => "waiting to run",
        Phase::Completed(_) => "completed",
        Phase::Failed(failed) if failed.reason == FailReason::cancelled() => "cancelled",
        Phase::Failed(_) => "failed",
    }
}

/// One page of keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyPage {
    /// The keys, in no particular order. A page can be empty even if more pages follow.
    pub keys: Vec<Key>,
    /// The value for [`RecordQuery::after`], or `None` on the last page.
    pub next: Option<Bytes>,
}

/// Everything that the store knows about one message.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct KeyHistory {
    /// The key's state, or `None` if the message was never seen or its retention has ended.
    pub key: Option<Key>,
    /// Its dead letters in the store, including archived ones.
    pub letters: Vec<DeadLetterInfo>,
    /// The ID of its newest dead letter that a redrive would run now, as a value for [`Filter::letter`].
    pub redrivable: Option<String>,
    /// The operator actions that concerned only this message, newest first.
    pub audit: Vec<AuditEntry>,
    /// Where it waits, if it is in one of the store's queues.
    pub stored: Option<StoredMessage>,
    /// Its recorded steps, oldest first.
    pub steps: Vec<StepInfo>,
}

/// A change that an operator can make to a key. No change is made while the key has a live claim.
///
/// A decision applies to the message's next delivery, which follows immediately only if the message waits in the store.
/// If it has a dead letter, that can still be redriven afterwards.
///
/// # Examples
///
/// ```
/// use einmal::operator::{Actor, Decided, Decision, Operator};
/// use einmal::{DedupKey, MemoryStore, MessageId, Scope};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let operator = Operator::new(MemoryStore::default());
/// let key = DedupKey::new(Scope::new("billing")?, MessageId::new("invoice-4711")?);
/// let actor = Actor::new("ada", "the invoice must be sent again");
/// if let Decided::Refused(reason) = operator.decide(&key, Decision::Forget, &actor).await? {
///     eprintln!("the key was not forgotten: {reason}");
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Decision {
    /// Removes the record, so that the next delivery is a new operation. The errors that redrives and the audit log
    /// have retained of the message are removed too, and so are its steps, even if it has no record. Equal
    /// outbox messages keep their IDs, so their receivers see duplicates.
    ///
    /// It is refused while the message waits in the store, or its dead letter holds an ordering key.
    Forget,
    /// Lets the message run again if it is delivered or redriven within this time, whatever its earlier outcome. The
    /// time does not limit a message that waits in the store.
    ///
    /// Unless the message was completed, its finished steps are still skipped. An interrupted step runs again, even
    /// if it must not repeat or has long been in doubt. That also works after the record has expired. The outbox
    /// messages of the new run get new IDs, so that their receivers don't drop them.
    Force(Duration),
    /// Marks the message as failed. The next delivery does not run, and is dead-lettered with the reason `parked`.
    Fail,
    /// Ends the backoff or the expired claim, so that the next delivery runs immediately. It is refused for a message
    /// that is [held](super::QueueEntry::held_by), and for a job that is scheduled for later.
    Release,
}

impl Decision {
    /// Returns the name that appears in the audit log.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Forget => "forget",
            Self::Force(_) => "force",
            Self::Fail => "fail",
            Self::Release => "release",
        }
    }

    /// Describes the decision for the audit log. The label keeps the state from reading like the action.
    fn describe(self, previous_state: &str) -> String {
        let action = match self {
            Self::Forget => "forget the message",
            Self::Force(_) => "let the message run again",
            Self::Fail => "mark the message as failed",
            Self::Release => "end the message's wait",
        };
        format!("{action}; previous state: {previous_state}")
    }

    /// Describes the consequence, for a confirmation prompt.
    #[must_use]
    pub const fn effect(self) -> &'static str {
        match self {
            Self::Forget => "Its next delivery is a new operation, and runs even if it was completed before.",
            Self::Force(_) => "Its next delivery runs again, even if it was completed before.",
            Self::Fail => "Its next delivery does not run, and becomes a dead letter.",
            Self::Release => "Its next delivery runs without waiting.",
        }
    }
}

/// Works like [`Decision::effect`], but also for a message that is `stored` in a queue, and so needs no other delivery.
#[must_use]
pub fn describe_decision(decision: Decision, stored: Option<&StoredMessage>) -> &'static str {
    match (decision, stored.map(is_delayed)) {
        (Decision::Force(_), Some(true)) => "It still runs only when it is due.",
        (Decision::Force(_), Some(false)) => {
            "Its attempts are reset, and it runs as soon as no earlier message holds its key."
        }
        (Decision::Fail, Some(true)) => "It does not run, and becomes a dead letter when it is due.",
        (Decision::Fail, Some(false)) => "It does not run, and a worker turns it into a dead letter.",
        (Decision::Release, Some(_)) => "It skips the rest of its delay, and a worker runs it.",
        _ => decision.effect(),
    }
}

/// The result of a [`Decision`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decided {
    /// The decision was applied.
    Done,
    /// The store has no record of the key. `Forget` and `Force` still let its transactional steps write again.
    Absent,
    /// Nothing was changed, for this reason.
    Refused(&'static str),
}

impl Operator {
    /// Returns the state of `key`, or `None` if the store has no record of it.
    ///
    /// # Errors
    /// When the store fails.
    pub async fn key(&self, key: &DedupKey) -> Result<Option<Key>> {
        let record = self.call(self.store.get(key)).await?;
        let now = self.call(self.store.store_time()).await?;
        Ok(record.map(|record| Key::from_record(key.clone(), &record, now)))
    }

    /// Returns a page of keys. A query with an ID and no scope searches all scopes, page by page.
    ///
    /// # Errors
    /// When the store fails or does not support listing, or the cursor is invalid.
    pub async fn keys(&self, query: RecordQuery) -> Result<KeyPage> {
        let first_page = RecordQuery { after: None, limit: 1, ..query.clone() };
        let has_cursor = query.after.is_some();
        let page = match self.call(self.store.list_records(query)).await {
            Err(error) if has_cursor => {
                return Err(blame_cursor(error, self.call(self.store.list_records(first_page))).await);
            }
            page => page?,
        };
        let now = self.call(self.store.store_time()).await?;
        Ok(KeyPage {
            keys: page.records.into_iter().map(|(key, record)| Key::from_record(key, &record, now)).collect(),
            next: page.next,
        })
    }

    /// Looks up `id` in the scopes that have a queue, were active during the last day, or occur in a sample of the
    /// records. Its cost does not depend on the number of records, but it can miss a small, idle scope. On Redis,
    /// [`keys`](Self::keys) has to scan every record to rule that out.
    ///
    /// # Errors
    /// When the store fails or does not support listing.
    pub async fn keys_in_known_scopes(&self, id: &MessageId) -> Result<Vec<Key>> {
        let sample = self.keys(RecordQuery { limit: SCOPE_SAMPLE, ..RecordQuery::default() }).await?;
        let mut scopes: BTreeSet<_> = sample.keys.iter().map(|key| key.key.scope().clone()).collect();
        scopes.extend(self.activity(Period::Day).await?.into_iter().map(|activity| activity.scope));
        for queue in self.overview().await?.queues {
            scopes.extend(Scope::stored(queue_scope(&queue.name)));
        }
        let mut found = Vec::new();
        for scope in scopes {
            found.extend(self.key(&DedupKey::new(scope, id.clone())).await?);
        }
        Ok(found)
    }

    /// Returns everything that the store knows about `key`. For an outbox message, the scope is its destination.
    ///
    /// To find a waiting message that has not failed, it reads at most 10,000 entries or 64 MiB of the queues.
    ///
    /// # Errors
    /// When the store fails.
    pub async fn history(&self, key: &DedupKey) -> Result<KeyHistory> {
        self.history_after(&WaitingMessages::default(), key).await
    }

    /// Returns the history of `key`, without repeating an `earlier` search for its ID.
    pub(super) async fn history_after(
        &self,
        earlier: &WaitingMessages,
        key: &DedupKey,
    ) -> Result<KeyHistory> {
        let letters = self.dead_letters_of(key).await?;
        let record = self.call(self.store.get(key)).await?;
        let now = self.call(self.store.store_time()).await?;
        let stored = Box::pin(self.stored_message(key, record.as_ref(), earlier)).await?;
        let mut state = record.as_ref().map(|record| Key::from_record(key.clone(), record, now));
        if let (Some(state @ Key { not_before: Some(_), .. }), Some(stored)) = (&mut state, &stored) {
            // The queue decides when a stored message runs.
            state.not_before = match &stored.entry {
                Some(entry) => Some(entry.due_at.map_or(now, |at| now.after(at.since(self.now())))),
                None => state.not_before.filter(|at| *at > now),
            };
        }
        // After `permanent()`, the record has only that mark, and the dead letter has the error.
        if let Some(Key { detail: Some(detail), .. }) = &mut state
            && detail == PERMANENT
            && let Some(DeadLetterInfo { error: Some(error), .. }) = letters
                .iter()
                .filter(|found| found.kind == DeadLetterKind::Operation)
                .max_by_key(|found| found.at)
        {
            detail.clone_from(error);
        }
        let ready = letters
            .iter()
            .filter(|dead_letter| Redrivability::new(dead_letter, record.as_ref()) == Redrivability::Ready);
        Ok(KeyHistory {
            redrivable: ready.max_by_key(|dead_letter| dead_letter.at).map(|newest| newest.id.clone()),
            key: state,
            stored,
            letters,
            steps: self.steps(key).await?,
            audit: self.audit_for(Some(key), MAX_HISTORY).await?,
        })
    }

    /// Returns the dead letters that carry `key`, including archived ones.
    pub(super) async fn dead_letters_of(&self, key: &DedupKey) -> Result<Vec<DeadLetterInfo>> {
        let scope = Some(key.scope().as_str().to_owned());
        let ids = vec![key.id().as_str().to_owned()];
        let filter = Filter { scope, ids, ..Filter::default() };
        let mut dead_letters = self.dead_letters(&filter, MAX_HISTORY).await?;
        dead_letters.extend(self.dead_letters(&Filter { archived: true, ..filter }, MAX_HISTORY).await?);
        Ok(dead_letters)
    }

    pub(super) async fn has_own_dead_letter(&self, key: &DedupKey) -> Result<bool> {
        Ok(self.dead_letters_of(key).await?.iter().any(|found| found.kind == DeadLetterKind::Operation))
    }

    /// Applies `decision`, and writes it to the audit log.
    ///
    /// # Errors
    /// When the store fails.
    pub async fn decide(&self, key: &DedupKey, decision: Decision, actor: &Actor) -> Result<Decided> {
        Ok(decide_with_rerun(self, key, decision, actor).await?.0)
    }

    pub(super) async fn apply_decision(
        &self,
        key: &DedupKey,
        decision: Decision,
        actor: &Actor,
        refusal: Option<Decided>,
        steps_up_to: Option<Fence>,
    ) -> Result<Decided> {
        let Some(record) = self.call(self.store.get(key)).await? else {
            if matches!(decision, Decision::Fail | Decision::Release) {
                return Box::pin(self.decide_without_record(key, decision, actor)).await;
            }
            let had_errors = decision == Decision::Forget && self.forget_errors(key).await?;
            let only_requested = !had_errors && steps_up_to.is_none();
            match self.append_audit(actor, decision.name(), decision.describe("no record"), Some(key)).await {
                // Such a store has refused the request for a rerun too, so nothing has changed.
                Err(error)
                    if only_requested
                        && matches!(error.kind(), StoreErrorKind::Full | StoreErrorKind::Misuse) => {}
                appended => appended?,
            }
            let is_changed = self.reset_steps(key, steps_up_to, decision).await?;
            return Ok(if is_changed { Decided::Done } else { Decided::Absent });
        };
        self.record(actor, decision.name(), decision.describe(state_label(&record)), Some(key)).await?;
        let decided = match decision {
            Decision::Forget => match refusal {
                Some(refusal) => refusal,
                None => match self.call(self.store.forget(key)).await? {
                    ForgetAnswer::Forgotten => Decided::Done,
                    ForgetAnswer::Absent => Decided::Absent,
                    ForgetAnswer::RefusedLive => REFUSED_CLAIMED,
                    ForgetAnswer::RefusedOwed => REFUSED_PENDING,
                },
            },
            Decision::Force(within) => {
                let retention = retention_of_force(self, key, within).await?;
                match self.call(self.store.force(key, retention)).await? {
                    ForceAnswer::Forced(_) => Decided::Done,
                    ForceAnswer::Absent => Decided::Absent,
                    ForceAnswer::RefusedLive => REFUSED_CLAIMED,
                }
            }
            Decision::Release if let Some(reason) = Box::pin(self.check_release(key, &record)).await? => {
                Decided::Refused(reason)
            }
            // A claim would make a forced key look as if a delivery were in progress, which blocks its redrive.
            Decision::Release if record.is_forced() => Decided::Done,
            Decision::Fail if record.is_forced() && self.has_own_dead_letter(key).await? => REFUSED_FAILED,
            Decision::Fail => {
                let reason = FailReason::by_operator(&actor.who, &actor.why);
                self.claim_and_release(key, Some(&record), Some(reason)).await?
            }
            Decision::Release => self.claim_and_release(key, Some(&record), None).await?,
        };
        if let Decided::Refused(why) = decided {
            self.record(actor, decision.name(), format!("refused: {why}"), Some(key)).await?;
            return Ok(decided);
        }
        self.reset_steps(key, steps_up_to, decision).await?;
        if decision == Decision::Forget {
            self.forget_errors(key).await?;
        } else if record.is_accepted() {
            Box::pin(self.wake_message(key, Some(&record))).await?;
        }
        Ok(decided)
    }

    /// Applies `Fail` or `Release` to a key without a record, which can still wait in a queue.
    async fn decide_without_record(
        &self,
        key: &DedupKey,
        decision: Decision,
        actor: &Actor,
    ) -> Result<Decided> {
        match self.find_sent(key).await? {
            None => Ok(Decided::Absent),
            Some(Sent::ToDestination) => Ok(REFUSED_OUTGOING),
            Some(_) if decision == Decision::Release => Ok(Decided::Refused(NOT_RUN_YET)),
            Some(Sent::ToWorker { refusal_to_fail: Some(reason) }) => Ok(Decided::Refused(reason)),
            Some(Sent::ToWorker { refusal_to_fail: None }) => {
                self.record(actor, decision.name(), decision.describe("not run yet"), Some(key)).await?;
                let reason = FailReason::by_operator(&actor.who, &actor.why);
                Ok(self.claim_and_release(key, None, Some(reason)).await?)
            }
        }
    }

    /// Claims `key`, marks it as failed if `fail` gives a reason, and releases it. The claim ensures that this can't
    /// interfere with a running handler.
    pub(super) async fn claim_and_release(
        &self,
        key: &DedupKey,
        record: Option<&Record>,
        fail: Option<FailReason>,
    ) -> Result<Decided, StoreError> {
        let claim = match self.claim_for_change(key, record).await? {
            Ok(claim) => claim,
            Err(refusal) => return Ok(refusal),
        };
        let is_runnable = claim.stage == Stage::Run;
        let fail = fail.filter(|_| is_runnable).map(|reason| Transition::Fail(Failing::ForGood(reason)));
        for transition in fail.into_iter().chain([Transition::Release { delay: Duration::ZERO }]) {
            if let SettleAnswer::Refused(_) = self.call(self.store.settle(&claim, transition)).await? {
                return Ok(REFUSED_CLAIMED);
            }
        }
        Ok(if is_runnable { Decided::Done } else { REFUSED_PENDING })
    }

    /// Claims `key` without counting an attempt, so that no handler runs during a change. Only a waiting job
    /// has no `record`.
    pub(super) async fn claim_for_change(
        &self,
        key: &DedupKey,
        record: Option<&Record>,
    ) -> Result<Result<Claim, Decided>, StoreError> {
        let now = self.call(self.store.store_time()).await?;
        let retention = match record {
            Some(record) if !record.is_accepted() => {
                record.expires_at.since(now).max(Policy::default().rules().retention)
            }
            _ => UNTIL_OUTCOME,
        };
        self.claim_retaining(key, retention).await
    }

    /// Like [`claim_for_change`](Self::claim_for_change), with this `retention` for the record.
    pub(crate) async fn claim_retaining(
        &self,
        key: &DedupKey,
        retention: Duration,
    ) -> Result<Result<Claim, Decided>, StoreError> {
        // The worker's limits are unknown here. The worker applies them at its next claim.
        let rules = Rules {
            retention,
            max_failures: i32::MAX.cast_unsigned(),
            max_crashes: i32::MAX.cast_unsigned(),
            max_delay: Duration::ZERO,
            ..Policy::default().rules()
        };
        let request = ClaimRequest {
            key: key.clone(),
            token: Token::random(),
            fingerprint: None,
            rules,
            started: false,
            group: None,
        };
        Ok(match self.call(self.store.claim(request)).await? {
            ClaimAnswer::Acquired(claim) => Ok(claim),
            ClaimAnswer::Completed(_) => Err(REFUSED_COMPLETED),
            ClaimAnswer::Failed(failed) if failed.reason == FailReason::cancelled() => Err(REFUSED_CANCELLED),
            ClaimAnswer::Failed(_) => Err(REFUSED_FAILED),
            _ => Err(REFUSED_CLAIMED),
        })
    }
}
