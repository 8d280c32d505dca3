//! Decides when a message is too old to be delivered.
//!
//! An age that the user has set is a deadline. The default age only ends retries that keep failing, because a message
//! may have aged while no relay ran, or because the clock was wrong.

use std::time::Duration;

use super::{DeliveryPolicy, ErrorClass};
use crate::store::queue::History;

/// The default age applies only once the relay has tried for this long. A network often comes up after the program.
const GRACE: Duration = Duration::from_secs(600);
/// The number of unsuccessful deliveries before the default age applies.
pub(super) const MIN_TRIES: u32 = 5;

#[derive(Clone, Copy)]
pub(super) struct AgeLimit {
    max_age: Duration,
    is_deadline: bool,
    outlasts_outages: bool,
}

impl AgeLimit {
    pub(super) fn new(policy: &DeliveryPolicy, has_addresses: bool) -> Self {
        Self {
            max_age: policy.max_age.unwrap_or(policy.__private_default_max_age),
            is_deadline: policy.max_age.is_some(),
            // An address, such as a customer's endpoint, may never return. Its messages would fill the outbox for all.
            outlasts_outages: !has_addresses,
        }
    }

    pub(super) fn is_reached(&self, age: Duration) -> bool {
        age >= self.max_age
    }

    /// Returns whether a message is dead-lettered without a delivery, if its receiver has been `unavailable_for` so
    /// long.
    pub(super) fn ends_waiting(&self, age: Duration, unavailable_for: Duration) -> bool {
        age >= self.max_age && (self.is_deadline || (!self.outlasts_outages && unavailable_for >= GRACE))
    }

    /// Returns whether a message is dead-lettered after an unsuccessful delivery, which `history` includes.
    pub(super) fn ends_retries(
        &self,
        age: Duration,
        error_class: ErrorClass,
        history: &History,
        available_for: Duration,
    ) -> bool {
        let tries = match (self.outlasts_outages, error_class) {
            (false, _) => history.failures.saturating_add(history.postponed),
            (true, ErrorClass::Failed) => history.failures,
            (true, _) => 0,
        };
        age >= self.max_age && tries >= MIN_TRIES && available_for >= GRACE
    }

    /// Shortens `delay`, so that the message is due when it reaches the limit.
    pub(super) fn cap(&self, delay: Duration, age: Duration) -> Duration {
        match self.max_age.saturating_sub(age) {
            Duration::ZERO if !self.is_deadline => delay.min(super::pause::MAX_PAUSE),
            left => delay.min(left),
        }
    }
}
