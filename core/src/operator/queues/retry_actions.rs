//! "Retry now" and "dead-letter now" for messages that wait in the store.
//!
//! Neither moves an entry. They change its record under a claim, which excludes a running handler, and make its key
//! due. A worker then runs or dead-letters the message, so order and the worker's dead-letter settings apply as usual.
//! An outbox message has no record, so dead-lettering one is the same as cancelling it.

use serde::Serialize;

use super::blocked::BlockedScan;
use super::{EntryChange, EntryState, Inspected, Kind, PLACEHOLDER, StoredEntry, user_queue};
use crate::claim::{Phase, Record};
use crate::error::StoreError;
use crate::operator::audit::groups::Covered;
use crate::operator::{Actor, Decided, Operator, Result, join_calls};
use crate::outcome::FailReason;
use crate::queue_format::entry_id;
use crate::store::queue::QueueName;

/// What to do with messages that wait for a retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryAction {
    /// Skips the rest of their delay.
    RetryNow,
    /// Has a worker dead-letter them with the reason `parked`, without running them again.
    DeadLetter,
}

impl RetryAction {
    /// Returns the name that appears in the audit log.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::RetryNow => "run-now",
            Self::DeadLetter => "dead-letter",
        }
    }

    /// Describes the consequence, for a confirmation prompt.
    #[must_use]
    pub const fn effect(self) -> &'static str {
        match self {
            Self::RetryNow => {
                "Each message skips the rest of its delay. If it fails again, its retries continue."
            }
            Self::DeadLetter => "A worker turns each message into a dead letter, which you can redrive.",
        }
    }
}

/// The result of [`Operator::change_retries`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct ChangedRetries {
    /// The number of messages that the action was applied to.
    pub changed: u64,
    /// The number of messages that were left alone, because they were running or had just ended.
    pub skipped: u64,
}

impl Operator {
    /// Applies `action` to the messages of a [group](super::RetryGroup::id), or to all retrying messages of the queue,
    /// and records that in the audit log. Held messages are not changed. It reads one message for each blocked key.
    /// A destination's messages are dead-lettered only [one at a time](Self::dead_letter_entry), so this skips them.
    ///
    /// # Errors
    /// When the store fails, or the queue's name is invalid.
    pub async fn change_retries(
        &self,
        queue: &str,
        group: Option<&str>,
        action: RetryAction,
        actor: &Actor,
    ) -> Result<ChangedRetries> {
        let queue = user_queue(queue)?;
        let mut result = ChangedRetries::default();
        let mut scan = BlockedScan::unlimited(self, &queue);
        while let Some(mut page) = scan.next().await? {
            page.retain(|stored| stored.is_in_group(&queue, group));
            if result == ChangedRetries::default()
                && let Some(first) = page.first()
            {
                let which = match (group, first.group(&queue)) {
                    (Some(_), Some((id, Some(error)))) => format!("the group {id} ({error:?})"),
                    (Some(_), _) => "the postponed messages".to_owned(),
                    (None, _) => "all retrying messages".to_owned(),
                };
                let what = format!("{which} in the queue {:?}", queue.as_str());
                let covered = Covered::from_queue(queue.as_str());
                self.append_audit_covering(actor, action.name(), what, None, Some(covered)).await?;
            }
            let decided =
                join_calls(page.iter().map(|stored| self.prepare(&queue, stored, action, actor)).collect())
                    .await?;
            let changed = page.iter().zip(decided).filter(|(_, decided)| *decided == Decided::Done);
            let orders: Vec<_> = changed.map(|(stored, _)| stored.order()).collect();
            result.changed += orders.len() as u64;
            result.skipped += (page.len() - orders.len()) as u64;
            self.wake_keys(&queue, orders).await?;
        }
        Ok(result)
    }

    /// Applies [`RetryAction::DeadLetter`] to one [entry](Self::entry), and records that in the audit log. A
    /// [held](super::QueueEntry::held_by) message becomes a dead letter when the messages before it have ended. An
    /// outbox message is [cancelled](Self::cancel_entry), which makes it a dead letter immediately.
    ///
    /// # Errors
    /// See [`entry`](Self::entry).
    pub async fn dead_letter_entry(&self, queue: &str, entry: &str, actor: &Actor) -> Result<EntryChange> {
        let queue = user_queue(queue)?;
        match self.find_entry(&queue, entry).await? {
            None => Ok(EntryChange::NotFound),
            Some(Inspected { kind: Kind::Placeholder, .. }) => Ok(EntryChange::Refused(PLACEHOLDER)),
            Some(inspected) if inspected.stored.is_for_destination() => {
                self.audit_and_cancel(&queue, &inspected, RetryAction::DeadLetter.name(), actor).await
            }
            Some(Inspected { entry, .. }) if entry.state == EntryState::Running => {
                Ok(EntryChange::Refused("it is running; try again if that attempt fails"))
            }
            Some(Inspected { stored, record, .. }) => match stored.refusal_to_fail(record.as_ref()) {
                Some(reason) => Ok(EntryChange::Refused(reason)),
                None => self.change_retry(&queue, &stored, RetryAction::DeadLetter, actor).await,
            },
        }
    }

    pub(super) async fn change_retry(
        &self,
        queue: &QueueName,
        stored: &StoredEntry,
        action: RetryAction,
        actor: &Actor,
    ) -> Result<EntryChange> {
        self.audit_entry(actor, action.name(), queue, stored).await?;
        Ok(match self.prepare(queue, stored, action, actor).await? {
            Decided::Done => {
                self.wake_keys(queue, stored.block.iter().map(|block| block.order).collect()).await?;
                EntryChange::Applied
            }
            Decided::Absent => EntryChange::NotFound,
            Decided::Refused(reason) => EntryChange::Refused(reason),
        })
    }

    async fn prepare(
        &self,
        queue: &QueueName,
        stored: &StoredEntry,
        action: RetryAction,
        actor: &Actor,
    ) -> Result<Decided, StoreError> {
        let decided = self.prepare_record(stored, action, actor).await?;
        // No worker would claim the job, and so dead-letter it, while a consumer holds it back.
        if action == RetryAction::DeadLetter
            && decided == Decided::Done
            && self.waits_for_consumer(queue, stored).await?
        {
            self.release_job(queue, stored).await?;
        }
        Ok(decided)
    }

    /// Changes the record so that the worker's next claim carries out `action`.
    async fn prepare_record(
        &self,
        stored: &StoredEntry,
        action: RetryAction,
        actor: &Actor,
    ) -> Result<Decided, StoreError> {
        if stored.is_placeholder() {
            return Ok(Decided::Refused(PLACEHOLDER));
        }
        let history = &stored.listed.history;
        // The claim of a durable retry ignores the record's due time.
        if action == RetryAction::RetryNow && (stored.awaits_retry() || stored.is_for_destination()) {
            return Ok(Decided::Done);
        }
        let Some(key) = &stored.claimed_key else { return Ok(Decided::Absent) };
        let record = self.call(self.store.get(key)).await?;
        match &record {
            Some(Record { phase: Phase::Owed(_), .. }) => return Ok(Decided::Done),
            None if action == RetryAction::RetryNow => return Ok(Decided::Done),
            // Only a job that was sent through the outbox waits without a record.
            None if stored.awaits_retry() || stored.listed.id == entry_id(key) => return Ok(Decided::Absent),
            _ => {}
        }
        let fail = (action == RetryAction::DeadLetter)
            .then(|| FailReason::by_operator(&actor.who, history.last_error.as_ref().unwrap_or(&actor.why)));
        self.claim_and_release(key, record.as_ref(), fail).await
    }
}
