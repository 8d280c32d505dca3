//! The state of a worker and of its messages in flight, which all its stages share.
//!
//! This is the lowest layer of `worker`. The stages above it add their own methods to these types.

pub(super) mod blocked_partitions;
pub(super) mod budget;
pub(super) mod content;
pub(crate) mod counters;
pub(super) mod fair_semaphore;
pub(super) mod handovers;
pub(super) mod in_flight;
pub(super) mod lane_id;
pub(super) mod slow_lanes;
pub(super) mod ticket;
pub(super) mod wait_state;

use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex, Once, OnceLock, PoisonError};
use std::time::Duration;

use tokio::sync::Semaphore;

use self::blocked_partitions::BlockedPartitions;
use self::budget::Budget;
use self::counters::{Counters, FinalResult};
use self::fair_semaphore::FairSemaphore;
use self::handovers::Handovers;
use self::slow_lanes::SlowLanes;
use super::deployment::start_check::StartCheck;
use super::rewind::Partitions;
use crate::cancellation::Signal;
use crate::flow::disposition::Unsettled;
use crate::flow::{BatchSlot, Flow, Window};
use crate::handler::Run;
use crate::health::{HealthCell, IssueKind};
use crate::mode::Mode;
use crate::policy::Policy;

/// The state that all tasks of a worker share.
pub(super) struct Shared {
    pub(super) flow: Arc<Flow>,
    pub(super) handler: Arc<dyn Run>,
    pub(super) budget: Arc<Budget>,
    /// Limits the concurrency. Each running handler holds one permit of this semaphore, called a slot.
    pub(super) slots: Arc<Semaphore>,
    /// The same slots, for which partitions take turns.
    pub(super) fair_slots: FairSemaphore,
    pub(super) slow_lanes: SlowLanes,
    /// The number of lanes, and of keys at the gate, that have messages from the broker.
    pub(super) broker_lanes: AtomicUsize,
    /// Whether each of those, and each run of stored messages, has a handler of its own.
    pub(super) has_enough_handlers: Arc<AtomicBool>,
    /// `None` if the user has chosen an order, or if the handler takes batches, which need partition lanes.
    pub(super) blocked_partitions: Option<BlockedPartitions>,
    /// Whether messages with the same key have an order, which a redrive must keep.
    pub(super) has_order: bool,
    /// `None` for jobs, without a queue, and for a broker's messages that have neither durable retries nor an
    /// order.
    pub(super) handover: Option<Handovers>,
    /// `None` if the handler takes one message at a time.
    pub(super) batch: Option<BatchLimits>,
    /// Limits the warning about batches that can't fill.
    pub(super) small_batch_warning: Once,
    pub(super) start_check: StartCheck,
    pub(super) partitions: Partitions,
    /// The total number of slots.
    pub(super) handlers: usize,
    pub(super) counters: Arc<Counters>,
    pub(super) health: HealthCell,
    pub(super) stalled_after: Duration,
    /// Raised when no more handlers may start.
    pub(super) closing: Signal,
    /// Raised when running handlers must be cancelled.
    pub(super) cancelled: Signal,
    pub(super) fatal: Mutex<Option<Unsettled>>,
    pub(super) hazard: OnceLock<String>,
}

/// The limits of the batches for a batch handler or a shared transaction.
#[derive(Clone, Copy)]
pub(super) struct BatchLimits {
    pub(super) max_len: usize,
    /// How long a partial batch waits for more messages.
    pub(super) linger: Duration,
    /// Whether a batch has only one message of each key, because the handler could complete it after an earlier one
    /// has failed.
    pub(super) has_distinct_keys: bool,
    /// Whether the route of each message decides if it joins a batch.
    pub(super) is_routed: bool,
}

impl Shared {
    /// Returns the limits of a batch in `mode`. Batches are formed only under `Enforce`.
    pub(super) fn batch(&self, mode: Mode) -> Option<BatchLimits> {
        self.batch.filter(|_| mode.is_enforced())
    }

    /// Returns the size of a batch if every message can join one. If a route can't share a transaction, any message may
    /// need a handler slot of its own.
    pub(super) fn uniform_batch_len(&self) -> Option<usize> {
        let batch = self.batch?;
        (!batch.is_routed || self.handler.begins_immediately()).then_some(batch.max_len)
    }

    pub(super) fn batches_have_distinct_keys(&self) -> bool {
        self.batch.is_some_and(|batch| batch.has_distinct_keys)
    }

    /// Returns whether the handler takes batches itself, and does not merely share transactions.
    pub(super) fn has_batch_handler(&self) -> bool {
        self.handler.batch(&Policy::default()).is_some()
    }

    /// Waits for a slot in the window of a batch handler, if there is one. This is cancel safe.
    pub(super) async fn acquire_batch_slot(&self) -> Option<BatchSlot> {
        if self.batch(self.flow.mode.get()).is_none() || !self.has_batch_handler() {
            return None;
        }
        Some(Box::pin(Window::enter(&self.flow, self.handlers)).await)
    }

    pub(super) fn record_settled(&self, result: FinalResult, received_at: Duration) {
        self.counters.settle_seconds.record(self.flow.clock.monotonic().saturating_sub(received_at));
        self.counters.record_result(result);
    }

    /// Stops the worker with a fatal error.
    pub(super) fn fail(&self, unsettled: Unsettled) {
        self.health.report_fatal((&unsettled).into());
        self.fatal.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert_with(|| {
            tracing::error!(problem = %unsettled, "the worker stops");
            unsettled
        });
        self.closing.raise();
        self.cancelled.raise();
    }

    /// Shuts the worker down gracefully. It stays live, because a restart would not help.
    pub(super) fn stop_before_harm(&self, kind: IssueKind, reason: String) {
        self.hazard.get_or_init(|| {
            let scope = &self.flow.identifier.scope;
            tracing::error!(issue = kind.name(), %scope, "the consumer stops: {}", crate::logs::escape::escaped(&reason));
            self.health.issue(kind).fail_readiness(reason.as_str());
            reason
        });
        self.closing.raise();
    }
}
