//! How much a worker takes in before it makes its broker wait, and what holds up that which it has.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use slab::Slab;
use tokio::sync::Notify;

use super::quota::Amount;
use super::{HealthCell, Limits};
use crate::message::delivery::{Delivery, Position};

/// What is in flight. Intake asks for room before it takes more.
#[derive(Debug)]
pub(super) struct Budget {
    limits: Limits,
    health: HealthCell,
    used: Mutex<Used>,
    freed: Notify,
}

#[derive(Debug, Default)]
struct Used {
    /// Each with when it came.
    deliveries: Slab<(Duration, Delivery)>,
    bytes: usize,
    holds: BTreeMap<Cause, usize>,
    intake_waits: bool,
    freeing: bool,
}

impl Used {
    fn held_by(&self, cause: Cause) -> usize {
        self.holds.get(&cause).copied().unwrap_or_default()
    }
}

/// What keeps a delivery from being worked on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Cause {
    /// Its copy, or its back-off.
    Waiting,
    /// Until the store is back, nothing more is taken in.
    Store,
    DeadLetters,
    LookUps,
    /// In its lane one message after the other fails.
    Failures,
    /// Its handler is run again and again without an attempt being counted.
    Retries,
}

impl Cause {
    /// Its name in the health.
    const fn trouble(self) -> Option<&'static str> {
        match self {
            Self::Waiting => None,
            Self::Store => Some("store"),
            Self::DeadLetters => Some("dead letters"),
            Self::LookUps => Some("look-ups of message ids"),
            Self::Failures => Some("failures"),
            Self::Retries => Some("retries"),
        }
    }

    /// Whether it affects every message, so that the process can't work.
    const fn fails_readiness(self) -> bool {
        matches!(self, Self::Store | Self::LookUps)
    }
}

/// Counts a delivery that is held up. A trouble leaves the health with the last of its holds.
#[derive(Debug)]
pub(super) struct Hold(Arc<Budget>, Cause);

impl Hold {
    pub(super) fn because(self, reason: String) -> Self {
        match self.1.trouble() {
            Some(name) if self.1.fails_readiness() => self.0.health.trouble(name, reason),
            Some(name) => _ = self.0.health.degrade_quietly(name, reason),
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
        if let Some(name) = self.1.trouble().filter(|_| *count == 0) {
            self.0.health.clear(name);
        }
        self.0.wake_intake(used);
    }
}

pub(super) struct Freeing<'a>(&'a Budget);

impl Drop for Freeing<'_> {
    fn drop(&mut self) {
        let mut used = self.0.lock();
        used.freeing = false;
        self.0.wake_intake(used);
    }
}

impl Budget {
    pub(super) fn new(limits: Limits, health: HealthCell) -> Self {
        Self { limits, health, used: Mutex::default(), freed: Notify::new() }
    }

    fn lock(&self) -> MutexGuard<'_, Used> {
        self.used.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// How much more may be taken in now.
    pub(super) fn capacity(&self) -> Amount {
        let mut used = self.lock();
        let bound = Amount { messages: self.limits.deliveries, bytes: self.limits.bytes };
        let is_open = used.held_by(Cause::Waiting) < self.limits.waiting && used.held_by(Cause::Store) == 0;
        let capacity = if is_open {
            bound - Amount { messages: used.deliveries.len(), bytes: used.bytes }
        } else {
            Amount::default()
        };
        used.intake_waits = capacity.is_used_up();
        capacity
    }

    /// Only the intake waits here, so that one waker is enough.
    pub(super) async fn wait_for_capacity(&self) {
        while self.capacity().is_used_up() {
            self.freed.notified().await;
        }
    }

    fn wake_intake(&self, mut used: MutexGuard<'_, Used>) {
        if !used.freeing && std::mem::take(&mut used.intake_waits) {
            drop(used);
            self.freed.notify_one();
        }
    }

    /// A place for each.
    pub(super) fn take<'a>(
        &self,
        at: Duration,
        deliveries: impl Iterator<Item = &'a Delivery>,
    ) -> Vec<usize> {
        let mut used = self.lock();
        let budget_index = |delivery: &Delivery| {
            used.bytes += delivery.size();
            used.deliveries.insert((at, delivery.clone()))
        };
        deliveries.map(budget_index).collect()
    }

    pub(super) fn free(&self, budget_index: usize) {
        let mut used = self.lock();
        let size = used.deliveries.try_remove(budget_index).map_or(0, |(_, delivery)| delivery.size());
        used.bytes = used.bytes.saturating_sub(size);
        self.wake_intake(used);
    }

    /// Many places are freed while this lives. The intake is woken after the last: else it would take in one at a time.
    pub(super) fn freeing(&self) -> Freeing<'_> {
        self.lock().freeing = true;
        Freeing(self)
    }

    pub(super) fn hold(self: &Arc<Self>, cause: Cause) -> Hold {
        *self.lock().holds.entry(cause).or_default() += 1;
        Hold(Arc::clone(self), cause)
    }

    /// The delivery that has been in flight for longest, and since when.
    pub(super) fn oldest(&self) -> Option<(Duration, Position)> {
        let used = self.lock();
        let (at, position) =
            used.deliveries.iter().map(|(_, (at, delivery))| (*at, delivery.position())).min()?;
        Some((at, position.clone()))
    }

    /// Deliveries, bytes, waiting.
    pub(super) fn gauges(&self) -> (usize, usize, usize) {
        let used = self.lock();
        (used.deliveries.len(), used.bytes, used.held_by(Cause::Waiting))
    }
}
