//! The mode `accept`: the events of a webhook are stored, its sender is answered, and a worker runs the handler afterwards.
//!
//! The signature is checked once, at the door. When the handler runs, its time can be too old.

use std::sync::Arc;

use einmal::jobs::{Enqueued, Job, Jobs};
use einmal::{
    DeadLetter, DeadLetterReason, DeadLetters, DedupKey, Delivery, FingerprintPolicy, Identify, MessageId,
    Scope,
};
use futures_util::future::join_all;

use super::{Endpoint, in_progress, publish};
use crate::names;
use crate::problem::{self, Problem};

pub(super) struct Admission {
    pub(super) jobs: Jobs,
    pub(super) scope: Scope,
    pub(super) identify: Identify,
    pub(super) fingerprint: FingerprintPolicy,
    pub(super) dead_letters: Arc<dyn DeadLetters>,
}

impl Admission {
    /// When this returns, each of `events` is stored, known or a dead letter.
    pub(super) async fn accept(
        &self,
        endpoint: &Endpoint,
        events: impl Iterator<Item = Delivery>,
    ) -> Result<(), Problem> {
        let (mut identified, mut dead_letters) = (Vec::new(), Vec::new());
        let dead_letter = |event, reason| DeadLetter::of_message(event, reason, endpoint.clock.wall());
        for event in events {
            match self.identify.identify(&event) {
                Ok(id) => identified.push((id, event)),
                Err(no_id) => dead_letters.push(dead_letter(event, DeadLetterReason::BadId(no_id.to_string()))),
            }
        }
        let job = |(id, event): &(MessageId, _)| {
            Job::of_delivery(id.as_str(), event).compared_by(self.fingerprint.of(event))
        };
        let results = self.jobs.enqueue_all(identified.iter().map(job)).await.map_err(|error| {
            let first = identified.first().map(|(id, _)| tracing::field::display(id));
            tracing::error!(endpoint = %endpoint.position, first, events = identified.len(), %error, "a webhook can't be stored");
            problem::from_job_error(&error)
        })?;
        let is_in_progress = results.contains(&Enqueued::InProgress);
        for ((id, event), _) in
            identified.into_iter().zip(results).filter(|(_, result)| *result == Enqueued::Conflict)
        {
            dead_letters.push(
                dead_letter(event, DeadLetterReason::Conflict).naming(Some(DedupKey::new(self.scope.clone(), id))),
            );
        }
        join_all(dead_letters.into_iter().map(|dead_letter| publish(endpoint, &*self.dead_letters, dead_letter)))
            .await
            .into_iter()
            .collect::<Result<(), _>>()?;
        if is_in_progress { Err(in_progress(std::time::Duration::ZERO)) } else { Ok(()) }
    }
}

/// A webhook whose signature fits was not taken, and its sender does not come again by itself.
pub(super) fn lost(endpoint: &Endpoint, problem: &Problem) {
    let code = problem.code();
    tracing::error!(endpoint = %endpoint.position, code, "a webhook was refused, and its sender does not send it again: redeliver it by hand");
    metrics::counter!(names::WEBHOOKS_LOST, "scope" => Arc::clone(endpoint.position.source()), "answer" => code).increment(1);
}
