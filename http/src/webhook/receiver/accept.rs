//! The receiver's `accept` mode: stores a webhook's events and acknowledges them, and a worker runs the handler
//! later.
//!
//! The signature is verified only on arrival. By the time the handler runs, its timestamp may be too old.

use std::sync::Arc;

use einmal::__private::{DuplicateCounter, JobDecoder, MissingIds, enqueue_events, log_repeated};
use einmal::jobs::{Enqueued, Job, JobError, Jobs, MAX_JOB};
use einmal::{
    DeadLetter, DeadLetterReason, DeadLetters, DedupKey, Delivery, FingerprintPolicy, Identify, MessageId,
    Scope, Unsettled,
};
use futures_util::future::join_all;

use super::ordering::OrderingKey;
use super::{ReceiverState, Sender, in_progress, publish, unsettled_problem};
use crate::problem::{self, Problem};

/// Identifies verified events and enqueues them as jobs.
pub(super) struct Admission {
    pub(super) decoder: Option<JobDecoder>,
    pub(super) jobs: Jobs,
    pub(super) scope: Scope,
    pub(super) identify: Identify,
    pub(super) fingerprint: FingerprintPolicy,
    pub(super) ordering_key: Option<OrderingKey>,
    pub(super) missing_ids: MissingIds,
    pub(super) dead_letters: Arc<dyn DeadLetters>,
    pub(super) duplicates: DuplicateCounter,
}

impl Admission {
    /// Enqueues `events`. On success, each one is newly stored, already known, skipped or dead-lettered.
    pub(super) async fn accept(
        &self,
        endpoint: &ReceiverState,
        sender: &Sender,
        events: impl Iterator<Item = Delivery>,
    ) -> Result<(), Problem> {
        let events: Vec<_> = events.collect();
        let mut decoder = self.decoder.as_ref();
        let mut batch = Vec::new();
        let mut bytes = 0;
        let mut total = 0;
        for whole in events {
            for event in decode(sender, &mut decoder, whole).await? {
                if bytes >= JobDecoder::WRITE_BYTES || total >= MAX_JOB {
                    self.store(endpoint, sender, std::mem::take(&mut batch)).await?;
                    (bytes, total) = (0, 0);
                }
                bytes += JobDecoder::write_size(&event);
                // Events that the provider has split each repeat the headers.
                total += event.size();
                batch.push(event);
            }
        }
        self.store(endpoint, sender, batch).await
    }

    fn job(&self, id: &MessageId, event: &Delivery) -> Job {
        let decoded = self.decoder.as_ref().and_then(|decoder| decoder.fingerprint(event));
        let fingerprint = decoded.or_else(|| self.fingerprint.of(event));
        let job = Job::from_delivery(id.as_str(), event).compared_by(fingerprint);
        event.key().into_iter().fold(job, Job::ordering_key)
    }

    /// Enqueues `events`, in several writes if the store is too small for one.
    async fn store(
        &self,
        endpoint: &ReceiverState,
        sender: &Sender,
        events: Vec<Delivery>,
    ) -> Result<(), Problem> {
        let mut jobs = Vec::new();
        // The ID and the event of each job, unless it has a stand-in ID.
        let mut identified = Vec::new();
        let mut dead_letters = Vec::new();
        let dead_letter = |event, reason| DeadLetter::from_message(event, reason, endpoint.clock.wall());
        for event in events {
            let key = self.ordering_key.as_ref().and_then(|key| key.extract(&event));
            let key = key.map(Into::into).or_else(|| event.ordering_key().cloned());
            let event = event.with_key(key.map(|key| sender.ordering_key(key)));
            match self.identify.identify(&event) {
                Ok(id) => {
                    jobs.push(self.job(&id, &event));
                    identified.push(Some((id, event)));
                }
                Err(no_id) if self.missing_ids.skips(&event, &no_id) => {}
                Err(no_id) => {
                    endpoint.unusable.record(&no_id.without_content());
                    if let Some(job) = self.missing_ids.job(&event) {
                        jobs.push(job);
                        identified.push(None);
                    } else {
                        dead_letters.push(dead_letter(event, DeadLetterReason::BadId(no_id.to_string())));
                    }
                }
            }
        }
        let results = enqueue_events(&self.jobs, &self.identify, jobs).await.map_err(|error| {
            let first = identified.iter().flatten().next().map(|(id, _)| tracing::field::display(id));
            log_repeated!(error, format_args!("{} {error}", endpoint.position);
                endpoint = %endpoint.position, first, events = identified.len(), %error, "cannot store a webhook");
            problem::from_job_error(&error)
        })?;
        let is_in_progress = results.iter().any(|result| matches!(result, Err(JobError::InProgress(_))));
        for (identified, result) in identified.into_iter().zip(results) {
            if matches!(result, Ok(Enqueued::Known(_))) {
                self.duplicates.increment();
            }
            let (Some((id, event)), Err(JobError::Conflict(_))) = (identified, result) else { continue };
            endpoint.unusable.record("its ID was already used for a message with different content");
            dead_letters.push(
                dead_letter(event, DeadLetterReason::Conflict)
                    .naming(Some(DedupKey::new(self.scope.clone(), id))),
            );
        }
        join_all(
            dead_letters.into_iter().map(|dead_letter| publish(endpoint, &*self.dead_letters, dead_letter)),
        )
        .await
        .into_iter()
        .collect::<Result<(), _>>()?;
        if is_in_progress { Err(in_progress(std::time::Duration::ZERO)) } else { Ok(()) }
    }
}

/// Returns the events of `whole`. If there are none, it is stored as it is, and its worker decides. The same applies to
/// the rest of a webhook whose `decoder` is unavailable, if its sender does not retry.
async fn decode(
    sender: &Sender,
    decoder: &mut Option<&JobDecoder>,
    whole: Delivery,
) -> Result<Vec<Delivery>, Problem> {
    if let Some(available) = *decoder {
        match available.decode(&whole).await {
            Ok(events) if events.iter().all(|event| event.event().is_some()) => return Ok(events),
            Ok(_) => {}
            Err(not_now) if sender.provider.comes_back => {
                return Err(unsettled_problem(&Unsettled::NoIdNow(not_now)));
            }
            Err(_) => *decoder = None,
        }
    }
    Ok(vec![whole])
}
