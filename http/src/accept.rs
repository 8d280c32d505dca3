//! Long operations: the request is stored and answered by 202, and a worker runs its handler afterwards.
//!
//! Every request of such a route is stored first, also one whose client waits. So its handler sees the same, and has the same
//! guarantees, whatever a client prefers.

// A request comes in by the `admission`, as its `prefer` says, and is `stored_request`. A worker has it `run`. Its client asks for its
// `status` at an `address` of `operations`.
mod address;
mod config;
mod admission;
mod operations;
mod prefer;
mod progress;
mod runner;
mod status;
mod stored_request;

use einmal::jobs::{JobWorker, Jobs, MAX_JOB};
use tokio_util::sync::CancellationToken;

use self::address::Addresses;
pub use self::config::{Accept, Respond};
pub(crate) use self::admission::accept;
pub use self::operations::Operations;
pub use self::progress::{Cancelled, Progress};
pub(crate) use self::runner::StoredRequestMarker;
pub use self::status::BODY_NOT_KEPT;
use crate::IdempotencyLayer;

/// The longest body that is stored. It leaves room for the rest of the request.
pub(crate) const MAX_BODY: usize = MAX_JOB - (1 << 20);

/// Routes that accept first, and what they need.
#[derive(Debug)]
#[must_use]
pub struct Accepting<S> {
    /// With their layer, to be served. Authentication goes around them.
    pub routes: S,
    /// That layer, to be [drained](IdempotencyLayer::drain).
    pub layer: IdempotencyLayer,
    /// Answers at the operations' addresses. Mount it there, behind the same authentication, and not behind the layer.
    pub operations: Operations,
    /// Runs the handlers. On a shared store a process can leave that to others.
    pub worker: JobWorker,
}

/// What a route has that accepts.
pub(crate) struct Acceptor {
    settings: Accept,
    jobs: Jobs,
    addresses: Addresses,
    /// Nobody waits for a worker that has stopped: that would hold up the server's shutdown.
    worker_ended: std::sync::OnceLock<CancellationToken>,
}
