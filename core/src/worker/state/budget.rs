//! Backpressure: tracks the deliveries in flight and the reasons why they are blocked, and tells the intake how much
//! more it may take.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use slab::Slab;
use tokio::sync::Notify;

use crate::health::HealthCell;
use crate::health::{IssueKind, IssueText};
use crate::message::delivery::{Delivery, Position};
use crate::worker::config::Limits;
use crate::worker::quota::Amount;

/// The deliveries in flight, measured against the worker's limits.
#[derive(Debug)]
pub(in crate::worker) struct Budget {
    limits: Limits,
    health: HealthCell,
    used: Mutex<Usage>,
    freed: Notify,
}

#[derive(Debug, Default)]
struct Usage {
    deliveries: Slab<Registered>,
    /// How many of them are offloaded, and so use no capacity.
    offloaded: usize,
    bytes: usize,
    /// The number of [`Hold`]s for each cause.
    holds: BTreeMap<BlockCause, usize>,
    /// Whether the intake is waiting for capacity.
    intake_waits: bool,
    /// Whether a [`Freeing`] guard defers waking the intake.
    freeing: bool,
}

/// A delivery in flight.
#[derive(Debug)]
struct Registered {
    arrived_at: Duration,
    position: Position,
    /// Its size in memory, or `None` while it is offloaded.
    footprint: Option<usize>,
}

impl Usage {
    fn charge(&mut self, footprint: Option<usize>) {
        match footprint {
            Some(bytes) => self.bytes += bytes,
            None => self.offloaded += 1,
        }
    }

    const fn refund(&mut self, footprint: Option<usize>) {
        match footprint {
            Some(bytes) => self.bytes = self.bytes.saturating_sub(bytes),
            None => self.offloaded = self.offloaded.saturating_sub(1),
        }
    }

    fn set_footprint(&mut self, budget_index: usize, footprint: Option<usize>) {
        let Some(registered) = self.deliveries.get_mut(budget_index) else { return };
        let before = std::mem::replace(&mut registered.footprint, footprint);
        self.refund(before);
        self.charge(footprint);
    }

    fn loaded_count(&self) -> usize {
        self.deliveries.len().saturating_sub(self.offloaded)
    }

    fn is_open(&self, limits: Limits) -> bool {
        let stopping = [BlockCause::Store, BlockCause::OutboxLimit, BlockCause::JobLimit];
        let is_stopped = stopping.into_iter().any(|cause| self.blocked_count(cause) > 0);
        self.blocked_count(BlockCause::Waiting) < limits.waiting && !is_stopped
    }

    fn blocked_count(&self, cause: BlockCause) -> usize {
        self.holds.get(&cause).copied().unwrap_or_default()
    }
}

/// Why a delivery is blocked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::worker) enum BlockCause {
    /// It waits for a running duplicate or for its backoff.
    Waiting,
    /// Like `Waiting`, but it is offloaded, and causes no backpressure.
    WaitingOffloaded,
    /// The store is unavailable. The intake stops until it is back.
    Store,
    /// The outbox is full. No handler of this worker runs, but the store can still serve requests.
    OutboxLimit,
    /// A job queue that its handler sends to is full. The process stays ready, because its other parts still work.
    JobLimit,
    /// Its dead letter is not confirmed.
    DeadLetters,
    /// The lookup of its message ID is unavailable.
    IdLookup,
    /// Consecutive messages in its lane are failing.
    Failures,
    /// Its handler is run again and again without an attempt being counted.
    Retries,
    /// It waits in place, because it can't move into the store.
    Handover,
}

impl BlockCause {
    /// Returns the corresponding health issue.
    const fn issue_kind(self) -> Option<IssueKind> {
        match self {
            Self::Waiting | Self::WaitingOffloaded => None,
            Self::Store => Some(IssueKind::Store),
            Self::OutboxLimit => Some(IssueKind::FullOutbox),
            Self::JobLimit => Some(IssueKind::Capacity),
            Self::DeadLetters => Some(IssueKind::DeadLetters),
            Self::IdLookup => Some(IssueKind::IdLookup),
            Self::Failures => Some(IssueKind::Failures),
            Self::Retries => Some(IssueKind::Retries),
            Self::Handover => Some(IssueKind::RetryQueue),
        }
    }

    /// Whether it affects every message, so that the process can't work.
    const fn fails_readiness(self) -> bool {
        matches!(self, Self::Store | Self::OutboxLimit | Self::IdLookup)
    }
}

/// A guard that counts a delivery as blocked. A health issue clears when the last hold with its cause is dropped.
#[derive(Debug)]
pub(in crate::worker) struct Hold(Arc<Budget>, BlockCause);

impl Hold {
    /// Reports the health issue of this hold's cause, with `reason` as its text.
    pub(in crate::worker) fn with_reason(self, reason: impl Into<IssueText>) -> Self {
        match self.1.issue_kind() {
            Some(kind) if self.1.fails_readiness() => self.0.health.issue(kind).fail_readiness(reason),
            Some(kind) if self.1 == BlockCause::Handover => self.0.health.issue(kind).degrade(reason),
            Some(kind) => self.0.health.issue(kind).degrade_quietly(reason),
            None => {}
        }
        self
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        let mut used = self.0.lock();
        let count = used.holds.entry(self.1).or_default();
        *count = count.saturating_sub(1);
        if let Some(kind) = self.1.issue_kind().filter(|_| *count == 0) {
            self.0.health.issue(kind).clear();
        }
        self.0.wake_intake(used);
    }
}

/// The guard of [`Budget::freeing`].
pub(in crate::worker) struct Freeing<'a>(&'a Budget);

impl Drop for Freeing<'_> {
    fn drop(&mut self) {
        let mut used = self.0.lock();
        used.freeing = false;
        self.0.wake_intake(used);
    }
}

impl Budget {
    pub(in crate::worker) fn new(limits: Limits, health: HealthCell) -> Self {
        Self { limits, health, used: Mutex::default(), freed: Notify::new() }
    }

    pub(in crate::worker) const fn limits(&self) -> Limits {
        self.limits
    }

    fn lock(&self) -> MutexGuard<'_, Usage> {
        self.used.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns false while a delivery waits for the store, or too many wait for anything else.
    pub(in crate::worker) fn is_open(&self) -> bool {
        self.lock().is_open(self.limits)
    }

    /// Returns how much more the intake may take now.
    pub(in crate::worker) fn capacity(&self) -> Amount {
        let mut used = self.lock();
        let limit = Amount { messages: self.limits.deliveries, bytes: self.limits.bytes };
        let capacity = if used.is_open(self.limits) {
            limit - Amount { messages: used.loaded_count(), bytes: used.bytes }
        } else {
            Amount::default()
        };
        used.intake_waits = capacity.is_used_up();
        capacity
    }

    /// Waits until there is capacity. Only the intake calls this, so one waker is enough.
    pub(in crate::worker) async fn wait_for_capacity(&self) {
        while self.capacity().is_used_up() {
            self.freed.notified().await;
        }
    }

    fn wake_intake(&self, mut used: MutexGuard<'_, Usage>) {
        if !used.freeing && std::mem::take(&mut used.intake_waits) {
            drop(used);
            self.freed.notify_one();
        }
    }

    /// Registers `deliveries`, which arrived at the time `at`, and returns an index for each.
    pub(in crate::worker) fn register<'a>(
        &self,
        at: Duration,
        deliveries: impl Iterator<Item = &'a Delivery>,
    ) -> Vec<usize> {
        let mut used = self.lock();
        let budget_index = |delivery: &Delivery| {
            let footprint = Some(delivery.footprint());
            used.charge(footprint);
            used.deliveries.insert(Registered {
                arrived_at: at,
                position: delivery.position().clone(),
                footprint,
            })
        };
        deliveries.map(budget_index).collect()
    }

    pub(in crate::worker) fn record_offloaded(&self, budget_index: usize) {
        let mut used = self.lock();
        used.set_footprint(budget_index, None);
        self.wake_intake(used);
    }

    /// Charges a delivery that was fetched again.
    pub(in crate::worker) fn record_loaded(&self, budget_index: usize, delivery: &Delivery) {
        let mut used = self.lock();
        used.set_footprint(budget_index, Some(delivery.footprint()));
        self.wake_intake(used);
    }

    /// Charges the view of a delivery that was decoded after it was registered.
    pub(in crate::worker) fn record_decoded(&self, budget_index: usize, delivery: &Delivery) {
        self.lock().set_footprint(budget_index, Some(delivery.footprint()));
    }

    pub(in crate::worker) fn free(&self, budget_index: usize) {
        let mut used = self.lock();
        if let Some(registered) = used.deliveries.try_remove(budget_index) {
            used.refund(registered.footprint);
        }
        self.wake_intake(used);
    }

    /// Defers waking the intake while the guard lives. Otherwise it would wake for each freed delivery and take one
    /// at a time.
    pub(in crate::worker) fn freeing(&self) -> Freeing<'_> {
        self.lock().freeing = true;
        Freeing(self)
    }

    pub(in crate::worker) fn hold(self: &Arc<Self>, cause: BlockCause) -> Hold {
        *self.lock().holds.entry(cause).or_default() += 1;
        Hold(Arc::clone(self), cause)
    }

    /// Returns the arrival time and position of the oldest delivery in flight.
    pub(in crate::worker) fn oldest(&self) -> Option<(Duration, Position)> {
        let used = self.lock();
        let arrivals =
            used.deliveries.iter().map(|(_, registered)| (registered.arrived_at, &registered.position));
        let (at, position) = arrivals.min()?;
        Some((at, position.clone()))
    }

    /// Returns the number of deliveries in flight, their size in memory, and the number that are waiting.
    pub(in crate::worker) fn usage(&self) -> (usize, usize, usize) {
        let used = self.lock();
        let waiting =
            used.blocked_count(BlockCause::Waiting) + used.blocked_count(BlockCause::WaitingOffloaded);
        (used.deliveries.len(), used.bytes, waiting)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Stall detection and the alerts on `einmal_in_flight` would otherwise miss a stuck partition.
    #[test]
    fn offloaded_delivery_frees_its_capacity_but_stays_in_flight() {
        let budget = Budget::new(Limits::default(), HealthCell::default());
        let position = Position::in_log("orders", 0, 7);
        let delivery = Delivery::new(position, Some("payload".into()));
        let indexes = budget.register(Duration::ZERO, [&delivery].into_iter());
        budget.record_offloaded(indexes[0]);
        assert_eq!(budget.capacity().messages, Limits::default().deliveries);
        assert_eq!(budget.usage(), (1, 0, 0));
    }
}
