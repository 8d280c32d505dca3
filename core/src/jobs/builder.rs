//! [`JobsBuilder`], which configures and validates a job queue.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use super::{Jobs, Shared};
use crate::clock::{Clock, SystemClock};
use crate::error::{InvalidSetting, within};
use crate::message::delivery::Position;
use crate::message::id::{MAX_LEN, Scope};
use crate::mode::ModeSwitch;
use crate::outbox::{Bound, FillLevel, MAX_DELAY, Outbox, OutboxMonitor};
use crate::policy::Policy;
use crate::process_state::TrackedStore;
use crate::process_state::origins::Tracker;
use crate::store::DedupStore;
use crate::store::queue::QueueName;
use crate::store::timed::{QUEUE_TIMEOUT, TimedStore};

/// Builds [`Jobs`].
///
/// # Examples
///
/// ```
/// use einmal::MemoryStore;
/// use einmal::jobs::Jobs;
/// use einmal::outbox::Bound;
///
/// let limit = Bound { messages: 10_000, ..Bound::default() };
/// let jobs = Jobs::builder(MemoryStore::default(), "emails").prefix("staging").bound(limit).build()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
#[must_use]
pub struct JobsBuilder {
    store: Arc<dyn DedupStore>,
    prefix: String,
    name: String,
    bound: Bound,
    has_reserve: bool,
    cancelled_retention: Option<Duration>,
    is_shared_across_origins: bool,
    tracks_origins: bool,
    clock: Arc<dyn Clock>,
}

impl Jobs {
    /// Returns a builder for the queue `name` in `store`. Job IDs are deduplicated within that queue. An embedded
    /// store can be opened only once, so pass a clone of it.
    ///
    /// The name belongs to the whole store, so services that use the same name run each other's jobs.
    pub fn builder(store: impl DedupStore, name: impl Into<String>) -> JobsBuilder {
        JobsBuilder {
            store: Arc::new(store),
            prefix: "jobs:".to_owned(),
            name: name.into(),
            bound: Bound::default(),
            has_reserve: false,
            cancelled_retention: None,
            is_shared_across_origins: false,
            tracks_origins: true,
            clock: Arc::new(SystemClock),
        }
    }
}

impl JobsBuilder {
    /// Sets the prefix of the queue's name and scope in the store. The default is `jobs:`.
    pub fn prefix(mut self, prefix: impl Into<String>) -> Self {
        self.prefix = prefix.into();
        self
    }

    /// Sets the limit ("bound") on what may wait in the queue. The default is a million jobs and 1 GiB. A warning is
    /// logged at half of the limit. At the limit, new jobs are refused, although calls in flight can exceed it.
    /// The limit also applies to the handlers that send [`Jobs::message`].
    ///
    /// All queues of a store together are limited to ten million entries and 10 GiB,
    /// or to twice this limit if that is more.
    #[doc(alias("limit", "capacity"))]
    pub const fn bound(mut self, bound: Bound) -> Self {
        self.bound = bound;
        self
    }

    /// With `true`, the queue accepts up to twice its limit, regardless of what other queues hold. Use it for work
    /// that would be lost if it were refused.
    pub const fn reserve(mut self, has_reserve: bool) -> Self {
        self.has_reserve = has_reserve;
        self
    }

    /// Sets how long the ID of a job stays in use after [`Jobs::cancel`] has removed the job, from 1 s to ten years. The
    /// default is the retention of the first worker that is built from these `Jobs`, or eight days if there is none.
    pub const fn cancelled_retention(mut self, retention: Duration) -> Self {
        self.cancelled_retention = Some(retention);
        self
    }

    /// Declares that an ID means the same operation here and in every other queue or worker that uses
    /// [its scope](Jobs::in_scope): see [`Identify::shared_across_origins`](crate::Identify::shared_across_origins).
    pub const fn shared_across_origins(mut self) -> Self {
        self.is_shared_across_origins = true;
        self
    }

    /// Turns off the detection of several origins in one scope. This is for the HTTP layer, which has a scope for
    /// each caller and deliberately shares it among all routes.
    #[doc(hidden)]
    pub const fn without_origin_tracking(mut self) -> Self {
        self.tracks_origins = false;
        self
    }

    /// Sets the clock, for tests.
    pub fn clock(mut self, clock: Arc<dyn Clock>) -> Self {
        self.clock = clock;
        self
    }

    /// Builds the queue.
    ///
    /// # Errors
    /// When the store has no queue, or the name or limit is invalid.
    pub fn build(self) -> Result<Jobs, InvalidSetting> {
        let Self {
            store,
            prefix,
            name,
            bound,
            has_reserve,
            clock,
            is_shared_across_origins,
            tracks_origins,
            cancelled_retention,
        } = self;
        crate::store::require_queue(&*store, "a job queue or accept mode")?;
        within("bound.messages", &bound.messages, 1..=u64::MAX)?;
        within("bound.bytes", &bound.bytes, 1..=u64::MAX)?;
        if let Some(retention) = &cancelled_retention {
            within("cancelled_retention", retention, Duration::from_secs(1)..=MAX_DELAY)?;
        }
        let prefixed_scope = Scope::with_prefix(&prefix, &name).ok();
        let (scope, queue) = prefixed_scope
            .and_then(|scope| Some((scope.clone(), QueueName::new(scope.as_str()).ok()?)))
            .ok_or_else(|| {
                let max = MAX_LEN.saturating_sub(prefix.len());
                InvalidSetting::new("name", format!("must have 1 to {max} bytes, and no control character"))
            })?;
        let scaled_bound = |factor| Bound {
            messages: bound.messages.saturating_mul(factor),
            bytes: bound.bytes.saturating_mul(factor),
        };
        let with_reserve = scaled_bound(1 + u64::from(has_reserve));
        let mut outbox = Outbox::new([queue.as_str()]).destination(queue.as_str(), with_reserve);
        outbox = if has_reserve { outbox.total(Bound::NONE) } else { outbox.total_at_least(scaled_bound(2)) };
        let monitor =
            Arc::new(OutboxMonitor::new(outbox, Arc::clone(&store), Arc::clone(&clock))?.for_jobs());
        let store = TrackedStore::new(store, &Policy::default(), Arc::clone(&clock), ModeSwitch::default());
        let origins = tracks_origins.then(|| {
            let mode = ModeSwitch::default();
            // The retention is a setting of the queue's worker, which may run in another process.
            let retention = Policy::default().rules().retention;
            let tracker = Tracker::new(
                Arc::clone(&store),
                Arc::clone(&clock),
                mode,
                retention,
                is_shared_across_origins,
            );
            (tracker, Position::in_queue(queue.as_str()))
        });
        let local = store;
        let fill_level = FillLevel::new(bound);
        let store = TimedStore::new(local.inner(), clock, QUEUE_TIMEOUT);
        let shared = Shared {
            store,
            local,
            queue,
            monitor,
            bound: with_reserve,
            fill_level,
            origins,
            has_freed_capacity: AtomicBool::new(false),
            flow: Default::default(),
            cancelled_retention: cancelled_retention.map(OnceLock::from).unwrap_or_default(),
        };
        Ok(Jobs { shared: Arc::new(shared), scope })
    }
}
