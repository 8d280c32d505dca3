//! The table of defaults. Each field of [`Defaults`] is a row, and each of its constants is a column.
//!
//! A released column never changes. To improve a default, add a row that has today's behaviour in
//! [`BUILDERS`](Defaults::BUILDERS) and the better one in [`RECOMMENDED`](Defaults::RECOMMENDED). Code reads a row, and
//! never asks which column it has.

use crate::flow::single_write::InboxMode;

/// The values that apply where the user has set none.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Defaults {
    /// How an inbox stores its claims and outcomes.
    pub inbox_mode: InboxMode,
    /// Whether a worker has a circuit breaker.
    pub circuit_breaker: bool,
    /// Whether dead letters count towards the default limit of all queues. Only an operator removes them.
    pub dead_letters_fill_queues: bool,
}

impl Defaults {
    /// The column of [`Settings`](crate::Settings) and the worker builders.
    pub const BUILDERS: Self = Self {
        // Consumers
        inbox_mode: InboxMode::ClaimFirst,
        circuit_breaker: false,
        // Outbox
        dead_letters_fill_queues: true,
    };

    /// The column of `Service::new`.
    pub const SERVICE: Self = Self {
        // Consumers
        inbox_mode: InboxMode::SingleWrite,
        circuit_breaker: true,
        ..Self::BUILDERS
    };

    /// The column of `Service::builder`.
    pub const RECOMMENDED: Self = Self {
        // Consumers
        // Outbox
        dead_letters_fill_queues: false,
        ..Self::SERVICE
    };
}
