//! [`WorkerConfig`] and its [`Limits`].

use std::time::Duration;

use crate::flow::ordering::Lanes;

/// The concurrency and memory limits of a worker.
///
/// # Examples
///
/// ```
/// use einmal::worker::{Limits, WorkerConfig};
///
/// // Run no more handlers than the database pool has connections.
/// let limits = Limits { handlers: 16, ..Limits::default() };
/// let config = WorkerConfig { limits, ..WorkerConfig::default() };
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The maximum number of deliveries in flight, from 1 to 1,000,000. The default is 1,024.
    /// [Offloaded](super::Ack::offload) deliveries count towards none of these limits.
    pub deliveries: usize,
    /// The maximum total size of the deliveries in flight, in bytes. The last delivery that is received may exceed
    /// it. It is at least 1, and 64 MiB by default.
    pub bytes: usize,
    /// The maximum number of concurrent handlers, from 1 to 100,000. The default is 64. A batch counts as one
    /// handler. With 32 or more, lanes that are known to be slow leave an eighth of them to other messages.
    #[doc(alias = "concurrency")]
    pub handlers: usize,
    /// The maximum number of deliveries or lanes that wait for a running duplicate or for a backoff. At this limit,
    /// the worker applies backpressure. It is at least 1, and 768 by default.
    pub waiting: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self { deliveries: 1024, bytes: 64 * 1024 * 1024, handlers: 64, waiting: 768 }
    }
}

/// The configuration of a [`Worker`](super::Worker).
///
/// # Examples
///
/// ```
/// use std::time::Duration;
///
/// use einmal::worker::WorkerConfig;
///
/// // Give running handlers a minute to finish during a graceful shutdown.
/// let config = WorkerConfig { drain: Duration::from_secs(60), ..WorkerConfig::default() };
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WorkerConfig {
    /// Which deliveries are processed in order.
    pub lanes: Lanes,
    /// The concurrency and memory limits.
    pub limits: Limits,
    /// How long running handlers may continue after a shutdown request, up to 1 h. The default is 20 s.
    pub drain: Duration,
    /// How long a delivery may be in flight before the worker fails readiness. It is at least 1 s, and 15 min by
    /// default. The time starts again after a pause, an open circuit breaker or an unavailable dependency.
    pub stalled_after: Duration,
}

impl Default for WorkerConfig {
    fn default() -> Self {
        Self {
            lanes: Lanes::default(),
            limits: Limits::default(),
            drain: Duration::from_secs(20),
            stalled_after: Duration::from_secs(900),
        }
    }
}
