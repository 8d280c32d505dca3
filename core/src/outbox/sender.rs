//! What one run of an operation has sent, until its outcome is stored.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use serde_json::error::Category;
use xxhash_rust::xxh3::xxh3_64;

use super::{Message, OutboxMonitor};
use crate::claim::{Claim, Fence};
use crate::message::delivery::Delivery;
use crate::message::id::DedupKey;
use crate::mode::Mode;
use crate::store::queue::{Entry, EntryId, MAX_BYTES};

/// The most messages of one run.
const MAX_MESSAGES: usize = 10_000;
pub(crate) const MAX_DELAY: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// Why a message is not sent. Nothing that was sent before it is affected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SendError {
    /// No outbox is set.
    #[error("nothing can be sent without an outbox: call `outbox(Outbox::new([…]))` where this is built")]
    NoOutbox,
    /// The outbox does not have this destination.
    #[error("the destination {destination:?} is not declared; the outbox has {declared:?}")]
    Undeclared {
        /// What the message said.
        destination: String,
        /// What there is.
        declared: Vec<String>,
    },
    /// This run has sent a message of the same name, and both would have one id.
    #[error("this run has sent a message named {0:?} before: give each a name of its own")]
    SameName(String),
    /// Its handler has ended.
    #[error("the handler has ended, and nothing more can be sent with its outcome: send before it returns")]
    Closed,
    /// One run sends at most 10,000 messages and 16 MiB.
    #[error("one run sends at most 10,000 messages and 16 MiB")]
    TooMuch,
    /// The payload can't be written as JSON.
    #[error("the payload can't be written as JSON ({0:?})")]
    Json(Category),
    /// No destination could take it.
    #[error("the message can't be sent: {0}")]
    Invalid(&'static str),
}

/// Takes what one run of an operation sends. Cheap to clone.
#[derive(Clone)]
pub struct Sender(Arc<Inner>);

struct Inner {
    outbox: Option<Arc<OutboxMonitor>>,
    key: DedupKey,
    generation: Fence,
    draft: Mutex<Draft>,
}

#[derive(Default)]
struct Draft {
    entries: Vec<Entry>,
    /// Of all entries but the first: most runs send one.
    ids: BTreeSet<EntryId>,
    unnamed: u32,
    bytes: usize,
    continues: Option<Delivery>,
    is_closed: bool,
}

impl Sender {
    pub(crate) fn new(outbox: Option<Arc<OutboxMonitor>>, key: DedupKey, generation: Fence) -> Self {
        Self(Arc::new(Inner { outbox, key, generation, draft: Mutex::default() }))
    }

    /// Outside of `Enforce` every copy runs, with a claim or without. Their ids must be the same.
    pub(crate) fn from_claim(outbox: Option<Arc<OutboxMonitor>>, claim: &Claim, mode: Mode) -> Self {
        Self::new(
            outbox,
            claim.key.clone(),
            if mode.is_enforced() { claim.generation } else { Fence::default() },
        )
    }

    /// [Closes](Self::close) it.
    pub(crate) fn sent(&self) -> Option<Arc<[Entry]>> {
        Some(self.close()).filter(|entries| !entries.is_empty()).map(Into::into)
    }

    fn draft(&self) -> MutexGuard<'_, Draft> {
        self.0.draft.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// What is sent from here on continues the trace of `delivery`.
    #[must_use]
    pub fn continuing(self, delivery: &Delivery) -> Self {
        self.draft().continues = delivery.traceparent().map(|_| delivery.clone());
        self
    }

    /// Adds `message` to the outcome. If that is stored, the message will be delivered; if not, it never was sent.
    ///
    /// # Errors
    /// See [`SendError`].
    pub fn send(&self, mut message: Message) -> Result<EntryId, SendError> {
        let Inner { outbox, key, generation, .. } = &*self.0;
        let outbox = outbox.as_ref().ok_or(SendError::NoOutbox)?;
        let queue = outbox.find(&message.destination).cloned().ok_or_else(|| SendError::Undeclared {
            destination: message.destination.to_string(),
            declared: outbox.queues().map(ToString::to_string).collect(),
        })?;
        self.add_trace(outbox, &mut message);
        let Message { name, delay, content, .. } = message;
        content.check().map_err(SendError::Invalid)?;
        if delay > MAX_DELAY {
            return Err(SendError::Invalid("it waits for ten years at most"));
        }
        let body = content.encode().ok_or(SendError::TooMuch)?;

        let mut draft = self.draft();
        if draft.is_closed {
            return Err(SendError::Closed);
        }
        if draft.entries.len() >= MAX_MESSAGES || draft.bytes + body.len() > MAX_BYTES {
            return Err(SendError::TooMuch);
        }
        let id = match &name {
            Some(name) => EntryId::named(key, *generation, name),
            None => EntryId::counted(key, *generation, draft.unnamed),
        };
        if let Some(first) = draft.entries.first().map(|first| first.id)
            && (first == id || !draft.ids.insert(id))
        {
            return Err(SendError::SameName(name.unwrap_or_default().into_owned()));
        }
        draft.unnamed += u32::from(name.is_none());
        draft.bytes += body.len();
        // Stored, and compared between processes: it must never change.
        let order = xxh3_64(content.ordering_key.as_deref().unwrap_or(id.as_bytes()));
        if draft.entries.is_empty() {
            // Most runs send one.
            draft.entries.reserve_exact(1);
        }
        draft.entries.push(Entry { queue, id, order, delay, body });
        Ok(id)
    }

    fn add_trace(&self, outbox: &OutboxMonitor, message: &mut Message) {
        let headers = &mut message.content.headers;
        if headers.iter().any(|(name, _)| name.eq_ignore_ascii_case("traceparent")) {
            return;
        }
        let mut trace = outbox.outbox.trace.as_ref().map(|trace| trace()).unwrap_or_default();
        trace.retain(|(_, value)| !value.is_empty());
        if trace.is_empty() {
            trace.extend(self.draft().continues.iter().flat_map(Delivery::trace_context));
        }
        headers.extend(trace.into_iter().map(|(name, value)| (name.into(), value.into())));
    }

    /// Takes back all that was sent so far, as when the writes that it tells of are undone. More can be sent after it.
    pub fn discard(&self) {
        let mut draft = self.draft();
        *draft = Draft { continues: draft.continues.take(), is_closed: draft.is_closed, ..Draft::default() };
    }

    /// Takes out what was sent. Nothing can be sent after this.
    ///
    /// For a transaction of your own, which the entries must go into. Einmal calls it for every run that it stores.
    #[must_use]
    pub fn close(&self) -> Vec<Entry> {
        let mut draft = self.draft();
        std::mem::replace(&mut *draft, Draft { is_closed: true, ..Draft::default() }).entries
    }
}

impl fmt::Debug for Sender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sender").field("key", &self.0.key).finish_non_exhaustive()
    }
}
