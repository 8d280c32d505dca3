//! A delivery on its way through the worker.

use std::sync::Arc;
use std::time::Duration;

use super::Shared;
use super::budget::Place;
use super::source::{Ack, Assignment, Incoming};
use super::tally::Final;
use crate::claim::Token;
use crate::delivery::Delivery;
use crate::id::DedupKey;
use crate::identify::{Identified, Identity};
use crate::names;
use crate::quiet::caught_at;
use crate::settle::{Later, Settled, Unsettled};
use crate::stop::Stop;

/// A delivery, the right to settle it, and its place in the budget. Dropped without an answer it counts as
/// unsettled.
pub(crate) struct Item<A: Ack> {
    pub(crate) delivery: Delivery,
    /// What it is, once that [is found](Item::identify).
    pub(crate) identified: Option<Identified>,
    /// Names its next claim. Kept as long as the store answers claims with errors, so that a claim whose
    /// answer was lost is found again; a new one as soon as there was an answer.
    pub(crate) token: Token,
    /// Whether the mode `Observe` has counted it.
    pub(crate) counted: bool,
    pub(crate) assignment: Assignment,
    ack: Option<A>,
    shared: Arc<Shared>,
    received_at: Duration,
    _place: Place,
}

impl<A: Ack> Item<A> {
    pub(crate) fn new(incoming: Incoming<A>, shared: &Arc<Shared>) -> Self {
        let Incoming { delivery, assignment, ack } = incoming;
        let received_at = shared.engine.clock.monotonic();
        let place = shared.budget.take(received_at, delivery.position().clone(), delivery.size());
        shared.tally.received();
        let (token, shared) = (Token::random(), Arc::clone(shared));
        Self {
            delivery,
            identified: None,
            token,
            counted: false,
            assignment,
            ack: Some(ack),
            shared,
            received_at,
            _place: place,
        }
    }

    /// Finds out what it is, unless that is known.
    pub(crate) async fn identify(&mut self) -> Result<(), Unsettled> {
        if self.identified.is_none() {
            self.identified = Some(self.shared.engine.identify(&self.delivery, self.no_start()).await?);
        }
        Ok(())
    }

    /// `None` when it has none, or none is known yet.
    pub(crate) fn identity(&self) -> Option<&Identity> {
        self.identified.as_ref()?.as_ref().ok()
    }

    pub(crate) fn key(&self) -> Option<&DedupKey> {
        self.identity().map(|identity| &identity.key)
    }

    /// Asked for when nothing more should be started for this delivery.
    pub(crate) fn no_start(&self) -> Stop<'_> {
        Stop::either(&self.shared.closing, &self.assignment.closing)
    }

    /// Whether [that](Item::no_start) is asked for by now.
    pub(crate) fn is_closing(&self) -> bool {
        self.shared.closing.is_cancelled() || self.assignment.closing.is_cancelled()
    }

    /// Asked for when what runs for this delivery must end.
    pub(crate) fn no_more(&self) -> Stop<'_> {
        Stop::either(&self.shared.cancelled, &self.assignment.lost)
    }

    /// Settles it with its broker, unless it is another's by now. What `settled` says is durable.
    pub(crate) fn settle(mut self, settled: &Settled) {
        if self.assignment.lost.is_cancelled() {
            return;
        }
        if let Some(ack) = self.ack.take() {
            // An ack that is lost means another delivery, which the outcome answers.
            let _ = caught_at(self.delivery.position(), || ack.settle_as(settled));
            let seconds = self.shared.engine.clock.monotonic().saturating_sub(self.received_at).as_secs_f64();
            let scope = Arc::clone(&self.shared.engine.scope_label);
            metrics::histogram!(names::SETTLE_SECONDS, "scope" => scope).record(seconds);
            self.shared.tally.answered(Final::of(settled));
        }
    }

    /// Gives it back to its broker, if that takes it, to come again after about `delay`. Whether it is gone.
    pub(crate) async fn return_later(&mut self, why: Later, delay: Duration) -> bool {
        let Some(ack) = self.ack.as_mut().filter(|_| !self.assignment.closing.is_cancelled()) else {
            return false;
        };
        let returned = match why {
            Later::Failed => ack.return_failed(delay).await,
            _ => ack.return_later(delay).await,
        };
        if returned {
            self.ack = None;
            self.shared.tally.answered(if why == Later::InProgress {
                Final::InProgress
            } else {
                Final::NotYet
            });
        }
        returned
    }
}

impl<A: Ack> Drop for Item<A> {
    fn drop(&mut self) {
        if self.ack.is_some() {
            self.shared.tally.answered(Final::Unsettled);
        }
    }
}
