//! Erases data from the records of keys. An outcome loses its result or error but remains, so that a duplicate does
//! not run and bring the data back.

use super::Obstacle;
use super::redaction::Redaction;
use crate::claim::state::ERASED;
use crate::claim::{ForgetAnswer, Phase, Record, Stage};
use crate::error::StoreError;
use crate::message::id::DedupKey;
use crate::operator::{Operator, Result, join_calls};
use crate::outcome::{CANCELLED, Failed, Outcome, StoredResult};
use crate::store::RecordQuery;

/// Small enough for a page of whole results to fit in memory.
const PAGE_SIZE: usize = 256;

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
        let is_in_key = redaction.is_in_key(&key);
        let is_known = redaction.keys.contains(&key);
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
        // The queue entry of an accepted key has already been reported, and so has a dead letter that remains.
        if !matches || is_known && record.is_accepted() || redaction.spared.contains(&key) {
            return Ok(());
        }
        let name = format!(
            "record {} of {}",
            redaction.quote(key.id().as_str()),
            redaction.quote(key.scope().as_str())
        );
        let has_ended = matches!(record.phase, Phase::Completed(_) | Phase::Failed(_));
        let is_erased = if record.is_accepted() || !(is_in_key || has_ended) {
            Some(false)
        } else if redaction.is_preview {
            Some(true)
        } else if is_in_key {
            let response = self.call(self.store.forget(&key)).await?;
            Some(matches!(response, ForgetAnswer::Forgotten | ForgetAnswer::Absent))
        } else if let Some(queue) = self.store.queue() {
            Some(self.call(queue.erase_outcome(&key, record.generation)).await?)
        } else {
            None
        };
        match is_erased {
            Some(true) => {
                *(if is_in_key {
                    &mut redaction.report.forgotten
                } else {
                    &mut redaction.report.outcomes
                }) += 1;
                redaction.list(name, redaction.trace_matched_by(&key));
            }
            Some(false) => redaction.leave(name, Obstacle::InFlight),
            None => redaction.leave(name, Obstacle::Store),
        }
        Ok(redaction.add_key(Some(key))?)
    }
}
