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

pub(super) struct Door {
    pub(super) jobs: Jobs,
    pub(super) scope: Scope,
    pub(super) identify: Identify,
    pub(super) fingerprint: FingerprintPolicy,
    pub(super) letters: Arc<dyn DeadLetters>,
}

impl Door {
    /// When this returns, each of `events` is stored, known or a dead letter.
    pub(super) async fn accept(
        &self,
        endpoint: &Endpoint,
        events: impl Iterator<Item = Delivery>,
    ) -> Result<(), Problem> {
        let (mut named, mut letters) = (Vec::new(), Vec::new());
        let letter = |event, reason| DeadLetter::of_message(event, reason, endpoint.clock.wall());
        for event in events {
            match self.identify.identify(&event) {
                Ok(id) => named.push((id, event)),
                Err(no_id) => letters.push(letter(event, DeadLetterReason::BadId(no_id.to_string()))),
            }
        }
        let job = |(id, event): &(MessageId, _)| {
            Job::of_delivery(id.as_str(), event).compared_by(self.fingerprint.of(event))
        };
        let answers = self.jobs.enqueue_all(named.iter().map(job)).await.map_err(|error| {
            let first = named.first().map(|(id, _)| tracing::field::display(id));
            tracing::error!(endpoint = %endpoint.position, first, events = named.len(), %error, "a webhook can't be stored");
            problem::of_job(&error)
        })?;
        let is_elsewhere = answers.contains(&Enqueued::InProgress);
        for ((id, event), _) in
            named.into_iter().zip(answers).filter(|(_, answer)| *answer == Enqueued::Conflict)
        {
            letters.push(
                letter(event, DeadLetterReason::Conflict).naming(Some(DedupKey::new(self.scope.clone(), id))),
            );
        }
        join_all(letters.into_iter().map(|letter| publish(endpoint, &*self.letters, letter)))
            .await
            .into_iter()
            .collect::<Result<(), _>>()?;
        if is_elsewhere { Err(in_progress(std::time::Duration::ZERO)) } else { Ok(()) }
    }
}

/// A webhook whose signature fits was not taken, and its sender does not come again by itself.
pub(super) fn lost(endpoint: &Endpoint, problem: &Problem) {
    let code = problem.code();
    tracing::error!(endpoint = %endpoint.position, code, "a webhook was refused, and its sender does not send it again: redeliver it by hand");
    metrics::counter!(names::WEBHOOKS_LOST, "scope" => Arc::clone(endpoint.position.source()), "answer" => code).increment(1);
}
