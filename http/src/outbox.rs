//! The outbox for HTTP handlers: messages that are stored together with the response.
//!
//! Outbox messages are committed like inbox writes, through the same `PendingWrites` trait, so a route without an
//! outbox needs no extra code path for them.

use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;
use bytes::Bytes;
use einmal::__private::Effect;
use einmal::claim::Claim;
use einmal::outbox::{Outbox, Sender};
use einmal::{Delivery, Position, Steps, StoreError};
use http::{HeaderMap, Request};

use crate::config::IdempotencyLayerBuilder;
use crate::inbox::PendingWrites;
use crate::route::Route;

impl IdempotencyLayerBuilder {
    /// Lets handlers send messages through an outbox.
    ///
    /// Each request whose [method](Self::methods) requires a key, and each deduplicated PUT or DELETE, gets a [`Sender`]
    /// extension. With axum, add an
    /// `Extension<Sender>` argument to the handler. The request's `traceparent` is propagated to the messages.
    ///
    /// Messages are stored in one write with the response and any [`Inbox`](crate::Inbox) writes. They are discarded
    /// if the [response policy](crate::ResponsePolicy) does not select the response, the handler panics, or the
    /// handler has to run again. That run's `Sender` is then closed. An error response discards them too, unless
    /// [`on_error_response`](Self::on_error_response) says otherwise.
    ///
    /// A request runs without a claim under `Observe`, `Off`, `MissingKey::Pass` or `OnStoreError::Run`, and then has
    /// no stored response. If the policy selects its response, its messages are still stored before the response is
    /// sent, and the client gets 503 if that fails. A duplicate sends them again, and they have new IDs in `Off` mode
    /// or without a key.
    ///
    /// While the outbox is full, no handler starts. New requests get 503 regardless of
    /// [`on_store_error`](Self::on_store_error), but stored responses are still replayed.
    pub fn outbox(mut self, outbox: Outbox) -> Self {
        self.0.outbox = Some(outbox);
        self
    }
}

impl Route {
    /// Adds the inbox and the outbox sender to the request's extensions. Returns `None` if the route has neither.
    pub(crate) fn attach_writes<B>(
        &self,
        claim: &Claim,
        steps: &Steps,
        request: &mut Request<B>,
    ) -> Option<Box<dyn PendingWrites>> {
        let sender = self.config.outbox.as_ref().map(|_| self.idempotent.sender(claim));
        self.attach_writes_with(sender, claim, steps, request)
    }

    /// Like [`attach_writes`](Self::attach_writes), with the sender of whatever made the claim.
    pub(crate) fn attach_writes_with<B>(
        &self,
        sender: Option<Sender>,
        claim: &Claim,
        steps: &Steps,
        request: &mut Request<B>,
    ) -> Option<Box<dyn PendingWrites>> {
        let inboxes = self.config.inboxes.as_ref();
        let Some(sender) = sender else {
            return inboxes
                .map(|inboxes| inboxes.open(claim.clone(), steps.clone(), None, request.extensions_mut()));
        };
        let sender = self.trace(request.headers()).iter().fold(sender, Sender::continuing);
        let sender = sender.guarded_by(steps);
        let extensions = request.extensions_mut();
        extensions.insert(sender.clone());
        let inbox = inboxes
            .map(|inboxes| inboxes.open(claim.clone(), steps.clone(), Some(sender.clone()), extensions));
        Some(Box::new(OutboxWrites { sender, inbox, has_ended: AtomicBool::new(false) }))
    }

    /// Wraps the request's trace headers in a `Delivery`, so that the core crate validates them.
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

/// A handler's uncommitted outbox messages, and its inbox writes if the route has an inbox.
struct OutboxWrites {
    sender: Sender,
    inbox: Option<Box<dyn PendingWrites>>,
    has_ended: AtomicBool,
}

#[async_trait]
impl PendingWrites for OutboxWrites {
    fn commit_effect(&self, record: Bytes) -> Option<Effect> {
        let effect = match &self.inbox {
            Some(inbox) => inbox.commit_effect(record)?,
            None => record.into(),
        };
        self.has_ended.store(true, Ordering::Relaxed);
        Some(effect.sending(self.sender.clone()))
    }

    fn store_failure(&self) -> Option<StoreError> {
        self.inbox.as_ref()?.store_failure()
    }

    async fn check(&self) -> Result<(), StoreError> {
        let Some(inbox) = &self.inbox else { return Ok(()) };
        inbox.check().await
    }

    fn discard_messages(&self) {
        drop(self.sender.close());
    }
}

/// Closes the sender, so that a task that still holds a clone gets an error instead of losing its messages silently.
impl Drop for OutboxWrites {
    fn drop(&mut self) {
        if !*self.has_ended.get_mut() {
            drop(self.sender.close());
        }
    }
}
