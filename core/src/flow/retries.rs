//! The settings of durable retries, in which a message that must wait moves into the store's queue.

use std::time::Duration;

use crate::outbox::Bound;

/// Moves a message that must wait into the store, so that it delays only the later messages of its own key.
///
/// # Examples
///
/// ```
/// use std::time::Duration;
///
/// let retries = einmal::worker::DurableRetries::default().period(Duration::from_secs(3600)).overtake(true);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub struct DurableRetries {
    pub(crate) period: Duration,
    pub(crate) overtake: bool,
    pub(crate) dead_letter_holds_key: bool,
    pub(crate) limit: Option<Bound>,
}

impl Default for DurableRetries {
    fn default() -> Self {
        Self {
            period: crate::defaults::RETRY_PERIOD,
            overtake: false,
            dead_letter_holds_key: false,
            limit: None,
        }
    }
}

impl DurableRetries {
    /// Sets how long a failing message is retried. The default is 18 hours.
    pub const fn period(mut self, period: Duration) -> Self {
        self.period = period;
        self
    }

    /// Lets later messages of a key run while an earlier one waits.
    pub const fn overtake(mut self, overtake: bool) -> Self {
        self.overtake = overtake;
        self
    }

    /// Makes a dead letter hold the later messages of its key until it is redriven or archived.
    pub const fn dead_letter_holds_key(mut self, holds: bool) -> Self {
        self.dead_letter_holds_key = holds;
        self
    }

    /// Limits the messages that wait in the store. At the limit, the consumer applies backpressure.
    pub const fn limit(mut self, limit: Bound) -> Self {
        self.limit = Some(limit);
        self
    }
}
