//! Long-running operations: the layer stores the request and responds with 202, and a worker runs the handler later.
//!
//! Every request to such a route is stored first, even if the client waits for the result. The handler therefore sees
//! the same request and has the same guarantees, whatever the client's `Prefer` header says.

// The steps of an operation, by module:
//
// 1. `admission` stores the request, in the format that `stored_request` defines.
// 2. `prefer` parses how long the client wants to wait for the result.
// 3. `runner` runs the handler in a worker.
// 4. `operations` serves the client's polls. `address` builds the URLs, and `status` builds the responses.
mod address;
mod admission;
mod config;
mod operations;
mod prefer;
mod progress;
mod runner;
mod status;
mod stored_request;

use einmal::__private::DuplicateCounter;
use einmal::jobs::{JobWorker, Jobs, MAX_JOB};
use tokio_util::sync::CancellationToken;

use self::address::Addresses;
pub use self::address::prefix_addresses;
pub(crate) use self::admission::accept;
pub use self::config::{Accept, Respond};
pub use self::operations::Operations;
pub use self::progress::{Cancelled, Progress};
pub(crate) use self::runner::StoredRequestMarker;
use crate::IdempotencyLayer;

/// The maximum size of a stored request body. The remaining 1 MiB of a job is for the path and headers.
pub(crate) const MAX_BODY: usize = MAX_JOB - (1 << 20);

/// The routes, status service and worker returned by
/// [`build_accepting`](crate::IdempotencyLayerBuilder::build_accepting).
#[derive(Debug)]
#[must_use]
pub struct Accepting<S> {
    /// The routes with the layer applied. Add authentication around them, and serve them.
    pub routes: S,
    /// The applied layer. [Drain](IdempotencyLayer::drain) it on shutdown.
    pub layer: IdempotencyLayer,
    /// Serves the status and result of operations. Mount it at the path given to [`Accept::new`], behind the same
    /// authentication but not behind the layer.
    pub operations: Operations,
    /// Runs the handlers. With a shared store, a process need not run its worker if another process runs one.
    pub worker: JobWorker,
}

/// The additional state of a route that stores requests for a worker.
pub(crate) struct Acceptor {
    settings: Accept,
    jobs: Jobs,
    addresses: Addresses,
    /// Cancelled when the worker stops. Requests then stop waiting, so that they do not delay the server's shutdown.
    worker_ended: std::sync::OnceLock<CancellationToken>,
    duplicates: std::sync::OnceLock<DuplicateCounter>,
}
