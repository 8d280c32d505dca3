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
    /// Whether an HTTP error response rolls back the handler's writes and messages.
    pub error_response_rolls_back: bool,
    /// Whether the fingerprint of a multipart request ignores its boundary.
    pub ignores_multipart_boundary: bool,
    /// Whether a long-running operation responds with 202 instead of waiting for its handler.
    pub operations_respond_immediately: bool,

    /// How an inbox stores its claims and outcomes.
    pub inbox_mode: InboxMode,
    /// Whether a worker has a circuit breaker.
    pub circuit_breaker: bool,
    /// Whether handlers leave a fifth of the user's pool free, and one more connection for a consumer that has none.
    pub reserves_connections: bool,
    /// Whether dead letters count towards the default limit of all queues. Only an operator removes them.
    pub dead_letters_fill_queues: bool,
}

impl Defaults {
    /// The column of [`Settings`](crate::Settings) and the worker builders.
    pub const BUILDERS: Self = Self {
        // HTTP routes
        error_response_rolls_back: false,
        ignores_multipart_boundary: false,
        operations_respond_immediately: false,
        // Consumers
        inbox_mode: InboxMode::ClaimFirst,
        circuit_breaker: false,
        reserves_connections: false,
        // Outbox
        dead_letters_fill_queues: true,
    };

    /// The column of `Service::new`.
    pub const SERVICE: Self = Self {
        // HTTP routes
        error_response_rolls_back: true,
        ignores_multipart_boundary: true,
        operations_respond_immediately: true,
        // Consumers
        inbox_mode: InboxMode::SingleWrite,
        circuit_breaker: true,
        ..Self::BUILDERS
    };

    /// The column of `Service::builder`.
    pub const RECOMMENDED: Self = Self {
        // Consumers
        reserves_connections: true,
        // Outbox
        dead_letters_fill_queues: false,
        ..Self::SERVICE
    };
}
