//! The choices that the layer leaves to its user.

use std::time::Duration;

/// What becomes of a request that has no key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MissingKey {
    /// 400. The default.
    #[default]
    Reject,
    /// Its handler runs, and nothing is promised.
    Pass,
}

/// What becomes of a request whose first copy is still being worked on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum InFlight {
    /// 409, with a time to come back after. The default.
    #[default]
    Refuse,
    /// It waits for the first one's response, and gets 409 after this time. How many wait is
    /// [bounded](crate::IdempotencyLayerBuilder::max_waiting).
    Wait(Duration),
}

/// Where handlers run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Execution {
    /// On a task of its own, which a client that leaves does not end: its retry gets the response. The default.
    ///
    /// Task-locals of what is outside the layer are not there in the handler; its span and the request's extensions are.
    #[default]
    Detached,
    /// With the connection: a server drops the handler when its client leaves or a timeout outside the layer ends.
    Inline(OnAbandon),
}

/// What becomes of the key of a handler that was dropped before it answered. Its effect may have happened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnAbandon {
    /// It stays claimed until its lease ends; repeats get 409 until then. The default.
    #[default]
    KeepUntilLease,
    /// It is free at once, and a repeat runs the handler again.
    Release,
}

/// What becomes of a request while the store fails.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnStoreError {
    /// 503, with a time to come back after; nothing runs. The default.
    #[default]
    Refuse,
    /// Its handler runs without a claim: **its effect can happen twice**. Each is counted, and logged as an error.
    ///
    /// On a route with an [outbox](crate::IdempotencyLayerBuilder::outbox), not while that or the store is full.
    Run,
}

/// Why a request has no scope.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoScope {
    /// It does not say on whose behalf it is made: 400.
    Missing,
    /// Whoever made it is not known, or not allowed to: 401.
    Unauthorized,
}
