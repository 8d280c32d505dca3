//! The transactional outbox. Messages that a handler sends are stored atomically with its outcome, and a
//! [relay](crate::relay) delivers them afterwards.
//!
//! ```
//! use einmal::outbox::{Message, Outbox};
//! use einmal::{Context, Failure, Idempotent, MemoryStore, Scope, Settings};
//!
//! async fn book(context: Context) -> Result<(), Failure> {
//!     let customer: String = context.json()?;
//!     context.send(Message::to("invoices").named("invoice").in_order_of(&customer).json(&customer)?)?;
//!     Ok(())
//! }
//!
//! let settings = Settings::new(Scope::new("orders")?).outbox(Outbox::new(["invoices"]));
//! let idempotent = Idempotent::new(MemoryStore::default(), book, settings)?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod awaiting_jobs;
mod fill_level;
mod id_seeds;
pub(crate) mod lost_jobs;
mod message;
mod monitor;
mod producer;
mod reused_ids;
mod sender;
mod suppression;

use std::fmt;
use std::sync::Arc;

pub(crate) use awaiting_jobs::Awaited;
pub(crate) use fill_level::FillLevel;
pub use message::Message;
pub(crate) use message::{Content, SentJob};
pub(crate) use monitor::OutboxMonitor;
pub use producer::{ProduceError, Produced, Producer};
pub(crate) use sender::MAX_DELAY;
pub use sender::{SendError, Sender};
pub(crate) use suppression::{is_suppressed, suppress_if};

/// A limit ("bound") on waiting messages. At the limit, no more handlers start. Running handlers still store their
/// messages, which can exceed the limit.
///
/// The messages that other processes send within about a second can exceed the limit too.
///
/// # Examples
///
/// ```
/// use einmal::outbox::{Bound, Outbox};
///
/// // Apply backpressure when 10,000 emails or 64 MiB are waiting.
/// let limit = Bound { messages: 10_000, bytes: 64 * 1024 * 1024 };
/// let outbox = Outbox::new(["invoices"]).destination("emails", limit);
/// ```
#[doc(alias("Limit", "Capacity"))]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bound {
    /// The maximum number of messages, at least 1.
    pub messages: u64,
    /// Their maximum total size in bytes, at least 1.
    pub bytes: u64,
}

impl Bound {
    pub(crate) const NONE: Self = Self { messages: u64::MAX, bytes: u64::MAX };
}

/// A million messages and 1 GiB.
impl Default for Bound {
    fn default() -> Self {
        Self { messages: 1_000_000, bytes: 1 << 30 }
    }
}

type Trace = dyn Fn() -> Vec<(String, String)> + Send + Sync;

/// Declares the destinations that handlers send to, and their limits.
///
/// # Examples
///
/// ```
/// use einmal::outbox::Outbox;
/// use einmal::{Scope, Settings};
///
/// // Handlers may send to these two destinations, and to no others.
/// let settings = Settings::new(Scope::new("orders")?).outbox(Outbox::new(["invoices", "emails"]));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
#[must_use]
pub struct Outbox {
    destinations: Vec<(String, Bound)>,
    total: Bound,
    is_total_explicit: bool,
    limits_jobs_on_request: bool,
    trace: Option<Arc<Trace>>,
}

impl Outbox {
    /// Creates an outbox with these destinations. Each is limited to a million waiting messages and 1 GiB.
    pub fn new(destinations: impl IntoIterator<Item = impl Into<String>>) -> Self {
        let destinations = destinations.into_iter().map(|name| (name.into(), Bound::default())).collect();
        Self {
            destinations,
            total: Bound { messages: 10_000_000, bytes: 10 << 30 },
            is_total_explicit: false,
            limits_jobs_on_request: false,
            trace: None,
        }
    }

    /// Adds a destination, or changes the limit of an existing one.
    pub fn destination(mut self, name: impl Into<String>, bound: Bound) -> Self {
        let name = name.into();
        self.destinations.retain(|(other, _)| *other != name);
        self.destinations.push((name, bound));
        self
    }

    /// Sets the limit for all queues in the store together, including their dead letters. The default is ten million
    /// messages and 10 GiB. That default does not count dead letters, because only an operator removes them.
    pub const fn total(mut self, bound: Bound) -> Self {
        self.total = bound;
        self.is_total_explicit = true;
        self
    }

    /// For `einmal-app`: combines a part's `own` outbox with that of its `service`. The part's limits take precedence,
    /// unless they are the defaults.
    #[doc(hidden)]
    #[must_use]
    pub fn merged(own: Option<Self>, service: Option<&Self>) -> Option<Self> {
        let Some(mut merged) = service.cloned() else { return own };
        let Some(own) = own else { return Some(merged) };
        for (name, bound) in own.destinations {
            if bound != Bound::default() || merged.destinations.iter().all(|(other, _)| *other != name) {
                merged = merged.destination(name, bound);
            }
        }
        merged.trace = own.trace.or(merged.trace);
        Some(if own.is_total_explicit { merged.total(own.total) } else { merged })
    }

    /// For `einmal-app`: lets a full job queue stop only the handlers that [ask](Sender::check_job_queues). The routes of
    /// an API share one outbox, and most of them send no jobs.
    #[doc(hidden)]
    pub const fn limiting_jobs_on_request(mut self) -> Self {
        self.limits_jobs_on_request = true;
        self
    }

    pub(crate) fn total_at_least(self, Bound { messages, bytes }: Bound) -> Self {
        let total = Bound { messages: self.total.messages.max(messages), bytes: self.total.bytes.max(bytes) };
        Self { total, ..self }
    }

    /// Calls `headers` on each `send` to get the trace headers, for example from an OpenTelemetry propagator. By
    /// default, the `traceparent` and `tracestate` of the message being handled are passed on unchanged.
    pub fn trace<I>(mut self, headers: impl Fn() -> I + Send + Sync + 'static) -> Self
    where
        I: IntoIterator<Item = (String, String)>,
    {
        self.trace = Some(Arc::new(move || headers().into_iter().collect()));
        self
    }
}

impl fmt::Debug for Outbox {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("Outbox");
        debug.field("destinations", &self.destinations).field("total", &self.total).finish_non_exhaustive()
    }
}
