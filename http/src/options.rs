//! The enums used by the settings of `IdempotencyLayerBuilder`.

use std::time::Duration;

/// How to handle a request that has no idempotency key.
///
/// ```
/// use einmal_http::{IdempotencyLayer, MissingKey};
///
/// # let store = einmal::MemoryStore::default();
/// // Older versions of the client don't send a key yet.
/// let layer = IdempotencyLayer::builder(store).unscoped().missing_header(MissingKey::Pass).build()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MissingKey {
    /// Respond with 400. This is the default.
    #[default]
    Reject,
    /// Run the handler without deduplication.
    Pass,
}

/// How to handle a duplicate that arrives while the first request is still running.
///
/// ```
/// use std::time::Duration;
///
/// use einmal_http::{IdempotencyLayer, InFlight};
///
/// # let store = einmal::MemoryStore::default();
/// let wait = InFlight::Wait(Duration::from_secs(5));
/// let layer = IdempotencyLayer::builder(store).unscoped().in_flight(wait).build()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum InFlight {
    /// Respond with 409 and `Retry-After`. This is the default.
    #[default]
    Refuse,
    /// Wait up to this long for the first request's response, then respond with 409. The number of waiting requests
    /// is [limited](crate::IdempotencyLayerBuilder::max_waiting).
    Wait(Duration),
}

/// Where handlers run.
///
/// ```
/// use einmal_http::{Execution, IdempotencyLayer, OnAbandon};
///
/// # let store = einmal::MemoryStore::default();
/// // The handler needs the task-locals of an outer layer.
/// let inline = Execution::Inline(OnAbandon::KeepUntilLease);
/// let layer = IdempotencyLayer::builder(store).unscoped().execution(inline).build()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Execution {
    /// On a separate task, which keeps running if the client disconnects, so that a retry gets the response. This is
    /// the default.
    ///
    /// The handler keeps the tracing span and the request's extensions, but cannot see task-locals of outer layers.
    #[default]
    Detached,
    /// On the connection's task. The server drops the handler when the client disconnects or an outer timeout
    /// expires.
    Inline(OnAbandon),
}

/// What happens to the claim of a handler that is dropped before it responds. Its effect may have happened.
///
/// ```
/// use einmal_http::{Execution, IdempotencyLayer, OnAbandon};
///
/// # let store = einmal::MemoryStore::default();
/// // The handler is safe to repeat, so a client that disconnected may retry immediately.
/// let inline = Execution::Inline(OnAbandon::Release);
/// let layer = IdempotencyLayer::builder(store).unscoped().execution(inline).build()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnAbandon {
    /// Keep the claim until its lease expires. Duplicates get 409 until then. This is the default.
    #[default]
    KeepUntilLease,
    /// Release the claim immediately, so that a duplicate runs the handler again.
    Release,
}

/// How to handle a request when the store fails.
///
/// ```
/// use einmal_http::{IdempotencyLayer, OnStoreError};
///
/// # let store = einmal::MemoryStore::default();
/// // For an alert, a duplicate is better than a refused request.
/// let layer = IdempotencyLayer::builder(store).unscoped().on_store_error(OnStoreError::Run).build()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnStoreError {
    /// Respond with 503 and `Retry-After`, and do not run the handler. This is the default.
    #[default]
    Refuse,
    /// Run the handler without a claim, so **its effect can happen twice**. Each such run is counted and logged as an
    /// error.
    ///
    /// A route with an [outbox](crate::IdempotencyLayerBuilder::outbox) still refuses requests while the outbox or
    /// the store is full.
    Run,
}

/// The reason why the scope function could not determine a scope.
///
/// ```
/// use einmal_http::{IdempotencyLayer, NoScope};
///
/// // Your authentication layer inserts this extension.
/// #[derive(Clone)]
/// struct Account(u64);
///
/// # let store = einmal::MemoryStore::default();
/// let builder = IdempotencyLayer::builder(store).scope(|request| {
///     let account = request.extensions.get::<Account>().map(|account| account.0.to_string());
///     async move { account.ok_or(NoScope::Unauthorized) }
/// });
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoScope {
    /// The request does not identify its caller. It gets 400.
    Missing,
    /// The caller is unknown or not authorized. The request gets 401.
    Unauthorized,
}
