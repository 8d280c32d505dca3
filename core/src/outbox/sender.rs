//! [`Sender`], which buffers the outbox messages of one run until its outcome is stored.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use serde_json::error::Category;

use super::lost_jobs::mark_job;
use super::{Message, OutboxMonitor, is_suppressed, reused_ids};
use crate::claim::{Claim, Fence};
use crate::error::StoreError;
use crate::handler::Steps;
use crate::message::delivery::Delivery;
use crate::message::id::DedupKey;
use crate::message::marks::SettledBefore;
use crate::mode::Mode;
use crate::store::id_seeds::Seed;
use crate::store::queue::{Entry, EntryId, MAX_BYTES};

/// The maximum number of messages in one run.
const MAX_MESSAGES: usize = 10_000;
pub(crate) const MAX_DELAY: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// Why a message could not be sent. Messages that were sent before it are not affected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SendError {
    /// No outbox is configured.
    #[error(
        "nothing can be sent without an outbox: call `destination` on the service, or without a service call \
         `outbox(Outbox::new([…]))` on the builder and run a relay"
    )]
    NoOutbox,
    /// The outbox does not declare this destination.
    #[error("the destination {destination:?} is not declared; the outbox has {declared:?}")]
    Undeclared {
        /// The message's destination.
        destination: String,
        /// The destinations that are declared.
        declared: Vec<String>,
    },
    /// This run has already sent a message with this name, so both could have the same ID.
    #[error("this run has already sent a message named {0:?}: give each message its own name")]
    SameName(String),
    /// The handler has already ended.
    #[error("the handler has ended, and nothing more can be sent with its outcome: send before it returns")]
    Closed,
    /// The run has reached its limit of 10,000 messages or 16 MiB.
    #[error("one run can send at most 10,000 messages and 16 MiB")]
    TooMuch,
    /// The payload can't be serialized as JSON.
    #[error("the payload can't be serialized as JSON ({0:?})")]
    Json(Category),
    /// The message is invalid for every destination.
    #[error("the message can't be sent: {0}")]
    Invalid(&'static str),
    /// The message was sent inside a [step](Steps), or by another task while a step was running.
    #[error(
        "nothing can be sent while a step is running, because a retry would skip it: send after the step"
    )]
    InStep,
}

/// Collects the outbox messages of one run. It is cheap to clone.
///
/// One attempt can send up to 10,000 messages and 16 MiB, and cannot send after its handler has returned.
#[derive(Clone)]
pub struct Sender(Arc<Inner>);

struct Inner {
    outbox: Option<Arc<OutboxMonitor>>,
    key: DedupKey,
    /// Set for a claimed run in `Enforce`. Its messages' IDs also depend on this seed and on their payloads.
    seed: Option<Seed>,
    /// Whether the user chose `key`, and no claim prevents its reuse for other messages.
    may_reuse_ids: bool,
    draft: Mutex<Draft>,
}

#[derive(Default)]
struct Draft {
    entries: Vec<Entry>,
    /// The name of the first named message. Most runs send one message, and then `later_names` allocates nothing.
    first_name: Option<Cow<'static, str>>,
    later_names: BTreeSet<Cow<'static, str>>,
    /// The number of unnamed messages so far.
    unnamed: u32,
    bytes: usize,
    /// The delivery whose trace context is propagated.
    traced_delivery: Option<Delivery>,
    /// The steps of the run, which must not send.
    steps: Option<Steps>,
    is_closed: bool,
    /// Whether the entries are dropped, because they were sent before a rebuild.
    is_suppressed: bool,
    /// Set if the run's message was settled before a failover.
    settled_before: Option<SettledBefore>,
}

impl Draft {
    fn new() -> Mutex<Self> {
        Mutex::new(Self { is_suppressed: is_suppressed(), ..Self::default() })
    }

    /// Returns whether the name is new.
    fn add_name(&mut self, name: Cow<'static, str>) -> bool {
        let Some(first) = &self.first_name else {
            self.first_name = Some(name);
            return true;
        };
        *first != name && self.later_names.insert(name)
    }
}

impl Sender {
    pub(crate) fn new(outbox: Option<Arc<OutboxMonitor>>, key: DedupKey) -> Self {
        Self(Arc::new(Inner { outbox, key, seed: None, may_reuse_ids: false, draft: Draft::new() }))
    }

    /// Creates a sender for a key that the user chose, and that is not claimed.
    pub(crate) fn from_unclaimed_key(outbox: Option<Arc<OutboxMonitor>>, key: DedupKey) -> Self {
        Self(Arc::new(Inner { outbox, key, seed: None, may_reuse_ids: true, draft: Draft::new() }))
    }

    /// Creates the sender for a run under `claim`. Outside `Enforce`, duplicates run too and must produce the same
    /// message IDs whatever their payloads, so there is no seed.
    pub(crate) fn from_claim(outbox: Option<Arc<OutboxMonitor>>, claim: &Claim, mode: Mode) -> Self {
        let key = claim.key.clone();
        let seed = outbox.as_ref().filter(|_| mode.is_enforced()).and_then(|outbox| outbox.seeds.get(&key));
        Self(Arc::new(Inner { outbox, key, seed, may_reuse_ids: false, draft: Draft::new() }))
    }

    /// For adapters: refuses messages that are sent inside one of `steps`.
    #[doc(hidden)]
    #[must_use]
    pub fn guarded_by(self, steps: &Steps) -> Self {
        self.draft().steps = Some(steps.clone());
        self
    }

    /// For `einmal-app`: fails if a job queue that this outbox has sent to is full.
    #[doc(hidden)]
    pub fn check_job_queues(&self) -> Result<(), StoreError> {
        self.0.outbox.as_ref().map_or(Ok(()), |outbox| outbox.check_job_queues())
    }

    pub(crate) fn suppressed_if(self, is_suppressed: bool) -> Self {
        if is_suppressed {
            self.draft().is_suppressed = true;
        }
        self
    }

    pub(crate) fn marking_jobs(self, mark: Option<SettledBefore>) -> Self {
        if mark.is_some() {
            self.draft().settled_before = mark;
        }
        self
    }

    /// [Closes](Self::close) the sender, and returns its entries if there are any.
    pub(crate) fn take_entries(&self) -> Option<Arc<[Entry]>> {
        Some(self.close()).filter(|entries| !entries.is_empty()).map(Into::into)
    }

    fn draft(&self) -> MutexGuard<'_, Draft> {
        self.0.draft.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Propagates the trace context of `delivery` to the messages that are sent from now on.
    #[must_use]
    pub fn continuing(self, delivery: &Delivery) -> Self {
        self.draft().traced_delivery = delivery.traceparent().map(|_| delivery.clone());
        self
    }

    /// Adds `message` to the outbox. It is delivered if the run's outcome is stored, and discarded otherwise.
    ///
    /// # Errors
    /// See [`SendError`].
    pub fn send(&self, mut message: Message) -> Result<EntryId, SendError> {
        let Inner { outbox, key, seed, .. } = &*self.0;
        let outbox = outbox.as_ref().ok_or(SendError::NoOutbox)?;
        let queue = outbox.find(&message.destination).cloned().ok_or_else(|| SendError::Undeclared {
            destination: message.destination.to_string(),
            declared: outbox.queues().map(ToString::to_string).collect(),
        })?;
        self.add_trace(outbox, &mut message);
        message.resolve_ordering_key();
        if message.job.is_some()
            && let Some(mark) = self.draft().settled_before
        {
            mark_job(&mut message.content, message.delay, mark, outbox.clock.wall());
        }
        let Message { ref name, delay, ref content, job, .. } = message;
        content.check().map_err(SendError::Invalid)?;
        if delay > MAX_DELAY {
            return Err(SendError::Invalid("its delay exceeds ten years"));
        }
        let body = content.encode().ok_or(SendError::TooMuch)?;

        let mut draft = self.draft();
        if draft.is_closed {
            return Err(SendError::Closed);
        }
        if draft.steps.as_ref().is_some_and(|steps| steps.journal().refuses("send")) {
            return Err(SendError::InStep);
        }
        if draft.entries.len() >= MAX_MESSAGES || draft.bytes + body.len() > MAX_BYTES {
            return Err(SendError::TooMuch);
        }
        if let Some(name) = name
            && !draft.add_name(name.clone())
        {
            return Err(SendError::SameName(name.to_string()));
        }
        let place = || match name {
            Some(name) => EntryId::named(key, Fence::default(), name),
            None => EntryId::counted(key, Fence::default(), draft.unnamed),
        };
        let id = match (job, seed) {
            (Some(job), _) => job.id,
            (None, Some(seed)) => place().with_payload(*seed, content.payload.as_deref()),
            (None, None) => place(),
        };
        if let Some(job) = job {
            outbox.set_job_bound(&queue, job.bound);
        }
        draft.unnamed += u32::from(name.is_none());
        draft.bytes += body.len();
        let order = content.order_hash(id);
        if draft.entries.is_empty() {
            // Most runs send one message.
            draft.entries.reserve_exact(1);
        }
        draft.entries.push(Entry { queue, id, order, delay, body });
        drop(draft);
        if self.0.may_reuse_ids {
            reused_ids::report(key, id, &message);
        }
        Ok(id)
    }

    /// Returns whether the sender holds no messages.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.draft().entries.is_empty()
    }

    fn add_trace(&self, outbox: &OutboxMonitor, message: &mut Message) {
        let headers = &mut message.content.headers;
        if headers.iter().any(|(name, _)| name.eq_ignore_ascii_case("traceparent")) {
            return;
        }
        let mut trace = outbox.outbox.trace.as_ref().map(|trace| trace()).unwrap_or_default();
        trace.retain(|(_, value)| !value.is_empty());
        if trace.is_empty() {
            trace.extend(self.draft().traced_delivery.iter().flat_map(Delivery::trace_context));
        }
        headers.extend(trace.into_iter().map(|(name, value)| (name.into(), value.into())));
    }

    /// Discards all messages sent so far, for example after the writes that they announce were rolled back. More can
    /// be sent afterwards.
    pub fn discard(&self) {
        let mut draft = self.draft();
        *draft = Draft {
            traced_delivery: draft.traced_delivery.take(),
            steps: draft.steps.take(),
            is_closed: draft.is_closed,
            is_suppressed: draft.is_suppressed,
            settled_before: draft.settled_before,
            ..Draft::default()
        };
    }

    /// Closes the sender and returns its entries. Nothing can be sent afterwards.
    ///
    /// Call this only to attach the entries to your own transaction. Einmal closes the sender of every run that it
    /// stores.
    #[must_use]
    pub fn close(&self) -> Vec<Entry> {
        let mut draft = self.draft();
        let draft = std::mem::replace(&mut *draft, Draft { is_closed: true, ..Draft::default() });
        if draft.is_suppressed { Vec::new() } else { draft.entries }
    }
}

impl fmt::Debug for Sender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sender").field("key", &self.0.key).finish_non_exhaustive()
    }
}
