//! The dead letters of a job queue: storing, listing, redriving and discarding them.

use std::sync::PoisonError;

use async_trait::async_trait;
use bytes::Bytes;

use super::{JobError, JobWorker, Jobs};
use crate::dead_letter::{DeadLetter, DeadLetterError, DeadLetters};
use crate::message::delivery::Delivery;
use crate::message::id::DedupKey;
use crate::message::identify::Identify;
use crate::operator::{Actor, Operator};
use crate::outcome::{EXPIRED, FailReason};
use crate::queue_format::{DecodedEntry, StoredDeadLetter, history, split};
use crate::store::queue::{History, ListKind, Listed, MAX_BYTES};
use crate::store::system_tables::find;

/// How many dead letters a trim removes in one call. They are read with their payloads.
const TRIM_PAGE: usize = 64;

/// A job that has failed permanently.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct DeadJob {
    /// The job's key, or `None` if the entry can't be read. For a message without a usable ID, the key contains the
    /// dead letter's own ID.
    pub key: Option<DedupKey>,
    /// The payload and headers, if the entry can be read.
    pub delivery: Option<Delivery>,
    /// The [code](crate::DeadLetterReason::code) of the reason.
    pub reason: String,
    /// The number of attempts and the last error.
    pub history: History,
    row: Listed,
}

/// Lets redrives find the IDs of the worker's dead letters with `identify`, as they do for a broker's messages.
pub fn identify_dead_letters(worker: &JobWorker, identify: Identify) {
    worker.worker.flow().identify_jobs_with(identify);
}

/// Lets any worker use a job queue as its dead-letter queue.
#[async_trait]
impl DeadLetters for Jobs {
    async fn publish(&self, dead_letter: DeadLetter) -> Result<(), DeadLetterError> {
        let failed = |error: JobError| DeadLetterError::new(error.to_string()).with_source(error);
        let mut stored = StoredDeadLetter::new(&dead_letter, &self.scope);
        if !stored.metadata.is_operation && stored.metadata.scope != self.scope {
            // A redrive runs it under the dead letter's own ID, in this queue's scope.
            (stored.metadata.scope, stored.metadata.message_id) = (self.scope.clone(), None);
        }
        let store = &self.shared.store;
        let entry = stored.entry(&self.shared.queue);
        let mut entry = entry.ok_or_else(|| failed(JobError::Invalid("it can't be encoded")))?;
        let history = history(dead_letter.attempts, dead_letter.error_message().as_deref());
        let reason = dead_letter.reason.code().to_owned();
        let write = async {
            split::share(store, vec![&mut entry]).await?;
            store.queue_store()?.bury(entry, reason, history).await
        };
        store.call(write).await.map_err(|error| failed(error.into()))
    }
}

impl Jobs {
    /// Returns the oldest dead letters of this queue, across all scopes: at most `limit` of them, and about 16 MiB.
    ///
    /// A crash can leave two dead letters for one job. The second is not redriven while the store retains the job's
    /// ID.
    ///
    /// # Errors
    /// When the store fails.
    pub async fn dead_letters(&self, limit: usize) -> Result<Vec<DeadJob>, JobError> {
        let store = &self.shared.store;
        let queue = &self.shared.queue;
        let mut after = None::<Bytes>;
        let decode = |row: Listed| {
            let (delivery, key_and_fingerprint) = DecodedEntry::read(queue, &row.body)
                .map(|job| (job.delivery, job.key_and_fingerprint))
                .unzip();
            let reason = row.reason.clone().unwrap_or_default();
            let history = row.history.clone();
            DeadJob { key: key_and_fingerprint.flatten().map(|(key, _)| key), delivery, reason, history, row }
        };
        loop {
            let page = store.call(store.queue_store()?.list(queue, ListKind::Dead, after, limit)).await?;
            if !page.entries.is_empty() || page.next.is_none() {
                let mut jobs = Vec::new();
                let mut bytes = 0;
                for row in page.entries {
                    let mut job = decode(row);
                    if let Some(delivery) = &mut job.delivery {
                        split::load(store, queue.as_str(), delivery).await?;
                        bytes += delivery.size();
                    }
                    jobs.push(job);
                    if bytes > MAX_BYTES {
                        break;
                    }
                }
                return Ok(jobs);
            }
            after = page.next;
        }
    }

    /// Enqueues a dead job again with a fresh set of attempts, and removes its dead letter. Returns whether the job
    /// will run.
    ///
    /// This follows the rules of an [operator's redrive](Operator::redrive), without the rate limit. It writes an
    /// audit entry, and the job gets the headers [`DeadLetter::REDRIVES`] and [`DeadLetter::FAILED_BEFORE`].
    ///
    /// If the job has been completed in the meantime, only the dead letter is removed. Nothing changes if the job is
    /// open, has failed again since, or can't be read. The same applies if its ID now has an outcome whose content is not
    /// known to be the same: change the job's key to run it, or discard it.
    ///
    /// Nothing changes either if its message has [expired](crate::Delivery::expires_at). To run it, remove the expiry time
    /// from the job's `delivery`.
    ///
    /// A dead letter that has made a job through `on_dead_letter` stays too. It needs an operator's redrive with
    /// [`include_hooked`](crate::operator::RedriveOptions::include_hooked). The same goes for an import without a record,
    /// with [`include_unrecorded`](crate::operator::RedriveOptions::include_unrecorded).
    ///
    /// Finished steps are skipped. If you have changed the job's key, they run again, and a warning names them.
    ///
    /// # Errors
    /// When the store fails or the queue is full.
    pub async fn redrive(&self, job: &DeadJob) -> Result<bool, JobError> {
        let shared = &*self.shared;
        let stored =
            DecodedEntry::read(&shared.queue, &job.row.body).and_then(DecodedEntry::into_dead_letter);
        let (Some(mut stored), Some(key), Some(delivery)) = (stored, &job.key, &job.delivery) else {
            return Ok(false);
        };
        // The fields are public, so the caller may have corrected the payload or the key.
        let is_own_key = stored.metadata.is_operation && stored.key().as_ref() == Some(key);
        let as_id = (!is_own_key).then(|| key.id().clone());
        if let Some(old_key) = stored.key().filter(|_| stored.metadata.is_operation && !is_own_key) {
            let steps: Vec<_> =
                shared.store.steps_of(&old_key).await?.into_iter().map(|step| step.name).collect();
            if !steps.is_empty() {
                tracing::warn!(%old_key, %key, ?steps, "a job is redriven under a new ID, so its steps run again");
            }
        }
        (stored.delivery, stored.metadata.scope) = (delivery.clone(), key.scope().clone());
        let operator = Operator::from_timed(shared.store.clone());
        let actor = Actor::new("Jobs::redrive", "");
        let flow = shared.flow.lock().unwrap_or_else(PoisonError::into_inner).upgrade();
        let accept = |requests| shared.accept(requests);
        Ok(operator
            .redrive_one((&shared.queue, &job.row), stored, as_id, flow.as_deref(), &actor, accept)
            .await?)
    }

    /// Permanently removes dead letters until at most `keep` remain, and returns how many it removed. Those of expired
    /// messages go first. It then removes the oldest, and logs their IDs.
    ///
    /// # Errors
    /// When the store fails.
    pub async fn trim_dead_letters(&self, keep: u64) -> Result<u64, JobError> {
        let store = &self.shared.store;
        let queue = &self.shared.queue;
        let counts = store.call(store.queue_store()?.look()).await?;
        let Some(own) = find(&counts, queue) else { return Ok(0) };
        let surplus = own.dead_letters().saturating_sub(keep);
        // An expired message is parked. Without any, the queue need not be read.
        let parked = own.dead.get(FailReason::Parked(String::new()).code()).copied().unwrap_or(0);
        let mut removed = self.discard_expired(surplus.min(parked)).await?;
        while removed < surplus {
            let limit = usize::try_from(surplus - removed).unwrap_or(TRIM_PAGE).min(TRIM_PAGE);
            let oldest = self.dead_letters(limit).await?;
            if oldest.is_empty() {
                break;
            }
            self.discard_rows(&Vec::from_iter(oldest.iter().map(|job| job.row.number))).await?;
            let ids = Vec::from_iter(oldest.iter().filter_map(|job| Some(job.key.as_ref()?.id().as_str())));
            tracing::warn!(queue = queue.as_str(), ?ids, "discarded dead letters that had not expired");
            removed += oldest.len() as u64;
        }
        Ok(removed)
    }

    /// Removes up to `max` dead letters that were made because their messages had expired, and returns their number.
    async fn discard_expired(&self, max: u64) -> Result<u64, JobError> {
        let mut rows = self.shared.store.rows(self.shared.queue.clone(), ListKind::Dead);
        let mut expired = Vec::new();
        while (expired.len() as u64) < max
            && let Some(row) = rows.next().await?
        {
            if row.history.last_error.as_deref().is_some_and(|error| error.contains(EXPIRED)) {
                expired.push(row.number);
            }
        }
        for numbers in expired.chunks(TRIM_PAGE) {
            self.discard_rows(numbers).await?;
        }
        Ok(expired.len() as u64)
    }

    /// Removes a dead letter and its steps permanently. The job's ID stays marked as failed until its retention ends.
    ///
    /// # Errors
    /// When the store fails.
    pub async fn discard(&self, job: &DeadJob) -> Result<(), JobError> {
        self.discard_rows(&[job.row.number]).await
    }

    async fn discard_rows(&self, numbers: &[u64]) -> Result<(), JobError> {
        let operator = Operator::from_timed(self.shared.store.clone());
        let queue = &self.shared.queue;
        let steps = operator.steps_of_rows(queue, numbers).await?;
        self.shared.store.remove_rows(queue, numbers).await?;
        Ok(operator.remove_discarded_steps(steps).await?)
    }
}
