//! Jobs that were given up: they are kept in the store, beside their queue.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;

use super::job::{self, Job, Stored};
use super::{JobError, Jobs, Kept, history};
use crate::claim::Phase;
use crate::dead_letter::{DeadLetter, DeadLetterError, DeadLetters, operation_id};
use crate::message::delivery::Delivery;
use crate::message::id::DedupKey;
use crate::store::queue::{AcceptAnswer, AcceptRequest, History, Listed, Which};

/// A job that was given up.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct DeadJob {
    /// Its key. What had no usable id has that of its letter here. `None` when the entry can't be read.
    pub key: Option<DedupKey>,
    /// Its payload and headers, if the entry can be read.
    pub delivery: Option<Delivery>,
    /// The [code](crate::DeadLetterReason::code) of its reason.
    pub reason: String,
    /// Its attempts, and the words of the last.
    pub history: History,
    number: u64,
    /// [`DeadLetter::id`], which says in which generation its key has failed.
    id: Option<String>,
}

/// So any worker can keep its dead letters in the store.
#[async_trait]
impl DeadLetters for Jobs {
    async fn publish(&self, letter: DeadLetter) -> Result<(), DeadLetterError> {
        let failed = |error: JobError| DeadLetterError::new(error.to_string()).with_source(error);
        let mut kept = Kept::of(&letter, &self.scope);
        if !kept.about.is_operation && kept.about.scope != self.scope {
            // It would run under its own id, and in this queue's scope.
            (kept.about.scope, kept.about.names) = (self.scope.clone(), None);
        }
        let entry =
            kept.entry(&self.shared.queue).ok_or_else(|| failed(JobError::Invalid("it can't be encoded")))?;
        let history = history(letter.attempts, letter.words().as_deref());
        let bury = async { self.shared.queue()?.bury(entry, letter.reason.code().to_owned(), history).await };
        self.shared.call(bury).await.map_err(|error| failed(error.into()))
    }
}

impl Jobs {
    /// The oldest dead letters of this queue, of all scopes: at most `limit`, and about 16 MiB.
    ///
    /// # Errors
    /// When the store failed; here and below.
    pub async fn dead_letters(&self, limit: usize) -> Result<Vec<DeadJob>, JobError> {
        let (shared, mut after) = (&*self.shared, None::<Bytes>);
        let dead = |Listed { number, body, history, reason, .. }| {
            let job = Stored::read(&shared.queue, &body);
            let id = job.as_ref().and_then(|job| job.about.as_ref()?.id.clone());
            let (delivery, keyed) = job.map(|job| (job.delivery, job.keyed)).unzip();
            DeadJob {
                key: keyed.flatten().map(|(key, _)| key),
                delivery,
                reason: reason.unwrap_or_default(),
                history,
                number,
                id,
            }
        };
        loop {
            let page = shared.call(shared.queue()?.list(&shared.queue, Which::Dead, after, limit)).await?;
            if !page.entries.is_empty() || page.next.is_none() {
                return Ok(page.entries.into_iter().map(dead).collect());
            }
            after = page.next;
        }
    }

    /// Has a dead letter run again, with all its attempts, and then removes the letter. `false`, and nothing changes, when
    /// its key is done, open or has failed anew by now, or it can't be read.
    ///
    /// # Errors
    /// See [`dead_letters`](Self::dead_letters). Also while the queue is full.
    pub async fn redrive(&self, letter: &DeadJob) -> Result<bool, JobError> {
        let (Some(key), Some(delivery)) = (&letter.key, &letter.delivery) else { return Ok(false) };
        let shared = &*self.shared;
        let failed = shared
            .call(shared.store.get(key))
            .await?
            .filter(|record| matches!(record.phase, Phase::Failed(_)));
        let failed_in = failed.map(|record| record.generation);
        if failed_in.zip(letter.id.as_ref()).is_some_and(|(now, id)| *id != operation_id(key, now)) {
            return Ok(false);
        }
        let content = Job::of_delivery("", delivery).compared_by(None).content(key);
        let entry = job::entry(&shared.queue, key, &content, Duration::ZERO)?;
        let answers = shared
            .accept(vec![AcceptRequest { key: key.clone(), fingerprint: None, failed_in, entry }])
            .await?;
        let is_accepted = matches!(answers.first(), Some(AcceptAnswer::Accepted(_)));
        if is_accepted {
            self.discard(letter).await?;
        }
        Ok(is_accepted)
    }

    /// Removes a dead letter for good. Its id stays failed until its retention ends.
    ///
    /// # Errors
    /// See [`dead_letters`](Self::dead_letters).
    pub async fn discard(&self, letter: &DeadJob) -> Result<(), JobError> {
        let shared = &*self.shared;
        shared.call(shared.queue()?.discard(&shared.queue, vec![letter.number])).await?;
        Ok(())
    }
}
