//! What a handler sends with its response.
//!
//! It ends as the writes of an inbox do, and behind the same trait: a route without an outbox carries nothing for it.

use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use einmal::claim::Claim;
use einmal::outbox::{Outbox, Sender};
use einmal::{Delivery, Effect, Position, StoreError};
use http::{HeaderMap, Request};

use crate::config::IdempotencyLayerBuilder;
use crate::inbox::PendingWrites;
use crate::route::Route;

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
    pub(crate) fn attach_writes<B>(&self, claim: &Claim, request: &mut Request<B>) -> Option<Box<dyn PendingWrites>> {
        let inboxes = self.config.inboxes.as_ref();
        if self.config.outbox.is_none() {
            return inboxes.map(|inboxes| inboxes.open(claim.clone(), None, request.extensions_mut()));
        }
        let sender = self.trace(request.headers()).iter().fold(self.idempotent.sender(claim), Sender::continuing);
        let extensions = request.extensions_mut();
        extensions.insert(sender.clone());
        let inbox = inboxes.map(|inboxes| inboxes.open(claim.clone(), Some(sender.clone()), extensions));
        Some(Box::new(OutboxWrites { sender, inbox, has_ended: AtomicBool::new(false) }))
    }

    /// As a delivery, so that core decides what a valid trace is.
    fn trace(&self, headers: &HeaderMap) -> Option<Delivery> {
        headers.get("traceparent")?;
        let trace_headers = ["traceparent", "tracestate"].into_iter().flat_map(|name| {
            let values = headers.get_all(name).iter();
            values.map(move |value| (name.into(), Some(Bytes::copy_from_slice(value.as_bytes()))))
        });
        let delivery = Delivery::new(Position::in_queue(self.shared_scope.as_str()), None);
        Some(delivery.with_headers(trace_headers.collect::<Vec<einmal::Header>>()))
    }
}

struct OutboxWrites {
    sender: Sender,
    inbox: Option<Box<dyn PendingWrites>>,
    has_ended: AtomicBool,
}

impl PendingWrites for OutboxWrites {
    fn end(&self, record: Bytes) -> Option<Effect> {
        let effect = match &self.inbox {
            Some(inbox) => inbox.end(record)?,
            None => record.into(),
        };
        self.has_ended.store(true, Ordering::Relaxed);
        Some(effect.sending(self.sender.clone()))
    }

    fn outage(&self) -> Option<StoreError> {
        self.inbox.as_ref()?.outage()
    }
}

/// A task that still has the sender must learn that nothing of it will be stored.
impl Drop for OutboxWrites {
    fn drop(&mut self) {
        if !*self.has_ended.get_mut() {
            drop(self.sender.close());
        }
    }
}
