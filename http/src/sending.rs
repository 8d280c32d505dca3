//! What a handler sends with its response.
//!
//! It ends as the writes of an inbox do, and behind the same trait: a route without an outbox carries nothing for it.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use einmal::claim::Claim;
use einmal::outbox::{Outbox, Sender};
use einmal::{DedupStore, Delivery, Effect, Idempotent, Position};
use http::{HeaderMap, Request};

use crate::config::{IdempotencyLayerBuilder, Route};
use crate::inbox::Written;

impl IdempotencyLayerBuilder {
    /// Lets handlers send: a [`Sender`] is in the extensions of each request whose method needs a key. With axum,
    /// `Extension<Sender>` is an argument of the handler. The request's `traceparent` goes on.
    ///
    /// What is sent is stored in one write with the response, and with what is in the [`Inbox`](crate::Inbox). It is
    /// discarded where the response is not [kept](crate::ResponsePolicy), the handler panics, or it runs again. Where a
    /// request runs without a claim it is stored by itself, before the response is given. If it can't be stored, the
    /// client gets 503.
    ///
    /// While the outbox is full no handler starts: new requests get 503, whatever
    /// [`on_store_error`](Self::on_store_error) says, and repeats are still answered.
    pub fn outbox(mut self, outbox: Outbox) -> Self {
        self.0.outbox = Some(outbox);
        self
    }
}

impl Route {
    /// Puts what the handler writes in and sends with where it finds them. `None` on a route that has neither.
    pub(crate) fn open<B>(&self, claim: &Claim, request: &mut Request<B>) -> Option<Box<dyn Written>> {
        let inboxes = self.config.inboxes.as_ref();
        if self.config.outbox.is_none() {
            return inboxes.map(|inboxes| inboxes.open(claim.clone(), None, request.extensions_mut()));
        }
        let (once, trace) = (self.once.clone(), self.trace(request.headers()));
        let sender = sender(&once, claim, trace.as_ref());
        let extensions = request.extensions_mut();
        extensions.insert(sender.clone());
        let draft = Arc::new(Draft { once, claim: claim.clone(), trace, sender: Mutex::new(Some(sender)) });
        let inbox = inboxes.map(|inboxes| inboxes.open(claim.clone(), Some(Arc::clone(&draft)), extensions));
        Some(Box::new(Sending { draft, inbox }))
    }

    /// As a delivery, so that core decides what a valid trace is.
    fn trace(&self, headers: &HeaderMap) -> Option<Delivery> {
        headers.get("traceparent")?;
        let of_trace = ["traceparent", "tracestate"].into_iter().flat_map(|name| {
            let values = headers.get_all(name).iter();
            values.map(move |value| (name.into(), Some(Bytes::copy_from_slice(value.as_bytes()))))
        });
        let delivery = Delivery::new(Position::in_queue(self.all.as_str()), None);
        Some(delivery.with_headers(of_trace.collect::<Vec<einmal::Header>>()))
    }
}

fn sender(once: &Idempotent<Arc<dyn DedupStore>>, claim: &Claim, trace: Option<&Delivery>) -> Sender {
    trace.into_iter().fold(once.sender(claim), Sender::continuing)
}

/// The messages of one run of a handler.
pub(crate) struct Draft {
    once: Idempotent<Arc<dyn DedupStore>>,
    claim: Claim,
    trace: Option<Delivery>,
    /// Until the run is over.
    sender: Mutex<Option<Sender>>,
}

impl Draft {
    pub(crate) fn sender(&self) -> Option<Sender> {
        self.lock().clone()
    }

    /// Discards what was sent, and closes its sender. A new one takes its place.
    pub(crate) fn begin_anew(&self) {
        if let Some(current) = &mut *self.lock() {
            drop(current.close());
            *current = sender(&self.once, &self.claim, self.trace.as_ref());
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<Sender>> {
        self.sender.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct Sending {
    draft: Arc<Draft>,
    inbox: Option<Box<dyn Written>>,
}

impl Written for Sending {
    fn end(&self, record: Bytes) -> Option<Effect> {
        let effect = match &self.inbox {
            Some(inbox) => inbox.end(record)?,
            None => record.into(),
        };
        Some(effect.sending(self.draft.lock().take()?))
    }
}

/// A task that still has the sender must learn that nothing of it will be stored.
impl Drop for Sending {
    fn drop(&mut self) {
        drop(self.draft.lock().take().map(|sender| sender.close()));
    }
}
