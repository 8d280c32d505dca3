//! Dead letters are published first, and recorded then.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tracing::Instrument;

use super::activity::Wait;
use super::disposition::{Disposition, Settled, Unsettled};
use super::writer::write_one;
use super::{Flow, Lease};
use crate::claim::{Claim, Fence, Verb};
use crate::dead_letter::{DeadLetter, DeadLetterError, DeadLetterReason, DeadLetters};
use crate::error::ErrorChain;
use crate::jobs::{Kept, history};
use crate::message::Message;
use crate::message::delivery::Delivery;
use crate::message::id::DedupKey;
use crate::names;
use crate::outcome::FailReason;
use crate::unwind::{Caught, drop_caught, panic_text};

/// So many last errors are kept. Then all are forgotten: most are of letters that other processes have published.
const MOST_ERRORS: usize = 4096;

/// See [`Settings::originals`](crate::Settings::originals).
#[derive(Clone, Copy, Debug)]
pub(crate) struct Originals {
    pub(crate) keep: fn(Delivery) -> Delivery,
    pub(crate) restore: fn(Delivery) -> Delivery,
}

impl Default for Originals {
    fn default() -> Self {
        Self { keep: std::convert::identity, restore: std::convert::identity }
    }
}

#[derive(Debug)]
pub(crate) struct Publisher {
    destination: Option<Arc<dyn DeadLetters>>,
    keeps_letters: bool,
    pub(crate) originals: Originals,
    /// What the handlers failed of whose letters are not confirmed yet. No record has a place for it.
    last_errors: Mutex<HashMap<(DedupKey, Fence), String>>,
}

impl Publisher {
    pub(crate) fn new(
        destination: Option<Arc<dyn DeadLetters>>,
        keeps_letters: bool,
        originals: Originals,
    ) -> Self {
        Self { destination, keeps_letters, originals, last_errors: Mutex::default() }
    }

    fn last_errors(&self) -> MutexGuard<'_, HashMap<(DedupKey, Fence), String>> {
        self.last_errors.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn note_error(&self, claim: &Claim, error: Option<String>) {
        let mut errors = self.last_errors();
        if errors.len() >= MOST_ERRORS {
            errors.clear();
        }
        let error = error.map(|error| ErrorChain::from_display(&error).shortened());
        errors.extend(error.map(|error| ((claim.key.clone(), claim.generation), error)));
    }

    async fn publish(&self, letter: DeadLetter) -> Result<(), DeadLetterError> {
        let Some(destination) = &self.destination else {
            return Err(DeadLetterError::no_destination(letter.reason));
        };
        Caught::new(destination.publish(letter)).await.unwrap_or_else(|panic| {
            let error = DeadLetterError::new(format!("its destination panicked: {}", panic_text(&*panic)));
            drop_caught(panic);
            Err(error)
        })
    }
}

/// Publishes the letter that the store says is owed, and records it. Whatever goes wrong, it stays owed.
pub(super) async fn of_operation(
    flow: &Arc<Flow>,
    lease: &mut Lease,
    delivery: &Delivery,
    reason: FailReason,
    ran: bool,
) -> Result<Settled, Unsettled> {
    let Claim { key, generation, counters, first_at, .. } = lease.claim();
    let mut letter = DeadLetter::of_operation(
        delivery.clone(),
        key.clone(),
        *generation,
        reason.clone(),
        flow.clock.wall(),
    );
    let operation = (key.clone(), *generation);
    letter.last_error = flow.dead_letters.last_errors().get(&operation).cloned();
    // An attempt that ended in these words is in no counter: it was not charged.
    let uncounted = ran || matches!(reason, FailReason::Rejected(_) | FailReason::Parked(_));
    let attempts = counters.attempts().saturating_add(u32::from(uncounted));
    // Nobody has to look at a job that was not wanted any more.
    if lease.held.job.is_none() || reason != FailReason::cancelled() {
        tokio::select! {
            biased;
            sent = send(flow, letter.with_history(attempts, *first_at)) => sent?,
            () = lease.held.lost.raised() => return Err(Unsettled::LeaseLost),
        }
    }
    // Otherwise a store outage would publish the dead letter again after every lease.
    lease.unstored = Some(Box::new((Arc::clone(flow), Verb::DeadLettered)));
    write_one(flow, lease, Verb::DeadLettered).await?;
    flow.dead_letters.last_errors().remove(&operation);
    Ok(Settled::DeadLettered { reason: DeadLetterReason::Failed(reason), ran })
}

/// Publishes the letter of a message that has no operation of its own, and writes nothing. The key that it names, if any,
/// is another message's, or can't be read: it is for people who look into it.
pub(super) async fn of_message(flow: &Flow, message: &Message, reason: DeadLetterReason) -> Disposition {
    let letter = DeadLetter::of_message(message.delivery.clone(), reason.clone(), flow.clock.wall());
    match send(flow, letter.naming(message.key().cloned())).await {
        Ok(()) => Disposition::Settle(Settled::DeadLettered { reason, ran: false }),
        Err(unsettled) => Disposition::Unsettled(unsettled),
    }
}

/// What was given back from the store goes there again, and nowhere else. Of two places the broker comes first: it is away
/// more often, and each new try would store the letter once more.
async fn publish(flow: &Flow, mut letter: DeadLetter) -> Result<(), DeadLetterError> {
    let Flow { dead_letters: publisher, identifier, client, .. } = flow;
    let is_redriven = !flow.of_jobs && identifier.job(&letter.delivery).is_some();
    if !is_redriven && (!publisher.keeps_letters || flow.of_jobs && publisher.destination.is_some()) {
        return publisher.publish(letter).await;
    }
    if !is_redriven && publisher.destination.is_some() {
        publisher.publish(letter.clone()).await?;
    }
    letter.delivery = (publisher.originals.keep)(letter.delivery);
    let entry = Kept::of(&letter, &identifier.scope).entry(&identifier.queue);
    let entry = entry.ok_or_else(|| DeadLetterError::new("it can't be encoded for the store"))?;
    let (reason, history) =
        (letter.reason.code().to_owned(), history(letter.attempts, letter.words().as_deref()));
    let bury =
        async { client.store.queue().ok_or_else(crate::store::no_queue)?.bury(entry, reason, history).await };
    let buried = client.call(bury, client.longest_call()).await;
    buried.map_err(|error| DeadLetterError::new(error.to_string()).with_source(error))
}

async fn send(flow: &Flow, letter: DeadLetter) -> Result<(), Unsettled> {
    let span = flow.spans.dead_letter(&flow.identifier.scope, letter.key.as_ref(), &letter);
    let (key, position) = (letter.key.as_ref().map(ToString::to_string), letter.delivery.position().clone());
    let (reason, attempts, scope) = (letter.reason.code(), letter.attempts, flow.client.scope_label.clone());
    let _waiting = flow.client.activity.waiting(Wait::DeadLetter);
    let sent = publish(flow, letter).instrument(span.clone()).await;
    let _in_span = span.enter();
    if let Err(error) = sent {
        tracing::error!(key, %position, attempts, reason, %error, "dead letter not confirmed");
        metrics::counter!(names::DEAD_LETTER_ERRORS, "scope" => scope).increment(1);
        return Err(Unsettled::DeadLetter(error));
    }
    tracing::warn!(key, %position, attempts, reason, "dead letter published");
    metrics::counter!(names::DEAD_LETTERED, "scope" => scope, "reason" => reason).increment(1);
    Ok(())
}
