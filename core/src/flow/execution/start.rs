//! The start of a run: the one place that decides whether a claimed message reaches its handler now.
//!
//! A message is admitted before its claim, and can then wait for minutes: for an isolated run, for a connection, or
//! for another run after a conflict or a bisection. So the pause, the circuit breaker and the rate limit are applied
//! here, after all of those waits. A message that is held back releases its claim and queues for a new admission.
//!
//! Middleware and a `prepare` step run without a slot, so such a run returns here when it begins its transaction.
//!
//! A message waits for its connection after its claim, so that claims overlap with running transactions and a duplicate
//! needs no connection. Middleware and `prepare` run before that wait, because they can hold locks of their own.
//!
//! Invariant: Flow control applies after every wait, and waiting for a connection is no outage.
//! Tested by `message_that_waits_for_a_connection_stays_ready_and_does_not_start_in_a_pause`.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;

use super::{expiry, recover};
use crate::activity::Wait;
use crate::cancellation::Stop;
use crate::clock::timeout;
use crate::flow::admission::control::Reservation;
use crate::flow::disposition::Unsettled;
use crate::flow::{AttemptError, Flow, IsolationPermit, Lease};
use crate::handler::{Context, Hold, Run, TxGate};
use crate::store::tx_capacity::{TxCapacity, TxSlot};
use crate::unwind::caught;

/// How often a message that waits for a connection checks whether it should give up its claim. It is also how long a
/// job counts as not cancelled after the store has said so.
pub(super) const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long an isolated run waits for a connection. No other handler in the process can start meanwhile.
const MAX_ISOLATED_WAIT: Duration = Duration::from_secs(5);
/// How long the other handlers then run before it tries again.
const ISOLATION_RETRY_DELAY: Duration = Duration::from_secs(30);

/// Who starts a run.
#[derive(Clone, Copy)]
pub(crate) enum Starter<'a> {
    /// A worker, which waits for a connection until this signal says that no more work may start.
    Worker(Stop<'a>),
    /// A caller that waits for the result. Flow control does not apply to it.
    Request,
}

impl Starter<'_> {
    /// Returns whether a pause or an open breaker holds back the message of `lease`. This takes no lock.
    pub(in crate::flow) fn holds_back(self, flow: &Flow, lease: &Lease) -> bool {
        matches!(self, Self::Worker(_)) && lease.admission.is_revoked(flow)
    }
}

impl From<Hold> for AttemptError {
    fn from(hold: Hold) -> Self {
        match hold {
            Hold::Readmit => Self::HeldBack,
            Hold::Postpone(delay) => Self::Postponed(delay),
            Hold::Expired => expiry::failure(),
            Hold::TimedOut(error) => Self::Stopped(Unsettled::Store(error)),
        }
    }
}

/// Returns whether another message's commit may begin the transaction of `lease`. Nothing must be left to wait for.
pub(in crate::flow) fn may_begin_ahead(flow: &Flow, lease: &Lease) -> bool {
    flow.tx.single_write.as_ref().is_some_and(|state| state.begins_ahead)
        && lease.is_provisional()
        && flow.control.as_ref().is_none_or(|control| control.rate_interval().is_none())
}

/// The start of one run. A batch uses the lease and context of its first message.
pub(in crate::flow) struct StartGate<'a> {
    starter: Starter<'a>,
    flow: &'a Flow,
    lease: &'a Lease,
    /// The partition in whose turn the run gets a connection.
    pub(in crate::flow) partition: Option<u64>,
    pub(in crate::flow) reservation: Reservation,
}

impl<'a> StartGate<'a> {
    pub(in crate::flow) fn new(starter: Starter<'a>, flow: &'a Flow, lease: &'a Lease) -> Self {
        Self { starter, flow, lease, partition: None, reservation: Reservation::default() }
    }

    /// Waits until the handler may start, and returns the slot for its transaction if it needs one now. `inherited` is
    /// the slot of the previous commit, which may already have begun this transaction.
    pub(in crate::flow) async fn start(
        &mut self,
        handler: &dyn Run,
        contexts: &[Context],
        inherited: Option<TxSlot>,
    ) -> Result<Option<TxSlot>, Hold> {
        if let Err(hold) = self.check_server(contexts) {
            Box::pin(self.wait_for_drain()).await;
            return Err(hold);
        }
        let first = contexts.first().filter(|_| handler.uses_transactions());
        self.partition = first.and_then(|first| {
            self.flow.tx.share.partition(first.delivery().position(), self.lease.is_queued())
        });
        // If a router's selector panics, it does so again in the run, where that is reported.
        let capacity = || caught(|| handler.tx_capacity(contexts.first()?))?;
        // Middleware and steps must not run with an inherited slot either.
        let mut slot = match inherited {
            Some(slot) => (handler.begins_immediately() || capacity().is_some()).then_some(slot),
            None => capacity().map(|capacity| self.request_slot(capacity)),
        };
        if let (Some(slot), Starter::Worker(_)) = (&mut slot, self.starter) {
            slot.mark_direct();
        }
        if let Some(slot) = slot.as_mut().filter(|slot| !slot.is_granted()) {
            if may_begin_ahead(self.flow, self.lease) {
                slot.offer(Arc::clone(&self.lease.held) as _);
            }
            self.wait_for_slot(slot, false).await?;
        }
        self.check()?;
        self.reservation = self.lease.admission.schedule_start().ok_or(Hold::Readmit)?;
        let delayed = self.delay(self.reservation.delay).await;
        delayed.and_then(|()| self.check_expiry(contexts)).inspect_err(|_| self.cancel())?;
        Ok(slot)
    }

    /// Keeps a message that a failover holds back from claiming again and again until its adapter notices.
    async fn wait_for_drain(&self) {
        if let Starter::Worker(closing) = self.starter {
            timeout(&*self.flow.clock, RECHECK_INTERVAL, closing.requested()).await;
        }
    }

    fn request_slot(&self, capacity: &TxCapacity) -> TxSlot {
        self.flow.schedule.connections.get_or_init(|| capacity.max_per_consumer());
        self.flow.tx.capacity.get_or_init(|| capacity.clone());
        if matches!(self.starter, Starter::Request) {
            self.flow.tx.share.mark_as_requests();
        }
        capacity.request(&self.flow.tx.share, self.partition)
    }

    /// Tells the rate limit that the handler did not start after all.
    pub(in crate::flow) fn cancel(&self) {
        if let Some(control) = &self.flow.control {
            control.cancel_start(&self.reservation);
        }
    }

    fn check(&self) -> Result<(), Hold> {
        if self.holds_back() { Err(Hold::Readmit) } else { Ok(()) }
    }

    async fn delay(&self, delay: Duration) -> Result<(), Hold> {
        if delay.is_zero() {
            return Ok(());
        }
        self.flow.clock.sleep(delay).await;
        self.check()
    }

    async fn wait_for_slot(&self, slot: &mut TxSlot, has_started: bool) -> Result<(), Hold> {
        let flow = self.flow;
        let lease = self.lease;
        let Starter::Worker(closing) = self.starter else {
            return Box::pin(slot.granted_in_time(&*flow.clock)).await.map_err(Hold::TimedOut);
        };
        let began = flow.clock.monotonic();
        let _waiting = flow.client.activity.waiting(Wait::Connection);
        let mut was_successor = false;
        loop {
            tokio::select! {
                biased;
                () = closing.requested(), if !has_started => return Err(Hold::Readmit),
                () = slot.granted() => break,
                () = flow.clock.sleep(RECHECK_INTERVAL) => {}
            }
            // An isolated run blocks the whole process while it waits for this message's permit.
            let blocks_isolation = !lease.runs_in_isolation() && IsolationPermit::try_shared().is_none();
            // The commit that was to begin this transaction hangs, and other connections may be free.
            let is_stuck = std::mem::replace(&mut was_successor, slot.is_successor()) && was_successor;
            if blocks_isolation || is_stuck || (!has_started && self.holds_back()) {
                return Err(Hold::Readmit);
            }
            if lease.runs_in_isolation() && flow.clock.monotonic() >= began + MAX_ISOLATED_WAIT {
                let (key, position, _) = lease.log_fields();
                tracing::warn!(%key, position, "an isolated run is postponed, because no connection is free");
                // If the record expired during the delay, its interruptions would be forgotten.
                return Err(Hold::Postpone(ISOLATION_RETRY_DELAY.min(lease.claim().rules.retention / 2)));
            }
        }
        // The job's next claim records the cancellation.
        if !has_started
            && lease.is_queued()
            && matches!(Box::pin(recover::is_cancelled(flow, lease)).await, Ok(true))
        {
            return Err(Hold::Readmit);
        }
        Ok(())
    }
}

#[async_trait]
impl TxGate for StartGate<'_> {
    fn holds_back(&self) -> bool {
        self.starter.holds_back(self.flow, self.lease)
    }

    fn check_server(&self, contexts: &[Context]) -> Result<(), Hold> {
        self.flow.check_server(contexts)
    }

    fn check_expiry(&self, contexts: &[Context]) -> Result<(), Hold> {
        expiry::check_start(self.flow, contexts)
    }

    async fn acquire(&self, capacity: &TxCapacity, has_started: bool) -> Result<TxSlot, Hold> {
        let mut slot = self.request_slot(capacity);
        if slot.is_granted() {
            return Ok(slot);
        }
        self.wait_for_slot(&mut slot, has_started).await?;
        if !has_started {
            self.check()?;
            if let Some(control) = &self.flow.control {
                self.delay(control.reschedule_start(&self.reservation).ok_or(Hold::Readmit)?).await?;
            }
        }
        Ok(slot)
    }
}
