//! [`OnExpired`], the setting for messages that have outlived their publisher's time to live.

use super::{Policy, PolicyBuilder};

/// What to do with a message whose [expiry time](crate::Delivery::expires_at) has passed when its handler is about to
/// start. A running handler is never cancelled, and a duplicate of a completed message still gets its outcome.
///
/// # Examples
///
/// ```
/// use einmal::{OnExpired, Policy};
///
/// let policy = Policy::builder().on_expired(OnExpired::Run).build()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum OnExpired {
    /// Run the handler, and report that in the log, the metrics and the worker's health.
    Run,
    /// Dead-letter the message with the reason `parked` and the detail "expired: its time to live has ended". This is
    /// the default. A redrive runs it only with [`include_expired`](crate::operator::RedriveOptions::include_expired).
    ///
    /// If an embedded store has been written at a later date than the system's, the messages from before this start wait
    /// until the date is set, and newer messages expire by elapsed time.
    ///
    /// After an interrupted attempt, [`recover`](crate::Settings::recover) is called first. In
    /// [`Observe` and `Off`](crate::Mode), this acts like `Run`.
    #[default]
    DeadLetter,
}

impl Policy {
    /// Returns what happens to an expired message.
    #[must_use]
    pub const fn on_expired(&self) -> OnExpired {
        self.values.on_expired
    }
}

impl PolicyBuilder {
    /// Sets what happens to a message that has [expired](crate::Delivery::expires_at), for example while it waited for
    /// a retry. By default, it is dead-lettered.
    pub const fn on_expired(mut self, on_expired: OnExpired) -> Self {
        self.0.on_expired = Some(on_expired);
        self
    }
}
