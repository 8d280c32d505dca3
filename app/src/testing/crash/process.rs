//! A simulated process, which delivers one message until it is settled, and is replaced when it crashes.

use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use einmal::claim::Claim;
use einmal::{DedupStore, DedupStoreExt, Delivery, Run};

use super::injector::{Injector, Interruptible};
use super::store::InterruptibleStore;
use crate::testing::{Harness, Outcome, lock, or_panic};

const MAX_DELIVERIES: u32 = 50;

#[derive(Clone)]
pub(super) enum Input {
    Json { id: String, payload: Vec<u8> },
    Delivery(Delivery),
}

/// The ends of a message whose effects are worth observing.
pub(super) enum End {
    Handled,
    Skipped,
    Parked(String),
}

/// The types of the store and the handler are erased, so that this code is compiled once for all tests.
pub(super) struct Process(Box<Harness<InterruptibleStore, Interruptible>>);

impl Process {
    /// Takes the handler and the settings from `started`, and what survives a crash from `first`.
    pub(super) fn new<S: DedupStore + Clone, R: Run>(
        first: &Harness<S, R>,
        started: &Harness<S, R>,
        injector: Arc<Injector>,
    ) -> Self {
        let handler = or_panic(lock(&started.handler).take().ok_or("`start` must return an unused harness"));
        Self(Box::new(Harness {
            store: InterruptibleStore {
                inner: Arc::new(first.store.clone()),
                injector: Arc::clone(&injector),
            },
            run_id: first.run_id,
            settings: started.settings.clone(),
            id_header: started.id_header.clone(),
            destinations: started.destinations.clone(),
            dead_letters: first.dead_letters.clone(),
            last_error: Mutex::default(),
            handler: Mutex::new(Some(Interruptible { inner: Box::new(handler), injector })),
            idempotent: OnceLock::new(),
        }))
    }

    /// Delivers `input` until it is settled. An error says why it was not handled.
    pub(super) async fn run(mut self, input: &Input, restart: &dyn Fn() -> Self) -> Result<End, String> {
        let mut delivery = match input {
            Input::Json { id, payload } => self.0.delivery(id, payload.clone()),
            Input::Delivery(delivery) => delivery.clone(),
        };
        let mut abandoned = None;
        let mut last_error = String::new();
        for number in 0..MAX_DELIVERIES {
            // This is repeated, because a server may still be rolling back a transaction that locks the record.
            if let Some(claim) = &abandoned {
                self.expire(claim).await;
            }
            let injector = Arc::clone(&self.0.store.injector);
            let outcome = injector.crashed.run_until_cancelled(Box::pin(self.0.process(&delivery))).await;
            delivery = delivery.with_redelivered(true);
            last_error = match outcome {
                None => {
                    drop(self);
                    (self, abandoned) = (restart(), injector.claim());
                    continue;
                }
                Some(Outcome::Duplicate) if number == 0 => {
                    return Err("the message is a duplicate; open or connect the store in `setup`".to_owned());
                }
                Some(Outcome::Handled | Outcome::Duplicate | Outcome::DeadLettered) => return self.end(),
                Some(Outcome::Skipped) => return Ok(End::Skipped),
                Some(Outcome::Retry) => self.0.last_error().unwrap_or_default(),
                Some(Outcome::Postponed) => {
                    self.0.last_error().unwrap_or_else(|| "it is postponed".to_owned())
                }
                Some(Outcome::Unsettled(cause)) => cause,
            };
            tokio::time::sleep(Duration::from_millis(number.into())).await;
        }
        Err(format!("the message is not settled after {MAX_DELIVERIES} deliveries: {last_error}"))
    }

    /// Ends the lease of a crashed attempt now. A release would hide the interruption from the next attempt.
    async fn expire(&self, claim: &Claim) {
        let mut claim = claim.clone();
        claim.rules.lease = Duration::ZERO;
        // The store refuses a claim that was provisional or is taken over, and the delivery reports an outage.
        drop(self.0.store.renew(&claim).await);
    }

    fn end(&self) -> Result<End, String> {
        let Some(dead_letter) = self.0.dead_letters().pop() else { return Ok(End::Handled) };
        let mut causes: Vec<_> =
            dead_letter.reason.detail().into_iter().chain(dead_letter.last_error.as_deref()).collect();
        causes.dedup();
        match dead_letter.reason.code() {
            "parked" | "too_old" => Ok(End::Parked(causes.join(": "))),
            code => Err(format!("the message was dead-lettered ({code}): {}", causes.join(": "))),
        }
    }
}
