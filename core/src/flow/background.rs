//! Stores the outcomes of finished handlers whose delivery or caller is gone.
//!
//! A finished outcome belongs to the process. It is retried here until the store accepts or refuses it. Its key stays held
//! in this process meanwhile, so a redelivery waits for the outcome instead of running the handler again.

use std::sync::Arc;

use tokio::sync::watch;

use super::disposition::Unsettled;
use super::writer::{Entry, Until, Writer};
use super::{Completion, Flow, Lease, Order};
use crate::claim::Verb;
use crate::error::{StoreError, StoreErrorKind};
use crate::store::queue::Attached;

/// At this size of the backlog, no new key is claimed.
const MAX_BYTES: usize = 64 * 1024 * 1024;
/// The approximate memory that an outcome takes in addition to its result and its outbox messages.
const OVERHEAD_BYTES: usize = 4096;

/// The outcomes of one flow that are being stored in the background.
#[derive(Debug, Default)]
pub(crate) struct Backlog(watch::Sender<Totals>);

#[derive(Debug, Default)]
struct Totals {
    outcomes: usize,
    bytes: usize,
}

impl Backlog {
    pub(crate) fn len(&self) -> usize {
        self.0.borrow().outcomes
    }

    pub(crate) async fn drained(&self) {
        // This fails only without a sender, and `self` holds the sender.
        drop(self.0.subscribe().wait_for(|totals| totals.outcomes == 0).await);
    }

    /// A finished outcome is never dropped, so the limit is applied before new work starts.
    pub(super) fn check_capacity(&self) -> Result<(), StoreError> {
        let totals = self.0.borrow();
        if totals.bytes < MAX_BYTES {
            return Ok(());
        }
        let message = format!(
            "{} finished outcomes are waiting for the store, which is the limit of {} MiB; no new work starts until the store \
             accepts them",
            totals.outcomes,
            MAX_BYTES >> 20
        );
        Err(StoreError::new(StoreErrorKind::Full, message).without_advice())
    }
}

/// What a finished handler has left to be stored.
pub(crate) enum Finished {
    Completion(Completion),
    /// The handler has rejected or parked the message, or the dead letter has been published.
    Failure(Lease, Verb),
}

/// An outcome that counts towards the backlog for as long as it lives.
struct Counted {
    finished: Finished,
    share: Share,
}

struct Share(Arc<Flow>, usize);

impl Share {
    fn new(flow: &Arc<Flow>, bytes: usize) -> Self {
        flow.backlog.0.send_modify(|totals| {
            totals.outcomes += 1;
            totals.bytes += bytes;
        });
        Self(Arc::clone(flow), bytes)
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.0.backlog.0.send_modify(|totals| {
            totals.outcomes -= 1;
            totals.bytes -= self.1;
        });
    }
}

impl Entry for Counted {
    fn lease(&self) -> &Lease {
        match &self.finished {
            Finished::Completion(completion) => &completion.lease,
            Finished::Failure(lease, _) => lease,
        }
    }

    fn verb(&self) -> Verb {
        match &self.finished {
            Finished::Completion(completion) => completion.verb(),
            Finished::Failure(_, verb) => verb.clone(),
        }
    }

    fn attached(&self) -> Option<Attached> {
        match &self.finished {
            Finished::Completion(completion) => completion.attached(),
            Finished::Failure(lease, verb) => lease.attached(verb, None),
        }
    }

    fn until(&self) -> Until<'_> {
        Until::Stored
    }
}

/// Stores `outcomes` in a task of their own, in the given order.
pub(crate) fn store(flow: &Arc<Flow>, order: Order, outcomes: impl IntoIterator<Item = Finished>) {
    let count = |mut finished: Finished| {
        let (bytes, lease) = match &mut finished {
            Finished::Completion(completion) => (completion.size(), &mut completion.lease),
            Finished::Failure(lease, _) => (0, lease),
        };
        // A message that ran in isolation must not block every handler in the process for a whole outage.
        lease.permit = None;
        Counted { finished, share: Share::new(flow, bytes + OVERHEAD_BYTES) }
    };
    let outcomes: Vec<_> = outcomes.into_iter().map(count).collect();
    // There is no runtime if the caller's future is dropped outside of one.
    if let (false, Ok(runtime)) = (outcomes.is_empty(), tokio::runtime::Handle::try_current()) {
        runtime.spawn(write_all(Arc::clone(flow), order, outcomes));
    }
}

async fn write_all(flow: Arc<Flow>, order: Order, outcomes: Vec<Counted>) {
    let mut writer = Writer::new(&flow, order);
    outcomes.into_iter().for_each(|outcome| writer.push(outcome));
    while !writer.entries().is_empty() {
        let (mut to_release, mut shares) = (Vec::new(), Vec::new());
        writer
            .step(|outcome, result| {
                log(outcome.lease(), result.as_ref().err());
                shares.push(outcome.share);
                match (outcome.finished, result) {
                    (Finished::Completion(completion), Ok(_)) => drop(completion.finish(&flow)),
                    (Finished::Failure(_, Verb::DeadLettered), Ok(_)) => {}
                    (_, Err(refused)) if !refused.leaves_claim() => {}
                    // After a rejection, the next delivery claims the key and publishes the dead letter.
                    (Finished::Completion(Completion { lease, .. }) | Finished::Failure(lease, _), _) => {
                        to_release.push(lease);
                    }
                }
            })
            .await;
        Lease::give_back_all(to_release).await;
    }
}

fn log(lease: &Lease, problem: Option<&Unsettled>) {
    let (key, position, attempt) = lease.log_fields();
    match problem {
        None => tracing::info!(%key, position, attempt, "the outcome was stored in the background"),
        Some(problem) => {
            tracing::error!(%key, position, attempt, %problem, "the outcome could not be stored")
        }
    }
}
