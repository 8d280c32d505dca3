//! Dead-letters the stored messages of a consumer that has no worker any more.
//!
//! A message's key fails first, and its entry then becomes the dead letter. After a crash in between, a second call or
//! a worker finds the failed key, and dead-letters the entry.

use super::{ChangedRetries, MAX_PAGE_SIZE, StoredEntry, user_queue};
use crate::claim::{Failing, Phase, Record, SettleAnswer, Stage, Transition};
use crate::error::{InvalidSetting, StoreError};
use crate::message::id::DedupKey;
use crate::operator::audit::groups::Covered;
use crate::operator::{Actor, Operator, Result, join_calls};
use crate::outcome::FailReason;
use crate::policy::Policy;
use crate::queue_format::history;
use crate::store::DedupStoreExt;
use crate::store::queue::{QueueName, Verdict};
use crate::store::system_tables::queue_scope;

/// Turns all waiting messages of a consumer's queue into dead letters in the store, and records that in the audit log.
/// It skips those that are claimed.
///
/// # Errors
/// When the store fails, or the queue is not a consumer's, or a worker reads it.
pub async fn dead_letter_stranded(operator: &Operator, name: &str, actor: &Actor) -> Result<ChangedRetries> {
    let queue = user_queue(name)?;
    if queue_scope(name) == name {
        let problem = "must be a consumer's queue; `einmal queue cancel` removes jobs and outbox messages";
        return Err(InvalidSetting::new("queue", problem).into());
    }
    if operator.is_queue_held(&queue).await? {
        let problem = "still has a worker; stop that worker, or let it dead-letter the retrying messages";
        return Err(InvalidSetting::new("queue", problem).into());
    }
    let what = format!("all messages in the queue {name:?}");
    operator.append_audit_covering(actor, "dead-letter", what, None, Some(Covered::from_queue(name))).await?;
    let reason = FailReason::by_operator(&actor.who, "its consumer had no worker");
    let mut result = ChangedRetries::default();
    let mut cursor = None;
    loop {
        let page = operator.read_entries(&queue, &mut cursor, MAX_PAGE_SIZE).await?;
        let calls = page.iter().map(|stored| operator.retire(&queue, stored, &reason)).collect();
        for is_retired in join_calls(calls).await? {
            result.changed += u64::from(is_retired);
            result.skipped += u64::from(!is_retired);
        }
        if cursor.is_none() {
            return Ok(result);
        }
    }
}

impl Operator {
    async fn retire(
        &self,
        queue: &QueueName,
        stored: &StoredEntry,
        reason: &FailReason,
    ) -> Result<bool, StoreError> {
        // A placeholder has its dead letter already.
        let mut is_leftover = stored.is_placeholder();
        if let Some(key) = stored.key.as_ref().filter(|_| !is_leftover)
            && let Some(record) = self.call(self.store.get(key)).await?
        {
            match &record.phase {
                Phase::Completed(_) => is_leftover = true,
                Phase::Failed(failed) => is_leftover = failed.reason == FailReason::cancelled(),
                _ if self.fail_key(key, &record, reason).await? => {}
                _ => return Ok(false),
            }
        }
        let verdict = if is_leftover {
            Verdict::Done
        } else {
            let history = history(stored.listed.history.failures, reason.detail());
            Verdict::Bury { reason: reason.code().to_owned(), history }
        };
        self.finish_entry(queue, stored, verdict).await.map(|()| true)
    }

    /// Returns `false` if `key` is claimed.
    async fn fail_key(
        &self,
        key: &DedupKey,
        record: &Record,
        reason: &FailReason,
    ) -> Result<bool, StoreError> {
        let Ok(mut claim) = self.claim_for_change(key, Some(record)).await? else { return Ok(false) };
        if claim.stage == Stage::Run {
            self.call(self.store.settle(&claim, Transition::Fail(Failing::ForGood(reason.clone())))).await?;
        }
        // The record of a waiting message would never expire.
        claim.rules.retention = Policy::default().rules().retention;
        let written = self.call(self.store.settle(&claim, Transition::DeadLettered)).await?;
        Ok(!matches!(written, SettleAnswer::Refused(_)))
    }
}
