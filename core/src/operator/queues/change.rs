//! Cancelling a queue entry, and running it early.
//!
//! An accepted job changes together with its record, in one write. A job that was sent through the outbox is guarded
//! by a claim on its key. An outbox message has no key, so only its entry changes.

use std::time::Duration;

use super::{
    CANCELLED, EntryChange, Inspected, Kind, PLACEHOLDER, RetryAction, StoredEntry, UNSTOPPABLE,
    unfenced_location, user_queue,
};
use crate::claim::{
    ClaimAnswer, ClaimRequest, Failing, Phase, Record, Rules, SettleAnswer, Stage, Token, Transition,
};
use crate::error::StoreError;
use crate::message::id::DedupKey;
use crate::operator::{Actor, Decided, Operator, Result};
use crate::outcome::FailReason;
use crate::policy::Policy;
use crate::store::DedupStoreExt;
use crate::store::queue::{
    AmendRequest, Amendment, DelayEnd, EndDelayRequest, NoteRequest, QueueName, Verdict,
};
use crate::store::system_tables::is_consumer_queue;

const NOT_SCHEDULED: EntryChange = EntryChange::Refused("it is already due or running");
const HELD: EntryChange = EntryChange::Refused(
    "it is held behind an earlier message of its ordering key; retry or dead-letter that message",
);
const ENDED: EntryChange = EntryChange::Refused("a job with this ID has already ended");
const DEAD_LETTER_PENDING: EntryChange = EntryChange::Refused(
    "a job with this ID has failed, and its dead letter is pending; try again once a worker has published that",
);
const INTERRUPTED: EntryChange = EntryChange::Refused(
    "an earlier run was interrupted and may have had an effect; a worker must finish the job",
);
const MOVED: EntryChange =
    EntryChange::Refused("a relay has just taken the message; check whether it has been delivered");

impl Operator {
    /// Cancels an [entry](Self::entry), and records that in the audit log.
    ///
    /// A job ends as with [`Jobs::cancel`](crate::jobs::Jobs::cancel), and its ID stays in use for the default
    /// retention. A job that was sent through the outbox is refused while it runs, and after an interrupted run.
    ///
    /// An outbox message becomes a dead letter with the reason `cancelled`. If a relay may have read it, the result is
    /// [`Requested`](EntryChange::Requested): a delivery in flight continues, and one can start for about a second.
    ///
    /// # Errors
    /// See [`entry`](Self::entry).
    pub async fn cancel_entry(&self, queue: &str, entry: &str, actor: &Actor) -> Result<EntryChange> {
        let queue = user_queue(queue)?;
        let Some(inspected) = self.find_entry(&queue, entry).await? else { return Ok(EntryChange::NotFound) };
        if let Some(reason) = inspected.kind.refusal_to_cancel(inspected.entry.state) {
            return Ok(EntryChange::Refused(reason));
        }
        self.audit_and_cancel(&queue, &inspected, "cancel", actor).await
    }

    pub(super) async fn audit_and_cancel(
        &self,
        queue: &QueueName,
        inspected: &Inspected,
        action: &str,
        actor: &Actor,
    ) -> Result<EntryChange> {
        self.audit_entry(actor, action, queue, &inspected.stored).await?;
        let change = self.apply_cancellation(queue, inspected).await?;
        if !matches!(change, EntryChange::Refused(_)) {
            let order = self.key_left_blocked(queue, &inspected.stored).await?;
            self.wake_keys(queue, Vec::from_iter(order)).await?;
        }
        Ok(change)
    }

    /// Returns the order hash of an entry that was just cancelled, if the entries behind it would otherwise wait for
    /// the rest of its delay.
    pub(super) async fn key_left_blocked(
        &self,
        queue: &QueueName,
        cancelled: &StoredEntry,
    ) -> Result<Option<u64>, StoreError> {
        let order = cancelled.order();
        if cancelled.block.is_some() || !cancelled.is_for_destination() {
            return Ok(cancelled.block.map(|_| order));
        }
        // A delivery in flight may have failed since the entry was read, and blocked the key.
        let first = self.first_entry(queue, order).await?;
        Ok(first
            .filter(|first| !first.awaits_retry() && first.listed.number > cancelled.listed.number)
            .map(|_| order))
    }

    pub(super) async fn apply_cancellation(
        &self,
        queue: &QueueName,
        inspected: &Inspected,
    ) -> Result<EntryChange> {
        let Inspected { stored, record, kind, .. } = inspected;
        let Some(key) = &stored.key else { return self.cancel_message(queue, stored).await };
        if *kind == Kind::SentJob {
            return self.cancel_sent_job(queue, stored, key, record.as_ref()).await;
        }
        let amendment = Amendment::Cancel { retention: Policy::default().rules().retention };
        if self.amend_entry(queue, stored, key, amendment).await? {
            return Ok(EntryChange::Applied);
        }
        let note = self.call(self.queue()?.note(stored.listed.id, NoteRequest::Cancel)).await?;
        Ok(note.map_or(EntryChange::NotFound, |_| EntryChange::Requested))
    }

    /// Makes a scheduled [entry](Self::entry) due immediately, and records that in the audit log. A delayed message
    /// goes behind the messages of its ordering key that are already due. A retry keeps its position. A due job that
    /// waits for a consumer which its queue follows runs without waiting.
    ///
    /// # Errors
    /// See [`entry`](Self::entry).
    pub async fn run_entry_now(&self, queue: &str, entry: &str, actor: &Actor) -> Result<EntryChange> {
        let queue = user_queue(queue)?;
        let Inspected { stored, record, kind, .. } = match self.find_entry(&queue, entry).await? {
            None => return Ok(EntryChange::NotFound),
            Some(Inspected { kind: Kind::Placeholder, .. }) => return Ok(EntryChange::Refused(PLACEHOLDER)),
            Some(inspected) if inspected.entry.held_by.is_some() => return Ok(HELD),
            Some(inspected) if !inspected.entry.can_run_now => return Ok(NOT_SCHEDULED),
            Some(Inspected { stored, waits_for_consumer: true, .. }) => {
                self.audit_entry(actor, "run-now", &queue, &stored).await?;
                return Ok(if self.release_job(&queue, &stored).await? {
                    EntryChange::Applied
                } else {
                    HELD
                });
            }
            Some(Inspected { stored, .. }) if stored.block.is_some() => {
                return self.change_retry(&queue, &stored, RetryAction::RetryNow, actor).await;
            }
            Some(inspected) => inspected,
        };
        self.audit_entry(actor, "run-now", &queue, &stored).await?;
        let delay = Duration::ZERO;
        let is_applied = match &stored.claimed_key {
            Some(key) if !matches!(kind, Kind::SentJob | Kind::Outgoing) => {
                self.amend_entry(&queue, &stored, key, Amendment::Reschedule { delay }).await?
            }
            _ if !stored.delay.is_zero() => self.end_delay(&queue, &stored, DelayEnd::Due).await?,
            key => {
                // A job's backoff is also stored in its record.
                if let (Some(key), Some(record)) = (key, &record)
                    && self.claim_and_release(key, Some(record), None).await? != Decided::Done
                {
                    return Ok(NOT_SCHEDULED);
                }
                let history = stored.listed.history.clone();
                self.finish_entry(&queue, &stored, Verdict::Wait { delay, history }).await?;
                true
            }
        };
        Ok(if is_applied { EntryChange::Applied } else { NOT_SCHEDULED })
    }

    async fn cancel_message(&self, queue: &QueueName, stored: &StoredEntry) -> Result<EntryChange> {
        if stored.delay.is_zero() {
            let was_held = self.is_queue_held(queue).await?;
            let number = stored.listed.number;
            let verdict =
                Verdict::Bury { reason: CANCELLED.to_owned(), history: stored.listed.history.clone() };
            self.finish_entry(queue, stored, verdict).await?;
            // The store does not say whether a verdict has found its entry.
            if self.rows_by_number(queue, vec![number]).seek(number).await?.is_some() {
                // The relays' reports are too old to rule out a delivery.
                let may_arrive = was_held || self.is_queue_held(queue).await?;
                return Ok(if may_arrive { EntryChange::Requested } else { EntryChange::Applied });
            }
        }
        // A message that is due stays delayed until a relay reads the queue.
        let is_applied = self.end_delay(queue, stored, DelayEnd::DeadLetter(CANCELLED.to_owned())).await?;
        Ok(if is_applied { EntryChange::Applied } else { MOVED })
    }

    /// Ends the key before it removes the entry, because a worker may already have taken that.
    async fn cancel_sent_job(
        &self,
        queue: &QueueName,
        stored: &StoredEntry,
        key: &DedupKey,
        record: Option<&Record>,
    ) -> Result<EntryChange> {
        // Only a worker that takes the entry publishes the pending dead letter, and lets the key expire.
        if record.is_some_and(|record| matches!(record.phase, Phase::Owed(_))) {
            return Ok(DEAD_LETTER_PENDING);
        }
        let change = self.cancel_key(key, record).await?;
        if ![EntryChange::Applied, ENDED].contains(&change) {
            return Ok(change);
        }
        // A delayed duplicate is removed too, because it would run if its key expired first.
        if self.end_delay(queue, stored, DelayEnd::Remove).await? {
            return Ok(EntryChange::Applied);
        }
        if change == EntryChange::Applied {
            self.finish_entry(queue, stored, Verdict::Done).await?;
        }
        Ok(change)
    }

    /// Claims `key`, and ends it as cancelled. That outcome promises that the job had no effect.
    async fn cancel_key(&self, key: &DedupKey, record: Option<&Record>) -> Result<EntryChange> {
        // Refuse without a claim where possible, because the claim shortens the record's retention.
        if let Some(
            (Phase::InProgress { started: true, .. }, _)
            | (Phase::InProgress { .. } | Phase::Released { .. }, 1..),
        ) = record.map(|record| (&record.phase, record.counters.interruptions))
        {
            return Ok(INTERRUPTED);
        }
        let unlimited = i32::MAX.cast_unsigned();
        let rules = Rules {
            max_failures: unlimited,
            max_crashes: unlimited,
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
        let claim = match self.call(self.store.claim(request)).await? {
            ClaimAnswer::Acquired(claim) => claim,
            ClaimAnswer::Failed(failed) if failed.reason == FailReason::cancelled() => {
                return Ok(EntryChange::Applied);
            }
            ClaimAnswer::Completed(_) | ClaimAnswer::Failed(_) => return Ok(ENDED),
            _ => return Ok(EntryChange::Refused(UNSTOPPABLE)),
        };
        if claim.interrupted || claim.stage != Stage::Run {
            self.call(self.store.settle(&claim, Transition::Release { delay: Duration::ZERO })).await?;
            return Ok(INTERRUPTED);
        }
        let fail = Transition::Fail(Failing::ForGood(FailReason::cancelled()));
        if let SettleAnswer::Refused(_) = self.call(self.store.settle(&claim, fail)).await? {
            return Ok(EntryChange::Refused(UNSTOPPABLE));
        }
        // A cancelled job has no dead letter to write.
        self.call(self.store.settle(&claim, Transition::DeadLettered)).await?;
        Ok(EntryChange::Applied)
    }

    pub(super) async fn audit_entry(
        &self,
        actor: &Actor,
        action: &str,
        queue: &QueueName,
        stored: &StoredEntry,
    ) -> Result<()> {
        let kind = if stored.key.is_some() && !is_consumer_queue(queue) { "job" } else { "message" };
        let what = format!("{kind} {:?} in the queue {:?}", stored.id(), queue.as_str());
        self.record(actor, action, what, stored.lookup_key(queue).as_ref()).await
    }

    async fn amend_entry(
        &self,
        queue: &QueueName,
        stored: &StoredEntry,
        key: &DedupKey,
        amendment: Amendment,
    ) -> Result<bool> {
        let id = stored.listed.id;
        let order = stored.order();
        let request = AmendRequest { key: key.clone(), queue: queue.clone(), id, order, amendment };
        Ok(self.call(self.queue()?.amend(request)).await?)
    }

    async fn end_delay(&self, queue: &QueueName, stored: &StoredEntry, end: DelayEnd) -> Result<bool> {
        let number = stored.listed.number;
        let order = stored.order();
        let request = EndDelayRequest { queue: queue.clone(), number, order, remaining: stored.delay, end };
        Ok(self.call(self.queue()?.end_delay(request)).await?)
    }

    /// A relay may hold the shard, so this uses the call that checks no fencing token.
    pub(super) async fn finish_entry(
        &self,
        queue: &QueueName,
        stored: &StoredEntry,
        verdict: Verdict,
    ) -> Result<(), StoreError> {
        self.call(self.queue()?.finish_pooled(queue, vec![(unfenced_location(stored), verdict)])).await
    }
}
