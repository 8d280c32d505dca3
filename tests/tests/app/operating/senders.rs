//! The other side of each source that needs no server. It offers every message until the service has confirmed it.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use serde_json::Value;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::deployment::SECOND;

/// Offers the message with this offset, and returns whether it was confirmed.
pub(super) type Offer = Arc<dyn Fn(usize, Value) -> BoxFuture<'static, bool> + Send + Sync>;

#[derive(Default)]
struct Messages {
    published: usize,
    unconfirmed: BTreeMap<usize, Value>,
}

/// The unconfirmed messages, which outlive a process.
#[derive(Clone, Default)]
pub(super) struct Backlog(watch::Sender<Messages>);

impl Backlog {
    pub(super) fn publish(&self, message: Value) {
        self.0.send_modify(|messages| {
            messages.published += 1;
            messages.unconfirmed.insert(messages.published, message);
        });
    }

    pub(super) fn unconfirmed(&self) -> usize {
        self.0.borrow().unconfirmed.len()
    }

    async fn next_after(&self, offset: usize) -> (usize, Value) {
        let next = |messages: &Messages| {
            messages
                .unconfirmed
                .range(offset + 1..)
                .next()
                .map(|(offset, message)| (*offset, message.clone()))
        };
        let mut changes = self.0.subscribe();
        next(&changes.wait_for(|messages| next(messages).is_some()).await.unwrap()).unwrap()
    }

    fn confirm(&self, offset: usize) {
        self.0.send_modify(|messages| drop(messages.unconfirmed.remove(&offset)));
    }

    /// The user's own loop, which ends at the first error.
    pub(super) async fn consume(self, process: Offer) {
        loop {
            let (offset, message) = self.next_after(0).await;
            if !process(offset, message).await {
                return;
            }
            self.confirm(offset);
        }
    }

    /// A producer that sends one message after another.
    pub(super) async fn send_in_order(self, offer: Offer) {
        loop {
            let (offset, message) = self.next_after(0).await;
            self.clone().send(offer.clone(), offset, message).await;
        }
    }

    /// A client for each message.
    pub(super) async fn send_concurrently(self, offer: Offer) {
        let (mut clients, mut last) = (JoinSet::new(), 0);
        loop {
            let (offset, message) = self.next_after(last).await;
            clients.spawn(self.clone().send(offer.clone(), offset, message));
            last = offset;
        }
    }

    /// Disconnects after 30 s, and retries with a backoff of up to a minute.
    async fn send(self, offer: Offer, offset: usize, message: Value) {
        let mut delay = SECOND;
        while timeout(30 * SECOND, offer(offset, message.clone())).await != Ok(true) {
            sleep(delay).await;
            delay = (2 * delay).min(60 * SECOND);
        }
        self.confirm(offset);
    }
}
