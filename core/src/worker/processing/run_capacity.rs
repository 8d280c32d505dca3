//! [`RunCapacity`], what a lane or the unordered dispatcher acquires before it claims a message or a batch.
//!
//! `ARCHITECTURE.md` lists these waits among all others, with the reason for each.

use crate::flow::admission::control::Admission;
use crate::flow::{BatchSlot, IsolationPermit};
use crate::worker::state::Shared;
use crate::worker::state::fair_semaphore::FairPermit;

/// What a message or a batch holds while it is claimed and runs.
///
/// The claim moves the isolation permit and the admission into the leases. The slots are released in their order here,
/// which is the reverse of the order in which they were acquired.
pub(super) struct RunCapacity {
    /// Limits starts during a pause, behind a circuit breaker, and under a rate limit.
    pub(super) admission: Admission,
    /// Limits the concurrent calls of a batch handler. `None` for any other handler.
    pub(super) batch_slot: Option<BatchSlot>,
    /// Limits the concurrent handlers of the worker.
    pub(super) handler_slot: FairPermit,
    /// Limits how many handler slots go to slow lanes. `None` for anything but a slow lane.
    pub(super) slow_lane_slot: Option<FairPermit>,
    /// Keeps an isolated run from starting meanwhile.
    pub(super) isolation_permit: IsolationPermit,
}

impl RunCapacity {
    /// Waits for the parts that follow the handler slot. This is cancel safe.
    pub(super) async fn acquire_rest(shared: &Shared, handler_slot: FairPermit) -> Self {
        let batch_slot = shared.acquire_batch_slot().await;
        let (admission, isolation_permit) = Admission::acquire(&shared.flow).await;
        Self { admission, batch_slot, handler_slot, slow_lane_slot: None, isolation_permit }
    }
}
