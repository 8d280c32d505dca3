//! The start of a run: the one place that decides whether a claimed message reaches its handler now.
//!
//! A message is admitted before its claim, and can then wait for minutes: for an isolated run, for a connection, or
//! for another run after a conflict or a bisection. So the pause, the circuit breaker and the rate limit are applied
//! here, after all of those waits. A message that is held back releases its claim and queues for a new admission.

use std::time::Duration;

use super::disposition::Unsettled;
use super::{AttemptError, Flow, Lease, RunPermit, recover};
use crate::activity::Wait;
use crate::cancellation::Stop;
use crate::handler::{Context, Run};
use crate::store::tx_capacity::TxSlot;
use crate::unwind::caught;

/// How often a message that waits for a connection checks whether it should give up its claim.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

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
    pub(super) fn holds_back(self, flow: &Flow, lease: &Lease) -> bool {
        matches!(self, Self::Worker(_)) && lease.admission.is_revoked(flow)
    }

    /// Waits until the handler may start, and returns the slot for its transaction if it needs one. `inherited` is
    /// the slot of a transaction that is already begun. A batch passes the lease and context of its first message.
    pub(super) async fn start(
        self,
        flow: &Flow,
        handler: &dyn Run,
        (lease, context): (&Lease, &Context),
        inherited: Option<TxSlot>,
    ) -> Result<Option<TxSlot>, AttemptError> {
        // If a router's selector panics, it does so again in the run, where that is reported.
        let request = || Some(caught(|| handler.tx_capacity(context))??.request(&flow.tx_share));
        let mut slot = inherited.or_else(request);
        if let Some(slot) = slot.as_mut().filter(|slot| !slot.is_granted()) {
            self.wait_for_slot(flow, lease, slot).await?;
        }
        let check = || if self.holds_back(flow, lease) { Err(AttemptError::HeldBack) } else { Ok(()) };
        check()?;
        let delay = lease.admission.schedule_start().ok_or(AttemptError::HeldBack)?;
        if !delay.is_zero() {
            flow.clock.sleep(delay).await;
            check()?;
        }
        Ok(slot)
    }

    async fn wait_for_slot(self, flow: &Flow, lease: &Lease, slot: &mut TxSlot) -> Result<(), AttemptError> {
        let Self::Worker(closing) = self else {
            let granted = Box::pin(slot.granted_in_time(&*flow.clock)).await;
            return granted.map_err(|error| AttemptError::Stopped(Unsettled::Store(error)));
        };
        let (began, _waiting) = (flow.clock.monotonic(), flow.client.activity.waiting(Wait::Connection));
        loop {
            tokio::select! {
                biased;
                () = closing.requested() => return Err(AttemptError::HeldBack),
                () = slot.granted() => break,
                () = flow.clock.sleep(RECHECK_INTERVAL) => {}
            }
            // An isolated run blocks the whole process while it waits for this message's permit.
            let blocks_isolation = !lease.runs_in_isolation() && RunPermit::try_shared().is_none();
            if blocks_isolation || self.holds_back(flow, lease) {
                return Err(AttemptError::HeldBack);
            }
        }
        // The job's next claim records the cancellation.
        if flow.clock.monotonic() > began + RECHECK_INTERVAL
            && matches!(Box::pin(recover::is_cancelled(flow, lease)).await, Ok(true))
        {
            return Err(AttemptError::HeldBack);
        }
        Ok(())
    }
}
