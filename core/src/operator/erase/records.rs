//! Erases data from the records of keys. An outcome loses its result or error but remains, so that a duplicate does
//! not run and bring the data back.

use std::time::Duration;

use super::Obstacle;
use super::redaction::{ERASED, Redaction};
use crate::claim::{
    ClaimAnswer, ClaimRequest, Failing, ForceAnswer, ForgetAnswer, Phase, Record, Rules, SettleAnswer, Stage,
    Token, Transition,
};
use crate::error::{StoreError, StoreErrorKind};
use crate::message::id::DedupKey;
use crate::operator::{Operator, Result, join_calls};
use crate::outcome::{CANCELLED, FailReason, Failed, Outcome, StoredResult};
use crate::policy::Policy;
use crate::store::{DedupStoreExt, RecordQuery};

/// Small enough for a page of whole results to fit in memory.
const PAGE_SIZE: usize = 256;
/// How often, and at which interval, a write is retried while an outcome is being replaced.
const RETRIES: u32 = 20;
const RETRY_DELAY: Duration = Duration::from_millis(500);

impl Operator {
    pub(super) async fn erase_records(&self, redaction: &mut Redaction<'_>) -> Result<()> {
        let mut query = RecordQuery { limit: PAGE_SIZE, ..RecordQuery::default() };
        loop {
            let page = self.call(self.store.list_records(query.clone())).await?;
            let calls = page.records.into_iter().map(|(key, record)| self.with_result(key, record)).collect();
            for (key, record) in join_calls(calls).await? {
                self.erase_record(key, &record, redaction).await?;
            }
            let Some(next) = page.next else { return Ok(()) };
            query.after = Some(next);
        }
    }

    /// A listing may have only the length of a result.
    async fn with_result(&self, key: DedupKey, mut record: Record) -> Result<(DedupKey, Record), StoreError> {
        if matches!(record.phase, Phase::Completed(Outcome { result: StoredResult::NotKept { .. }, .. })) {
            record = self.call(self.store.get(&key)).await?.unwrap_or(record);
        }
        Ok((key, record))
    }

    async fn erase_record(
        &self,
        key: DedupKey,
        record: &Record,
        redaction: &mut Redaction<'_>,
    ) -> Result<()> {
        let (is_in_key, is_known) = (redaction.is_in_key(&key), redaction.keys.contains(&key));
        let matches = is_in_key
            || match &record.phase {
                Phase::Completed(Outcome { result: StoredResult::Kept(bytes), .. }) => {
                    !bytes.is_empty() && (is_known || redaction.is_in(&[&**bytes]))
                }
                Phase::Failed(Failed { reason, .. })
                | Phase::Owed(reason)
                | Phase::InProgress { stage: Stage::DeadLetter(reason), .. } => {
                    let detail = reason.detail().filter(|detail| ![ERASED, CANCELLED].contains(detail));
                    detail.is_some_and(|detail| is_known || redaction.is_in_text(detail))
                }
                _ => false,
            };
        redaction.end_place(|| format!("record \"{}\" of \"{}\"", key.id().as_str(), key.scope().as_str()));
        // The queue entry of an accepted key has already been reported.
        if !matches || is_known && record.is_accepted() {
            return Ok(());
        }
        let name = format!(
            "record {} of {}",
            redaction.quote(key.id().as_str()),
            redaction.quote(key.scope().as_str())
        );
        let has_ended = matches!(record.phase, Phase::Completed(_) | Phase::Failed(_));
        let is_erased = if record.is_accepted() || !(is_in_key || has_ended) {
            false
        } else if redaction.is_preview {
            true
        } else if is_in_key {
            matches!(
                self.call(self.store.forget(&key)).await?,
                ForgetAnswer::Forgotten | ForgetAnswer::Absent
            )
        } else {
            // A task finishes the writes even if the erasure is dropped, for example by a request timeout.
            let (operator, key, record) = (self.clone(), key.clone(), record.clone());
            let task = tokio::spawn(async move { operator.replace_outcome(&key, &record).await });
            task.await.map_err(|error| {
                let message = format!("the {name} may have lost its outcome; check it with `einmal get`");
                StoreError::new(StoreErrorKind::Unavailable, message).with_source(error)
            })??
        };
        if is_erased {
            *(if is_in_key { &mut redaction.report.forgotten } else { &mut redaction.report.outcomes }) += 1;
            redaction.list(name, None);
        } else {
            redaction.leave(name, Obstacle::InFlight);
        }
        Ok(redaction.add_key(Some(key))?)
    }

    /// Stores the outcome again without its content, with the same fingerprint and expiry. Returns `false` if someone
    /// else has changed the key.
    async fn replace_outcome(&self, key: &DedupKey, record: &Record) -> Result<bool, StoreError> {
        let fail = |reason| vec![Transition::Fail(Failing::ForGood(reason)), Transition::DeadLettered];
        let transitions = match &record.phase {
            // This exceeds `max_result`, so duplicates are told that there was a result, and that it is not stored.
            Phase::Completed(_) => vec![Transition::Complete { result: Some(ERASED.into()) }],
            Phase::Failed(Failed { reason: FailReason::Parked(_), .. }) => {
                fail(FailReason::Parked(ERASED.to_owned()))
            }
            _ => fail(FailReason::Rejected(ERASED.to_owned())),
        };
        let (defaults, now) = (Policy::default().rules(), self.call(self.store.store_time()).await?);
        let retention = record.expires_at.since(now).max(defaults.lease);
        let request = ClaimRequest {
            key: key.clone(),
            token: Token::random(),
            fingerprint: record.fingerprint,
            rules: Rules { retention, max_result: 0, max_delay: Duration::ZERO, ..defaults },
            started: false,
            group: None,
        };
        match self.call(self.store.get(key)).await? {
            Some(current) if current.generation == record.generation => {}
            current => return Ok(current.is_none()),
        }
        match self.retry_write(key, || self.store.force(key, retention)).await? {
            ForceAnswer::Forced(_) => {}
            response => return Ok(matches!(response, ForceAnswer::Absent)),
        }
        let ClaimAnswer::Acquired(claim) =
            self.retry_write(key, || self.store.claim(request.clone())).await?
        else {
            tracing::warn!(%key, "a duplicate arrived while its outcome was being erased, and may have run again");
            return Ok(false);
        };
        for transition in transitions {
            if let SettleAnswer::Refused(_) =
                self.retry_write(key, || self.store.settle(&claim, transition.clone())).await?
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Outlasts a short outage, which would otherwise leave `key` without an outcome.
    async fn retry_write<T, F>(&self, key: &DedupKey, write: impl Fn() -> F) -> Result<T, StoreError>
    where
        F: Future<Output = Result<T, StoreError>>,
    {
        let mut retries = 0..RETRIES;
        loop {
            let error = match self.call(write()).await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            if !error.is_retryable() || retries.next().is_none() {
                let message = format!(
                    "the outcome of {key} may have been removed but not replaced, so a duplicate would run; \
                     check it with `einmal get`, and block it with `einmal fail`"
                );
                return Err(StoreError::new(error.kind(), message).with_source(error));
            }
            self.store.clock.sleep(RETRY_DELAY).await;
        }
    }
}
